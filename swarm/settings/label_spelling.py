"""Guesses which Overswarm setting a misspelt label was meant to be."""

from __future__ import annotations

import difflib
import re
from collections.abc import Collection
from typing import Final

from swarm.settings.allowlists import CLIENTS
from swarm.settings.label_intent import contains_address, unwrap
from swarm.settings.labels import SETTINGS, Label, Place
from swarm.settings.policy import ALLOW, MODE, OUTBOUND, RULE_LIKE

_FAMILY: Final = "overswarm"
_MAX_KEY: Final = 100  # maximum number of characters compared per key
_MAX_PREFIX: Final = 3  # leading words searched for "overswarm", as in com.example.overswarm
_RESTRICTIONS: Final = {
    **dict.fromkeys(("outbound", "egress"), OUTBOUND),
    **dict.fromkeys(("allow", "deny", "block", "inbound", "ingress", "rules"), ALLOW),
    **dict.fromkeys(("policy", "policies", "enforce"), MODE),
    **dict.fromkeys(("allowlist", "whitelist"), CLIENTS),
}
_SIMILARITY: Final = 0.8
_TYPO: Final = 0.85  # "dockerswarm" is less similar to "overswarm"


def meant_setting(key: str, value: str) -> Label | None:
    """Return the setting that a label names or resembles, or None."""
    key = unwrap(key)
    if "swa" not in key.lower() and "over" not in key.lower():  # fast path for most labels
        return None
    words, inline = _split(key)
    is_rule = bool(RULE_LIKE.search(unwrap(value or inline)))
    for position, word in enumerate(words[:-1][:_MAX_PREFIX]):
        rest = words[position + 1 :]
        is_short = word == "swarm" and position == 0  # other tools use this prefix too
        if _closest(word, [_FAMILY]) or (is_short and is_rule):
            if setting := _named(rest) or _similar(rest):
                return setting
            if synonym := _closest(rest[0], _RESTRICTIONS, 0.75):
                return _with_key(_RESTRICTIONS[synonym])
            if is_rule:
                return _with_key(_by_value(value or inline))
            if position == 0 and contains_address(value or inline):
                return _with_key(CLIENTS)
    return None


def has_our_prefix(key: str) -> bool:
    """Return whether a key's first word is ``overswarm``, or a misspelling of it."""
    words, _ = _split(key)
    return bool(words and _closest(words[0], [_FAMILY], _TYPO))


def names_overswarm(key: str, value: str) -> bool:
    """Return whether a label that resembles a setting cannot be meant for another tool."""
    words, _ = _split(key)
    if any(_closest(word, [_FAMILY], _TYPO) for word in words[:_MAX_PREFIX]):
        return True
    return words[1:] in (["allow"], ["outbound"], ["policy"]) and bool(RULE_LIKE.search(value))


def correction(key: str, value: str, meant: Label, place: Place | None) -> str:
    """Return how to correct a label that resembles the setting ``meant``."""
    name, colon, inline = key[:_MAX_KEY].partition(":")
    if colon and not value:
        return f"in a list of labels, write {f'{name.strip()}={inline.strip()}'!r}"
    where = f"is {meant.places[0].noun}: set it with {meant.places[0].how}"
    if place is Place.CONTAINER and meant.places[0] is Place.SERVICE:
        where = f"is {Place.SERVICE.noun}: use 'docker service create' instead"
    if meant.matches(key):
        return f"there is no such setting here; it {where}"
    guess = f"there is no such setting; did you mean {meant.key}{meant.suffix}?"
    return guess if place in meant.places else f"{guess} That {where}"


def _split(key: str) -> tuple[list[str], str]:
    """Return the words of a key, and a value that follows them after a colon."""
    name, _, inline = unwrap(key[:_MAX_KEY]).partition(":")
    return re.findall("[a-z0-9]+", re.sub("over[-_. ]swarm", _FAMILY, name.lower())), inline


def _with_key(key: str) -> Label | None:
    return next((label for label in SETTINGS if label.matches(key)), None)


def _named(words: list[str]) -> Label | None:
    return _with_key(".".join((_FAMILY, *words)))


def _similar(words: list[str]) -> Label | None:
    """Return the setting whose name is closest to the words of a misspelt key, or None."""
    names = {label.key.partition(".")[2]: label for label in reversed(SETTINGS)}
    endings = {name.rpartition(".")[2]: label for name, label in names.items()}
    for text, known in ((".".join(words), names), (words[-1], endings), (words[0], names)):
        if name := _closest(text, known):
            return known[name]
    return None


def _closest(text: str, known: Collection[str], cutoff: float = _SIMILARITY) -> str:
    return next(iter(difflib.get_close_matches(text, known, n=1, cutoff=cutoff)), "")


def _by_value(value: str) -> str:
    words = value.lower().split()
    if "from" in words:
        return ALLOW
    if "to" in words or "none" in words:
        return OUTBOUND
    return MODE
