"""Template functions: the built-ins of Go's ``text/template`` and the Docker CLI's additions.

They raise TypeError, ValueError or LookupError for arguments that they cannot use.
"""

from __future__ import annotations

import base64
import json
import operator
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from swarm.docker.go_format import MAX_WIDTH, NIL, Byte, Nil, shortest, show, sprint
from swarm.docker.go_literals import from_bytes, is_raw_byte, map_characters, to_bytes

NO_VALUE: Final = "<no value>"

_HTML: Final = str.maketrans(
    {"&": "&amp;", "<": "&lt;", ">": "&gt;", '"': "&#34;", "'": "&#39;", "\0": "\ufffd"}
)
_ESCAPED_IN_JSON: Final = re.compile("[\u2028\u2029\udc80-\udcff]")


def _integer(value: object) -> int:
    if isinstance(value, bool) or not isinstance(value, int):
        raise TypeError(f"{show(value):.40} is not an integer")
    return value


def _index(value: Any, *keys: Any) -> Any:
    if value is None:
        raise TypeError("index of nil")
    for key in keys:
        if isinstance(value, Mapping):
            # For a missing key, Go returns the zero value of the map's type.
            is_text = all(isinstance(item, str) for item in value.values())
            value = value.get(key, "" if is_text else None)
        elif isinstance(value, str):
            value = Byte(to_bytes(value)[_integer(key)])
        else:
            value = value[_integer(key)]
    return value


def _slice(value: Any, start: int = 0, end: int | None = None, capacity: int | None = None) -> Any:
    part = slice(_integer(start), None if end is None else _integer(end))
    if isinstance(value, str) and capacity is None:
        return from_bytes(to_bytes(value)[part])
    if not isinstance(value, list | tuple):
        raise TypeError(f"cannot slice {show(value):.40}")
    return value[part]


def _compare(test: Callable[[Any, Any], bool], first: Any, second: Any) -> bool:
    """Compare two values.

    A number and a string of digits, such as ``.Task.Slot``, compare as numbers.
    """
    if isinstance(first, str) and isinstance(second, str):
        return test(to_bytes(first), to_bytes(second))
    if first is NIL:
        first = None
    if second is NIL:
        second = None
    if str(first).isdecimal() and str(second).isdecimal():
        return test(int(first), int(second))
    return test(first, second)


def _equal(first: Any, *others: Any) -> bool:
    if not others:
        raise TypeError("missing argument for comparison")
    return any(_compare(operator.eq, first, other) for other in others)


def _first(*values: Any, wanted: bool) -> Any:
    """Return the first value whose truth value is ``wanted``, or else the last value."""
    if not values:
        raise TypeError("missing arguments")
    return next((value for value in values if bool(value) is wanted), values[-1])


def _unescaped(values: tuple[Any, ...]) -> str:
    """Join the arguments of ``html``, ``js`` or ``urlquery`` into the string to be escaped."""
    printable = [NO_VALUE if value is None else value for value in values]
    return from_bytes(to_bytes(sprint(*printable)))


def _js(*values: Any) -> str:
    def escape(character: str) -> str:
        if character in "\\'\"":
            return f"\\{character}"
        is_plain = character.isprintable() or character == "\x7f" or is_raw_byte(character)
        return character if is_plain and character not in "<>&=" else f"\\u{ord(character):04X}"

    return map_characters(escape, _unescaped(values))


def _urlquery(*values: Any) -> str:
    from urllib.parse import quote_plus

    return quote_plus(to_bytes(_unescaped(values)))


def _json(value: Any) -> str:
    if isinstance(value, Nil):
        return "null"
    if isinstance(value, Mapping):
        return "{" + ",".join(f"{_json(key)}:{_json(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list | tuple):
        return "[" + ",".join(map(_json, value)) + "]"
    if isinstance(value, bytes):
        return f'"{base64.b64encode(value).decode()}"'
    if isinstance(value, float):
        return shortest(value, -6, 21).replace("e-0", "e-")
    return _ESCAPED_IN_JSON.sub(
        lambda match: "\\ufffd" if is_raw_byte(match[0]) else f"\\u{ord(match[0]):04x}",
        json.dumps(value, ensure_ascii=False),
    )


def _recase(character: str, case: Callable[[str], str]) -> str:
    """Change a character's case as Go does, which never expands it to several characters."""
    changed = "\ufffd" if is_raw_byte(character) else case(character)
    return changed if len(changed) == 1 else {"İ": "i"}.get(character, character)


def _with_case(case: Callable[[str], str], text: Any) -> str:
    return map_characters(partial(_recase, case=case), show(text))


def _title(text: Any) -> str:
    """Capitalize the first letter of each word, and leave the others alone."""

    def separates(character: str) -> bool:
        if character.isascii():
            return not (character.isalnum() or character == "_")
        return character.isspace()

    plain = _with_case(str, text)
    capitals = _with_case(str.title, plain)
    separators = set(filter(separates, {" ", *plain}))
    return "".join(
        capital if before in separators else character
        for before, character, capital in zip(f" {plain}", plain, capitals, strict=False)
    )


def _split(text: Any, separator: str) -> list[str]:
    if not isinstance(separator, str):
        raise TypeError("the separator must be a string")
    if not separator:
        return list(show(text))
    return list(map(from_bytes, to_bytes(show(text)).split(to_bytes(separator))))


def _join(items: Any, separator: Any) -> str:
    """Join the elements of a list, or the sorted values of a map."""
    if isinstance(items, Mapping):
        items = sorted(map(show, items.values()))
    return show(separator).join(map(show, () if items is None else items))


def _pad(text: Any, before: int, after: int) -> str:
    if max(_integer(before), _integer(after)) > MAX_WIDTH:
        raise ValueError(f"at most {MAX_WIDTH} spaces can be added")
    shown = show(text)
    if not shown:
        return ""
    return " " * before + shown + " " * after


FUNCTIONS: Final[Mapping[str, Callable[..., Any]]] = {
    "and": partial(_first, wanted=False),
    "or": partial(_first, wanted=True),
    "not": operator.not_,
    "eq": _equal,
    **{name: partial(_compare, getattr(operator, name)) for name in ("ne", "lt", "le", "gt", "ge")},
    "len": lambda value: len(to_bytes(value) if isinstance(value, str) else value),
    "index": _index,
    "slice": _slice,
    "print": sprint,
    "println": lambda *values: " ".join(map(show, values)) + "\n",
    "html": lambda *values: _unescaped(values).translate(_HTML),
    "js": _js,
    "urlquery": _urlquery,
    "json": _json,
    "upper": partial(_with_case, str.upper),
    "lower": partial(_with_case, str.lower),
    "title": _title,
    "join": _join,
    "split": _split,
    "pad": _pad,
    "truncate": lambda text, length: _slice(show(text), 0, _integer(length)),
}
"""The built-in template functions by name. ``printf`` is added later, as it needs the budget."""
