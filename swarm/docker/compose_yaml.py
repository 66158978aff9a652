"""Reads and writes YAML without interpreting its values. This module does no I/O.

Parsers disagree about values such as ``22:22``, ``010`` and ``on``. So each stays a string that
knows whether it had quotes, and means to the docker command what it meant before.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import yaml

from swarm.errors import InvalidArgumentError

_LOADER: Final = getattr(yaml, "CBaseLoader", yaml.BaseLoader)
"""libyaml where it exists, because it accepts tabs where the docker command does."""
_STRING_TAG: Final = "tag:yaml.org,2002:str"
_NO_FOLDING: Final = 2**30


class Plain(str):
    """A value without quotes, which may stand for a number, a Boolean or null."""

    __slots__ = ()


def load(data: bytes) -> Any:
    """Return the first document as dictionaries, lists and strings, with merge keys resolved.

    The places of an alias share one object. Raises InvalidArgumentError.
    """
    events = yaml.parse(data, _LOADER)
    try:
        for event in events:
            if isinstance(event, yaml.NodeEvent):
                return _value(event, events, {})
    except (yaml.YAMLError, TypeError, RecursionError) as error:
        raise InvalidArgumentError(" ".join(str(error).split())) from error
    return None


def _value(event: Any, events: Iterator[Any], anchors: dict[str, Any]) -> Any:
    if isinstance(event, yaml.AliasEvent):
        if event.anchor not in anchors:
            raise InvalidArgumentError(f"the alias *{event.anchor} has no anchor before it")
        return anchors[event.anchor]
    value: Any = []
    if isinstance(event, yaml.ScalarEvent):
        value = event.value if event.style or event.tag == _STRING_TAG else Plain(event.value)
    else:
        while not isinstance(item := next(events), yaml.CollectionEndEvent):
            value.append(_value(item, events, anchors))
    if isinstance(event, yaml.MappingStartEvent):
        value = _merged(dict(zip(value[::2], value[1::2], strict=True)))
    anchors[event.anchor] = value
    return value


def _merged(mapping: dict[str, Any]) -> dict[str, Any]:
    sources = mapping.pop("<<", [])
    for source in sources if isinstance(sources, list) else [sources]:
        mapping = {**source, **mapping}
    return mapping


def dump(document: Any) -> bytes:
    """Write what :func:`load` has returned, or a changed copy."""
    events = [
        *(yaml.StreamStartEvent(), yaml.DocumentStartEvent()),
        *_events(document),
        *(yaml.DocumentEndEvent(), yaml.StreamEndEvent()),
    ]
    return str(yaml.emit(events, allow_unicode=True, width=_NO_FOLDING)).encode()


def _events(value: Any) -> Iterator[Any]:
    if isinstance(value, dict):
        yield yaml.MappingStartEvent(None, None, implicit=True)
        for key, item in value.items():
            yield from _events(key)
            yield from _events(item)
        yield yaml.MappingEndEvent()
    elif isinstance(value, list):
        yield yaml.SequenceStartEvent(None, None, implicit=True)
        for item in value:
            yield from _events(item)
        yield yaml.SequenceEndEvent()
    else:
        style = None if isinstance(value, Plain) else '"'
        yield yaml.ScalarEvent(None, None, (True, True), value, style=style)
