"""Validation of names and labels."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from swarm.errors import InvalidArgumentError

MAX_NAME: Final = 63
MAX_LABELS: Final = 1024
MAX_LABEL: Final = 64 * 1024
"""Maximum length of a label's key and value together, in characters."""

DNS_LABEL: Final = re.compile(r"[a-zA-Z0-9](?:[-_a-zA-Z0-9]*[a-zA-Z0-9])?", re.ASCII)


def check_name(name: str) -> None:
    """Raise InvalidArgumentError unless an object's name is a valid DNS label."""
    if not name:
        raise InvalidArgumentError("meta: name must be provided")
    if len(name) > MAX_NAME:
        raise InvalidArgumentError(f"name must be {MAX_NAME} characters or fewer")
    if not DNS_LABEL.fullmatch(name):
        raise InvalidArgumentError(f"name {name!r} must be valid as a DNS name component")


def check_labels(labels: Mapping[str, str]) -> None:
    """Check the number and size of labels."""
    if len(labels) > MAX_LABELS:
        raise InvalidArgumentError(f"there are more than {MAX_LABELS} labels")
    for key, value in labels.items():
        if not key:
            raise InvalidArgumentError("a label has no key")
        if len(key) + len(value) > MAX_LABEL:
            raise InvalidArgumentError(f"label {key[:64]!r} is longer than {MAX_LABEL} characters")
