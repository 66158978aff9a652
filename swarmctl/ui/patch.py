"""JSON merge patches (RFC 7386), with which the page follows the state."""

from __future__ import annotations

from typing import Any


def merge_patch(old: dict[str, Any], new: dict[str, Any]) -> dict[str, Any]:
    """Return what turns one object into another; values must not be None."""
    patch: dict[str, Any] = {key: None for key in old if key not in new}
    for key, value in new.items():
        before = old.get(key)
        if isinstance(value, dict) and isinstance(before, dict):
            if changed := merge_patch(before, value):
                patch[key] = changed
        elif value != before:
            patch[key] = value
    return patch
