"""Decides what libnftables sees of the kernel's replies.

It sees only the tables that a command names. A newer nft may have written sets even in those: in a
table that is being diagnosed, or for a user's rules in one of ours. So sets also lose the optional
parts that crash older libraries. This changes neither their keys nor their values.

Source: Linux ``include/uapi/linux/netfilter/nf_tables.h``, and ``udata.h`` of libnftnl.
"""

from __future__ import annotations

import sys

from . import messages

_NEWSET = messages.NFTABLES | 9
_NEWSETELEM = messages.NFTABLES | 12
_SET_USERDATA = 13
_SET_STATEMENTS = (17, 18)
"""The attributes of a set that hold one statement, and a list of them."""
_ELEMENTS = 3
_ELEMENT_STATEMENTS = (7, 11)
"""The attributes of an element that hold one statement, and a list of them."""
_STATEMENT_NAME = 1

_TYPEOF_ATTRIBUTES = (3, 4)
"""The annotations in a set's user data that describe its key and its value."""
_TYPEOF_EXPRESSION = 0
_TYPEOF_DATA = 1
_CONCATENATION = 13

_PARSABLE_EXPRESSIONS = frozenset({1, *range(7, 13), *range(23, 28)})
"""The expressions that every supported library parses in a ``typeof`` annotation.

They are verdict, payload to ct, and numgen to xfrm. The kernel stores these numbers, so every
version of nft must use the same.
"""
_PARSABLE_STATEMENTS = frozenset({b"counter\0", b"limit\0", b"quota\0", b"connlimit\0"})
"""The statements that every supported library parses in a set or an element."""
_NEWER_STATEMENT = b"last\0"
"""The only other statement that elements can have so far. Searching for it is quick."""

Attributes = list[tuple[int, bytes]]


def visible(replies: list[bytes], tables: frozenset[tuple[int, bytes]]) -> bytes:
    """Return a datagram with only the replies about ``tables``, given by family and name."""
    return b"".join(_parsable(reply) for reply in replies if messages.table_of(reply) in tables)


def _parsable(message: bytes) -> bytes:
    kind = messages.kind(message)
    if kind == _NEWSET:
        clean = _parsable_set
    elif kind == _NEWSETELEM and _NEWER_STATEMENT in message:
        clean = _parsable_elements
    else:
        return message
    original = messages.attributes(message, messages.ATTRIBUTES_OFFSET)
    cleaned = clean(original)
    return message if cleaned == original else messages.with_attributes(message, _encode(cleaned))


def _parsable_set(attributes: Attributes) -> Attributes:
    return [
        (number, _parsable_userdata(value) if number == _SET_USERDATA else value)
        for number, value in _without_newer_statements(attributes, *_SET_STATEMENTS)
    ]


def _parsable_elements(attributes: Attributes) -> Attributes:
    fields = dict(attributes)
    elements = []
    for number, element in messages.attributes(fields.get(_ELEMENTS, b"")):
        kept = _without_newer_statements(messages.attributes(element), *_ELEMENT_STATEMENTS)
        elements.append((number, _encode(kept)))
    fields[_ELEMENTS] = _encode(elements)
    return list(fields.items())


def _without_newer_statements(attributes: Attributes, single: int, several: int) -> Attributes:
    """Remove the attribute ``single`` or ``several`` if the library may not know a statement."""
    kept = []
    for number, value in attributes:
        statements = []
        if number == single:
            statements = [value]
        elif number == several:
            statements = [statement for _, statement in messages.attributes(value)]
        if all(map(_is_parsable_statement, statements)):
            kept.append((number, value))
    return kept


def _encode(attributes: Attributes) -> bytes:
    return b"".join(messages.attribute(number, value) for number, value in attributes)


def _is_parsable_statement(statement: bytes) -> bool:
    return dict(messages.attributes(statement)).get(_STATEMENT_NAME) in _PARSABLE_STATEMENTS


def _parsable_userdata(userdata: bytes) -> bytes:
    """Return a set's user data, without its annotations if the library may crash on one."""
    fields = dict(_userdata_fields(userdata))
    annotations = [fields.pop(number) for number in _TYPEOF_ATTRIBUTES if number in fields]
    if all(map(_is_parsable_annotation, annotations)):
        return userdata
    return b"".join(bytes([number, len(value)]) + value for number, value in fields.items())


def _is_parsable_annotation(annotation: bytes) -> bool:
    fields = dict(_userdata_fields(annotation))
    expression = int.from_bytes(fields.get(_TYPEOF_EXPRESSION, b""), sys.byteorder)
    if expression == _CONCATENATION:
        parts = _userdata_fields(fields.get(_TYPEOF_DATA, b""))
        return all(_is_parsable_annotation(part) for _, part in parts)
    return expression in _PARSABLE_EXPRESSIONS


def _userdata_fields(data: bytes) -> Attributes:
    """Return the type and value of each field. Type and length take one byte each."""
    fields = []
    while len(data) >= 2:
        end = 2 + data[1]
        fields.append((data[0], data[2:end]))
        data = data[end:]
    return fields
