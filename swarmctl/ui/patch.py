"""Computes the JSON merge patches (RFC 7386) that keep the web page up to date."""

from __future__ import annotations

from typing import Any


def merge_patch(old: dict[str, Any], new: dict[str, Any]) -> dict[str, Any]:
    """Return the JSON merge patch that turns ``old`` into ``new``. No value may be None."""
    patch: dict[str, Any] = {key: None for key in old if key not in new}
    for key, value in new.items():
        before = old.get(key)
        if isinstance(value, dict) and isinstance(before, dict):
            if changed := merge_patch(before, value):
                patch[key] = changed
        elif value != before:
            patch[key] = value
    return patch
