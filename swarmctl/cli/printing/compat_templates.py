"""The ``--format`` template behaviour of release 0.2.

Maps keep their order, and string lengths are counted in characters.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from swarm.docker.go_format import Stringer, show, sprintf
from swarm.docker.template_functions import NO_VALUE

_VERB: Final = re.compile(r"%[-+ 0]{0,4}\d{0,4}(?:\.\d{1,3})?(.)", re.DOTALL)


class _Map(Stringer, dict[str, Any]):
    def text(self) -> str:
        return "map[" + " ".join(f"{key}:{_text(item)}" for key, item in self.items()) + "]"


def untyped(value: Any) -> Any:
    """Prepare a JSON value for a 0.2 template, without applying Docker's Go types."""
    if isinstance(value, Mapping):
        return _Map({key: untyped(item) for key, item in value.items()})
    return list(map(untyped, value)) if isinstance(value, list | tuple) else value


def _text(value: object) -> str:
    return NO_VALUE if value is None else show(value)


def _printf(form: str, *values: object) -> str:
    """Format as Go does, except that ``%s``, ``%d``, ``%t`` and ``%q`` take any value."""
    remaining = list(values)

    def expand(match: re.Match[str]) -> str:
        verb = match[0]
        letter = match[1]
        if letter == "%" or not remaining:
            return sprintf(verb, (), lambda _: None)
        value = remaining.pop(0)
        if letter in "fg" and isinstance(value, int):
            value = float(value)
        elif letter in "vsdtq":
            value = _text(value)
            if letter != "q":
                verb = verb.removesuffix(letter) + "s"
        return sprintf(verb, (value,), lambda _: None)

    return _VERB.sub(expand, form)


FUNCTIONS: Final[Mapping[str, Callable[..., Any]]] = {
    "json": lambda value: json.dumps(value, separators=(",", ":")),
    "len": len,
    "slice": lambda value, start=0, end=None: value[start:end],
    "truncate": lambda text, length: str(text)[:length],
    "title": lambda text: str(text).title(),
    "join": lambda items, separator: str(separator).join(map(_text, items)),
    "printf": _printf,
}
"""The 0.2 versions of the template functions that behave differently in later releases."""
