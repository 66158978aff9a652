"""Emulates the Go types that templates operate on in ``docker inspect --format``.

JSON omits empty fields and has no times or durations, so a template would otherwise fail or print
other values.
"""

from __future__ import annotations

import base64
from collections.abc import Iterator, Mapping
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor

from swarm.api.docker.swarmkit import objects_pb2
from swarm.docker.go_format import NIL, Nil, Stringer, Struct
from swarm.docker.json_fields import FORMS
from swarmctl.text import go_time

_UNITS: Final = ((10**9, "s"), (10**6, "ms"), (10**3, "µs"), (1, "ns"))
_OPTIONAL_DURATIONS: Final = frozenset({"ContainerSpec", "RestartPolicy"})
"""Docker types whose duration fields are pointers, and therefore nil when unset."""
_OTHER_ZEROS: Final[Mapping[str, dict[str, Any]]] = {
    "Service": {"ServiceStatus": NIL},
    "TaskSpec": {"Runtime": "", "PluginSpec": NIL},
}
"""Zero values for the fields that Docker's types have but SwarmKit's messages lack."""


class _Time(Stringer, str):
    __slots__ = ()

    def text(self) -> str:
        return go_time(self)


class _Duration(Stringer, int):
    def text(self) -> str:
        minutes, rest = divmod(abs(self), 60 * 10**9)
        size, unit = _UNITS[0]  # seconds
        if rest and not minutes:
            size, unit = next((length, name) for length, name in _UNITS if rest >= length)
        text = "-" if self < 0 else ""
        if minutes >= 60:
            text += f"{minutes // 60}h"
        if minutes:
            text += f"{minutes % 60}m"
        whole, fraction = divmod(rest, size)
        text += str(whole)
        if fraction:
            digits = len(str(size)) - 1
            text += "." + str(fraction).zfill(digits).rstrip("0")
        return text + unit


class _Version(Stringer, Struct):
    def text(self) -> str:
        return str(self.get("Index", 0))


class _Map(dict[str, Any]):
    def __missing__(self, key: str) -> None:
        """Return None for a missing key, which templates print as ``<no value>``."""


class _NilMap(Nil, _Map):
    pass


class _NilSlice(Nil, list[Any]):
    pass


class _Network(dict[str, Any]):
    def __missing__(self, key: str) -> Any:
        """Provide Go's spelling ``ID`` for ``Id``, and nil for fields that the JSON may omit."""
        return {"ID": self["Id"], "Peers": _NilSlice(), "Services": _NilMap()}[key]


def typed(kind: str, value: Mapping[str, Any]) -> Mapping[str, Any]:
    """Wrap an API object in Go-like types for use in templates.

    ``kind`` is ``Node``, ``Service``, ``Network``, ``Secret`` or ``Config``.
    """
    if kind != "Network":
        return _struct(kind, "", value)
    ipam = value.get("IPAM") or {}
    return _Network(
        {
            **value,
            **{key: _map(value.get(key)) for key in ("Labels", "Options", "Containers")},
            "IPAM": {**ipam, "Options": _map(ipam.get("Options"))},
            "Created": _Time(value["Created"]),
        }
    )


def _map(value: Mapping[str, Any] | None) -> _Map:
    return _NilMap() if value is None else _Map(sorted(value.items()))


def _fields(form: str, message: str = "") -> Iterator[tuple[str, FieldDescriptor | None, str]]:
    """Yield (JSON key, protobuf field, ``FORMS`` entry) for each field of a Docker type.

    A nested group of fields is yielded as (JSON key, None, name of the group's type).
    """
    pool = objects_pb2.DESCRIPTOR.pool
    descriptor = pool.FindMessageTypeByName(f"docker.swarmkit.v1.{message or form}")
    by_name = {field.name.replace("_", ""): field for field in descriptor.fields}
    for entry in FORMS[form].split():
        key, _, name = entry.rstrip("!~?").partition("=")
        if ":" in key:
            key, _, group = key.partition(":")
            yield key, None, group
            continue
        field = by_name[(name or key).lstrip("*").replace("_", "").lower()]
        if key.startswith("*") and field.message_type is not None:
            yield from _fields(field.message_type.name)
        else:
            yield key, field, entry


def _struct(form: str, message: str, value: Mapping[str, Any]) -> Struct:
    """Convert a JSON object to a Go-like struct, leaving Overswarm's extra keys unchanged."""
    result = _Version(value) if form == "Version" else Struct(value)
    result.zeros = dict(_zeros(form, message)) | _OTHER_ZEROS.get(form, {})
    for key, field, entry in _fields(form, message):
        if value.get(key) is None:
            continue
        if field is None:
            result[key] = _struct(entry, message or form, value[key])
        elif _is_map(field):
            result[key] = _map(value[key])
        elif isinstance(value[key], list):
            result[key] = [_element(field, entry, item) for item in value[key]]
        else:
            result[key] = _element(field, entry, value[key])
    limits = result.get("Limits")
    if isinstance(limits, Struct):  # unlike reservations, limits have a Pids field
        limits.zeros = {"NanoCPUs": 0, "MemoryBytes": 0, "Pids": 0}
    return result


def _element(field: FieldDescriptor, entry: str, value: Any) -> Any:
    kind = field.message_type.name if field.message_type else ""
    if isinstance(value, dict):
        return _struct(kind, "", value) if kind in FORMS else value
    if kind in {"Timestamp", "Duration"}:
        return _Time(value) if kind == "Timestamp" else _Duration(value)
    is_base64 = field.type == field.TYPE_BYTES and "~" not in entry
    return base64.b64decode(value) if is_base64 else value


def _zeros(form: str, message: str) -> Iterator[tuple[str, Any]]:
    for key, field, entry in _fields(form, message):
        if field is None:
            yield key, NIL
        elif field.is_repeated or (field.type == field.TYPE_BYTES and "~" not in entry):
            if _is_map(field):
                yield key, _NilMap()
            else:
                yield key, _NilSlice()
        elif field.message_type is not None and field.message_type.name in FORMS and "!" in entry:
            yield key, _struct(field.message_type.name, "", {})
        elif field.message_type is not None:
            is_duration = field.message_type.name == "Duration"
            if is_duration and form not in _OPTIONAL_DURATIONS:
                yield key, _Duration(0)
            else:
                yield key, NIL
        elif field.enum_type is not None or "~" in entry:
            yield key, ""
        else:
            yield key, field.default_value


def _is_map(field: FieldDescriptor) -> bool:
    return field.message_type is not None and field.message_type.GetOptions().map_entry
