"""Recognises labels that were meant as settings of Overswarm, and guesses which."""

from __future__ import annotations

import difflib
import re
from collections.abc import Collection
from typing import Final

from swarm.policy import ALLOW, MODE, OUTBOUND

_FAMILY: Final = "overswarm"
_MAX_KEY: Final = 100  # characters that are compared
_RESTRICTIONS: Final = {
    **dict.fromkeys(("outbound", "egress"), OUTBOUND),
    **dict.fromkeys(("allow", "deny", "block", "inbound", "ingress", "rules"), ALLOW),
    **dict.fromkeys(("policy", "enforce"), MODE),
}
_RULE_LIKE: Final = re.compile(r"^(?:none|audit|enforce)$|\s(?:from|to)\s", re.IGNORECASE)


def is_ours(key: str, value: str) -> bool:
    """Return whether a label has our prefix, or is a restriction under a misspelling of it."""
    return key.lower().startswith(f"{_FAMILY}.") or bool(meant_restriction(key, value))


def meant_restriction(key: str, value: str) -> str:
    """Return the key of the policy label that a label resembles; nothing if it resembles none."""
    if "swa" not in key.lower() and "over" not in key.lower():  # spares most labels the search
        return ""
    name, _, inline = key[:_MAX_KEY].partition(":")
    words = re.findall("[a-z]+", re.sub("over[-_. ]swarm", _FAMILY, name.lower()))
    is_rule = bool(_RULE_LIKE.search((value or inline).strip()))
    for position, word in enumerate(words[:-1]):
        is_family = bool(difflib.get_close_matches(word, [_FAMILY], cutoff=0.8))
        if is_family or (word == "swarm" and position == 0 and is_rule):
            close = difflib.get_close_matches(words[position + 1], _RESTRICTIONS, n=1, cutoff=0.75)
            if close or is_rule:
                return _RESTRICTIONS[close[0]] if close else _by_value(value or inline)
    return ""


def advice(key: str, value: str, known: Collection[str]) -> str:
    """Return how to write an unknown label, to be appended to a sentence; ``known`` are the valid keys."""
    name, colon, inline = key[:_MAX_KEY].partition(":")
    if colon and not value:
        return f"; in a list of labels, write {f'{name.strip()}={inline.strip()}'!r}"
    close = [meant_restriction(key, value), *difflib.get_close_matches(name, known, cutoff=0.9)]
    return next((f"; did you mean {each}?" for each in close if each in known), "")


def _by_value(value: str) -> str:
    words = value.lower().split()
    return ALLOW if "from" in words else OUTBOUND if {"to", "none"} & set(words) else MODE
