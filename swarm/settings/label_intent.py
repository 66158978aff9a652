"""Recognises what a mistyped label was meant to do, so that it can be refused.

These functions never decide what a label means. Nodes of different releases parse the same labels
and must agree on them, and a stored label must not change its meaning in an upgrade.
"""

from __future__ import annotations

import re
import unicodedata
from typing import Final

_WRAPPING: Final = " \t\r\n\\\"'`[](){}<>,;\u2018\u2019\u201c\u201d\u201e\u00ab\u00bb"
"""White space, quotes, brackets and separators that get pasted along with a key or value."""

_ADDRESS: Final = re.compile(
    r"""
      \d (?:\.\d{1,3}){3}                                    # IPv4
    | (?<![\w.]) \d{1,3} (?:\.\d{1,3}){1,2} \.? / \d         # abbreviated prefix: 10.1/16
    | (?<![\w.]) \d{1,3} /8 \b                               # 10/8
    | (?<![\w.]) (?:10|\d{3}) \.\d{1,3} \.(?:\d{1,3}|x) \b   # 10.1.2, but not the version 2.1.0
    | \d \. (?:\*|x\.x|\d{1,3}\.\d{1,3}\.x)                  # with wildcards: 10.* or 10.1.x.x
    | (?<!\w) [\da-f]{0,4} : [\da-f]{0,4} :                  # IPv6
    """,
    re.VERBOSE | re.IGNORECASE,
)
_TIME_OF_DAY: Final = re.compile(r"(?<![\w:])\d{1,2}:\d\d:\d\d(?![\da-f:])", re.IGNORECASE)
_HOST_NAME: Final = re.compile(r"[\w*]\.[^\W\d_]{2}|\blocalhost\b", re.IGNORECASE)


def unwrap(text: str) -> str:
    """Remove invisible characters from a string, and the quotes or brackets around it."""
    if not text.isascii():
        normalized = unicodedata.normalize("NFKC", text)
        text = "".join(char for char in normalized if unicodedata.category(char) != "Cf")
    return text.strip(_WRAPPING)


def intended_label(key: str, value: str) -> tuple[str, str]:
    """Return the key, in lower case, and the value that the user probably meant.

    In a Compose list of labels, quotes become part of the value, and the item ``"key: value"``
    becomes a key without a value.
    """
    key = unwrap(key)
    if not value:
        key, *rest = re.split(r"[:=\s]+", key, maxsplit=1)
        value = "".join(rest)
    return key.lower(), unwrap(value)


def contains_address(text: str) -> bool:
    """Return whether a string contains something like an IP address or prefix, valid or not."""
    without_times = _TIME_OF_DAY.sub(" ", text)
    return bool(_ADDRESS.search(without_times))


def explain_invalid_prefix(text: str) -> str:
    """Return the error for a list entry that is not an IP prefix, with the likely remedy."""
    problem = f"{text[:60]!r} is not an IP address or prefix"
    for pattern, remedy in _REMEDIES:
        if re.search(pattern, text):
            return f"{problem}: {remedy}"
    return problem


_REMEDIES: Final = (
    (
        "[\"'`\u2018-\u201e]",
        "remove the quotes; in a list of labels (- KEY=VALUE), they become part of the value",
    ),
    (r"\$|\{\{", "the variable was not substituted"),
    (r"[][(){}<>]", "remove the brackets, and separate the entries with commas"),
    (r"[;|\s]|^-$", "separate the entries with commas"),
    ("#", "remove the comment"),
    (r"^\d+(/\w+)?=|\.\d+:\d+$", "a port belongs at the end of the label's key"),
    (r"[^ -~]", "it contains an invisible or non-ASCII character, so type it again"),
    (_HOST_NAME.pattern, "host names are not resolved, so list the host's addresses"),
    (r"\*|\d-\d", "write a range as a prefix, such as 192.0.2.0/24"),
)
"""Patterns of common mistakes in a list entry, each with its remedy. The first match applies."""
