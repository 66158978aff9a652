"""Builds messages from the fuzzer's bytes.

The parsers of protobuf and JSON are written in C, so the fuzzer cannot see how far its input gets
in them. It chooses fields and values instead, and all its input reaches our code.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

MAX_DEPTH: Final = 12

_NUMBERS: Final = (1 << 7, 1 << 12, 65535, 65536, 1 << 31, 1 << 32, 1 << 62, 1 << 63, 1 << 64)
NUMBERS: Final = tuple(n for each in _NUMBERS for n in (each - 1, each, 1 - each, -each))
FLOATS: Final = (0.0, 1.0, -1.0, 0.5, 1e308, float("inf"), float("-inf"), float("nan"))
TEXTS: Final = (
    *("", "a", "web", "x" * 64, "x" * 5000, "é\u202e", "\0", "\n", "\x1b[2J",
      "../../etc", "/", "a/../b"),
    *("10.0.1.2", "10.0.1.0/24", "0.0.0.0/0", "255.255.255.255", "::", "fd00::9%x",
      "::/0", "10.0.1.2/33"),
    *("1", "-1", "9" * 5000, "1e999", "0x10", "nan", "true", "tcp", "udp", "host",
      "ingress", "overlay"),
    *("02:42:0a:00:01:02", "a=b", "node.role==manager", "node.labels.a != b",
      "{{.Node.ID}}", "{{", "*"),
    *("com.docker.network.driver.overlay.vxlanid_list", "4096,4097", "encrypted",
      "overswarm.scheduler"),
)  # fmt: skip
"""Texts that mean something somewhere, or should not."""

JSON_TEXTS: Final = ("\ud800", "[" * 2000)
"""JSON can contain half a character, which protobuf cannot. It can also be nested too deeply."""

_LIMITS: Final[Mapping[int, tuple[int, int]]] = {
    **dict.fromkeys(
        (FieldDescriptor.CPPTYPE_INT32, FieldDescriptor.CPPTYPE_ENUM), (-(1 << 31), (1 << 31) - 1)
    ),
    FieldDescriptor.CPPTYPE_UINT32: (0, (1 << 32) - 1),
    FieldDescriptor.CPPTYPE_INT64: (-(1 << 63), (1 << 63) - 1),
    FieldDescriptor.CPPTYPE_UINT64: (0, (1 << 64) - 1),
}


class Source:
    """Turns bytes into values; at their end, everything is zero or empty.

    Args:
        data: of the fuzzer.
        texts: further texts, such as the ids of existing objects.
    """

    def __init__(self, data: bytes, texts: Sequence[str] = ()) -> None:
        self._data = memoryview(data)
        self._texts = (*texts, *TEXTS)

    def byte(self) -> int:
        if not self._data:
            return 0
        value, self._data = self._data[0], self._data[1:]
        return value

    def rest(self) -> bytes:
        return self._take(len(self._data))

    def _take(self, size: int) -> bytes:
        taken, self._data = bytes(self._data[:size]), self._data[size:]
        return taken

    def number(self) -> int:
        """Return a small number, or one near a limit."""
        value = self.byte()
        return value if value < 192 else NUMBERS[(value - 192) % len(NUMBERS)]

    def text(self) -> str:
        """Return a known text, or any other."""
        value = self.byte()
        if value < 192:
            return self._texts[value % len(self._texts)]
        return self._take(value - 192).decode("utf-8", "replace")

    def fill(self, message: Message, depth: int = 0) -> Any:
        """Set fields of a protobuf message, and return it."""
        fields = message.DESCRIPTOR.fields
        while fields and depth < MAX_DEPTH and (choice := self.byte()):
            field = fields[choice % len(fields)]
            held: Any = getattr(message, field.name)
            if field.message_type is not None and field.message_type.GetOptions().map_entry:
                key, value = field.message_type.fields
                if value.message_type is None:
                    held[self._scalar(key)] = self._scalar(value)
                else:
                    self.fill(held[self._scalar(key)], depth + 1)
            elif field.message_type is not None:
                nested = held.add() if field.is_repeated else held
                nested.SetInParent()
                self.fill(nested, depth + 1)
            elif field.is_repeated:
                held.append(self._scalar(field))
            else:
                setattr(message, field.name, self._scalar(field))
        return message

    def _scalar(self, field: FieldDescriptor) -> Any:
        match field.cpp_type:
            case FieldDescriptor.CPPTYPE_BOOL:
                return bool(self.byte() & 1)
            case FieldDescriptor.CPPTYPE_DOUBLE | FieldDescriptor.CPPTYPE_FLOAT:
                return FLOATS[self.byte() % len(FLOATS)]
            case FieldDescriptor.CPPTYPE_STRING:
                text = self.text()
                return text.encode() if field.type == FieldDescriptor.TYPE_BYTES else text
            case FieldDescriptor.CPPTYPE_ENUM if _is_sparse(field):
                values = field.enum_type.values  # type: ignore[union-attr]  # it is an enum
                choice = self.byte()
                return values[choice % len(values)].number if choice < 192 else choice
            case kind:
                low, high = _LIMITS[kind]
                return min(max(self.number(), low), high)

    def json(self, keys: Sequence[str], depth: int = 0) -> Any:
        """Return a JSON value; objects have some of these keys, or others."""
        choice = self.byte()
        match choice % 8 if depth < MAX_DEPTH else 0:
            case 0:
                return None
            case 1:
                return self.number()
            case 2 | 3:
                return self.text()
            case 4:
                return FLOATS[self.byte() % len(FLOATS)] if choice & 8 else bool(choice & 16)
            case 5:
                return [self.json(keys, depth + 1) for _ in range(choice >> 5)]
            case _:
                return {
                    self._key(keys): self.json(keys, depth + 1) for _ in range(1 + (choice >> 3))
                }

    def change(self, value: Any, keys: Sequence[str]) -> Any:
        """Return a copy of a JSON value with some parts replaced or added, until a byte is zero."""
        root = [copy.deepcopy(value)]
        while choice := self.byte():
            places = list(_places(root))
            parent, key = places[self.byte() % len(places)]
            if choice >= 192 and isinstance(parent, dict):
                key = self._key(keys)
            parent[key] = self.json(keys) if choice >= 128 else self._like(parent[key])
        return root[0]

    def _like(self, value: Any) -> Any:
        """Return another value of the same type, which gets past type checks."""
        match value:
            case bool():
                return not value
            case int():
                return self.number()
            case list():
                return copy.deepcopy(value[:2]) + copy.deepcopy(value[:1]) or [self.text()]
            case dict():
                return {**value, self.text(): self.text()}
        return self.text()

    def _key(self, keys: Sequence[str]) -> str:
        choice = self.byte() << 8 | self.byte()
        return keys[choice % len(keys)] if choice < 1 << 15 else self.text()


def _is_sparse(field: FieldDescriptor) -> bool:
    """Return whether a field is an enum with large values, such as the task state."""
    return field.enum_type is not None and field.enum_type.values[-1].number >= 192


def _places(parent: Any) -> Iterator[tuple[Any, Any]]:
    """Yield every object or list in a JSON value, once with each of its keys."""
    if isinstance(parent, dict | list):
        for key in parent if isinstance(parent, dict) else range(len(parent)):
            yield parent, key
            yield from _places(parent[key])


def encode(message: Message) -> bytes:
    """Encode a message without maps as example input for :meth:`Source.fill`."""
    fields, found = message.DESCRIPTOR.fields, b""
    for field, value in message.ListFields():
        choice = fields.index(field) or len(fields)
        for each in value if field.is_repeated else [value]:
            found += bytes([choice]) + _encode_value(field, each)
    return found + b"\0"


def _encode_value(field: FieldDescriptor, value: Any) -> bytes:
    if field.message_type is not None:
        return encode(value)
    if field.enum_type is not None and _is_sparse(field):
        return bytes([field.enum_type.values_by_number[value].index])
    if isinstance(value, float):
        return bytes([FLOATS.index(value)])
    if isinstance(value, str | bytes):
        data = value.encode() if isinstance(value, str) else value
        return bytes([192 + len(data)]) + data  # at most 63 bytes
    return bytes([value if value < 192 else 192 + NUMBERS.index(value)])
