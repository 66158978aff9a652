"""Converts between protobuf messages and dataclasses, such as those in ``swarm.model``.

A dataclass has the same name and the same field names as its message; a trailing underscore avoids
Python keywords. The conversion of each class is therefore derived from the two definitions, once:

- scalars, enumerations, nested dataclasses, ``tuple`` for repeated fields and ``dict`` for maps;
- ``int`` nanoseconds for ``Timestamp`` and ``Duration``;
- ``bytes`` for messages that are passed on unchanged.

A field whose metadata has the key ``secret`` is decoded but never encoded, so that no API can show
it by mistake.
"""

from __future__ import annotations

import contextlib
import dataclasses
import types
import typing
from collections.abc import Callable, Collection, Mapping
from enum import IntEnum
from typing import Any, TypeVar

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import DecodeError, Message

from swarm.api.docker.swarmkit import control_pb2, dispatcher_pb2
from swarm.errors import InvariantError, WireError
from swarm.util.durations import SECOND

PACKAGES = ("docker.swarmkit.v1", "overswarm.v1")
"""Protobuf packages that are searched, in order, for the message named after a dataclass."""
_LOADED = (control_pb2, dispatcher_pb2)  # importing these registers all messages of the model
_TIMES = frozenset({"google.protobuf.Timestamp", "google.protobuf.Duration"})
_SHARED = frozenset({"Network", "TaskSpec", "Endpoint"})
"""Message types whose encodings are cached, because many objects share one instance.

For example, all tasks of a service share a ``TaskSpec``.
"""
_MAX_SHARED = 256
# The range of valid timestamps (the years 1 to 9999), in seconds since 1970.
_FIRST_SECOND = -62_135_596_800
_LAST_SECOND = 253_402_300_799

T = TypeVar("T")
_Write = Callable[[Any, Any], None]
_Read = Callable[[Any], Any]


def encode(value: object, skip: Collection[str] = ()) -> Any:
    """Convert a model object to a protobuf message, omitting the attributes in ``skip``."""
    message = _table(type(value)).message()
    fill(message, value, skip)
    return message


def fill(message: Message, value: object, skip: Collection[str] = ()) -> None:
    """Write a model object into an existing empty message, without the attributes in ``skip``."""
    for attribute, absent, write in _table(type(value)).writers:
        if attribute not in skip:
            content = getattr(value, attribute)
            if content is not None and (absent is None or content != absent):
                write(message, content)


def decode(kind: type[T], message: Message, **known: Any) -> T:
    """Convert a protobuf message to a model object.

    Args:
        kind: the model class.
        message: a protobuf message whose type has the same name as ``kind``.
        known: attributes whose values are given here, whatever the message contains.

    Raises:
        WireError: an enumeration has an unknown value.
    """
    table = _table(kind)
    values = {**table.required, **known}
    for field, content in message.ListFields():
        reader = table.readers.get(field.number)
        if reader is None:
            continue
        attribute, read = reader
        if attribute not in known:
            values[attribute] = read(content)
    return kind(**values)


def dumps(value: object) -> bytes:
    """Serialize a model object deterministically, so that equal objects produce equal bytes."""
    data: bytes = encode(value).SerializeToString(deterministic=True)
    return data


def loads(kind: type[T], data: bytes) -> T:
    """Deserialize a model object of type ``kind`` from protobuf bytes.

    Raises:
        WireError: ``data`` is not such a message.
    """
    message = _table(kind).message()
    try:
        message.ParseFromString(data)
    except DecodeError as error:
        raise WireError(f"not a {kind.__name__} message: {error}") from error
    return decode(kind, message)


@dataclasses.dataclass(frozen=True, slots=True)
class _Table:
    """The precomputed conversion between one dataclass and its protobuf message."""

    message: Callable[[], Message]
    writers: list[tuple[str, Any, _Write]]
    """An (attribute name, value to omit, write function) tuple for each field."""
    readers: dict[int, tuple[str, _Read]]
    """The attribute name and read function for each protobuf field number."""
    required: dict[str, Any]
    """Values for required dataclass attributes whose field is absent from the message."""


_tables: dict[type[Any], _Table] = {}


def _table(kind: type[Any]) -> _Table:
    table = _tables.get(kind)
    if table is None:
        table = _tables[kind] = _make_table(kind)
    return table


def _make_table(kind: type[Any]) -> _Table:
    descriptor = _find_message(kind.__name__)
    table = _Table(message_factory.GetMessageClass(descriptor), [], {}, {})
    hints = typing.get_type_hints(kind)
    for attribute in dataclasses.fields(kind):
        name = attribute.name
        field = descriptor.fields_by_name.get(name.rstrip("_"))
        if field is None:
            raise InvariantError(f"{descriptor.full_name} has no field {name}")
        write, read, absent = _convert_field(field, hints[name])
        if "secret" not in attribute.metadata:
            table.writers.append((name, absent, write))
        table.readers[field.number] = name, read
        missing = dataclasses.MISSING
        if attribute.default is missing and attribute.default_factory is missing:
            table.required[name] = absent
    return table


def _find_message(name: str) -> Descriptor:
    for package in PACKAGES:
        with contextlib.suppress(KeyError):
            return descriptor_pool.Default().FindMessageTypeByName(f"{package}.{name}")
    raise InvariantError(f"there is no message {name}")


def _convert_field(field: FieldDescriptor, hint: Any) -> tuple[_Write, _Read, Any]:
    """Return a protobuf field's write function, read function and value when absent."""
    name = field.name
    message_type = field.message_type
    if field.is_repeated:
        is_map = message_type is not None and message_type.GetOptions().map_entry
        convert = _convert_map if is_map else _convert_repeated
        return convert(field, typing.get_args(hint))
    if typing.get_origin(hint) in {typing.Union, types.UnionType}:  # X | None -> X
        (hint,) = (option for option in typing.get_args(hint) if option is not type(None))
    if message_type is not None:
        fill_part, read = _convert_message(message_type, hint)

        def write_part(message: Any, value: Any) -> None:
            part = getattr(message, name)
            part.SetInParent()
            fill_part(part, value)

        return write_part, read, None

    def write(message: Any, value: Any) -> None:
        setattr(message, name, value)

    absent = None if field.containing_oneof is not None else field.default_value
    if isinstance(hint, type) and issubclass(hint, IntEnum):
        return write, _convert_enum(hint), absent
    return write, _unchanged, absent


def _convert_enum(kind: type[IntEnum]) -> _Read:
    def read(number: int) -> IntEnum:
        try:
            return kind(number)
        except ValueError as error:
            raise WireError(f"{number} is not a {kind.__name__}") from error

    return read


def _convert_message(message_type: Descriptor, kind: Any) -> tuple[_Write, _Read]:
    """Return the functions that write a value into a nested message and read it back."""
    if message_type.full_name in _TIMES:
        return _fill_time, _read_time
    if kind is bytes:
        return (
            lambda message, value: message.MergeFromString(value),
            lambda message: message.SerializeToString(deterministic=True),  # keeps bytes comparable
        )
    write: _Write = _fill_shared if kind.__name__ in _SHARED else fill
    return write, lambda message: decode(kind, message)


_shared: dict[int, tuple[object, Any]] = {}
"""Cache of (model object, encoded message) pairs, keyed by the object's ``id()``.

Keeping a reference to the object prevents its ID from being reused.
"""


def _fill_shared(message: Any, value: object) -> None:
    known = _shared.get(id(value))
    if known is None:
        if len(_shared) >= _MAX_SHARED:
            _shared.clear()
        known = _shared[id(value)] = value, encode(value)
    _, encoded = known
    message.CopyFrom(encoded)


def _fill_time(message: Any, value: int) -> None:
    message.seconds, message.nanos = divmod(value, SECOND)


def _read_time(message: Any) -> int:
    """Convert a Timestamp or Duration to nanoseconds. Raise WireError if it is out of range."""
    nanoseconds: int = message.seconds * SECOND + message.nanos
    if not _FIRST_SECOND <= nanoseconds // SECOND <= _LAST_SECOND:
        raise WireError(f"timestamp {message.seconds} is out of range")
    return nanoseconds


def _convert_repeated(field: FieldDescriptor, hints: Any) -> tuple[_Write, _Read, Any]:
    name = field.name
    if field.message_type is None:
        return lambda message, values: getattr(message, name).extend(values), tuple, ()
    fill_part, read = _convert_message(field.message_type, hints[0])

    def write(message: Any, values: Any) -> None:
        parts = getattr(message, name)
        for value in values:
            fill_part(parts.add(), value)

    return write, lambda parts: tuple([read(part) for part in parts]), ()


def _convert_map(field: FieldDescriptor, hints: Any) -> tuple[_Write, _Read, Any]:
    name = field.name
    assert field.message_type is not None  # noqa: S101  # maps are messages
    value_type = field.message_type.fields_by_name["value"].message_type
    if value_type is None:
        return lambda message, values: getattr(message, name).update(values), dict, {}
    fill_part, read = _convert_message(value_type, hints[1])

    def write(message: Any, values: Mapping[str, Any]) -> None:
        parts = getattr(message, name)
        for key, value in values.items():
            fill_part(parts[key], value)

    return write, lambda parts: {key: read(part) for key, part in parts.items()}, {}


def _unchanged(value: Any) -> Any:
    return value
