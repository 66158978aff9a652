"""Normalises command output by removing run-specific values and shortening error prefixes."""

from __future__ import annotations

import re
from collections.abc import Mapping

_RANDOM = (
    (r"SWMTKN-1-[\w-]+", "TOKEN"),
    (r"SWMKEY-1-\S+", "KEY"),
    (r"(?s)-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", "CERTIFICATE"),
    (r'"CertIssuer(\w+)": ?"[^"]+"', r'"CertIssuer\1": "..."'),
    (r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d+)?( ?\+0000 (?i:utc)|Z)?", "TIME"),
    (r"\b((?i:less than a second|about an? \w+)|an? \w+|\d+ \w+) ago\b", "T ago"),
    (r'("Index": ?)\d+', r"\1N"),
    (r"\b([0-9a-f]{64}|[0-9a-z]{25}|[0-9a-f]{12})\b", "ID"),
    (r"\b(?=[a-z]*\d)[0-9a-z]{12}\b", "ID"),
)
_PREFIX = ((r"\bError response from daemon: ", "Error: "),)
_SPACE = ((r"[ \t\r]+$", ""), (r"(?<=\S)[ \t]+", " "), (r"^[ \t]+", " "))


def normal(text: str, names: Mapping[str, str]) -> list[str]:
    """Return the non-blank lines, with each value in ``names`` replaced by its variable name."""
    for name, value in names.items():
        text = re.sub(rf"(?<!\w){re.escape(value)}(?!\w)", name, text)
    for pattern, substitute in (*_RANDOM, *_PREFIX, *_SPACE):
        text = re.sub(pattern, substitute, text, flags=re.MULTILINE)
    return [line for line in text.splitlines() if line]
