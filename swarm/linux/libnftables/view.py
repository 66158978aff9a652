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
_SET_USERDATA = 13
_SET_STATEMENT = 17
_SET_STATEMENTS = 18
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
"""The statements that every supported library parses in the definition of a set."""


def visible(replies: list[bytes], tables: frozenset[tuple[int, bytes]]) -> bytes:
    """Return a datagram of those replies that belong to ``tables``, given by family and name."""
    shown = []
    for message in replies:
        if messages.table_of(message) in tables:
            shown.append(_parsable_set(message) if messages.kind(message) == _NEWSET else message)
    return b"".join(shown)


def _parsable_set(message: bytes) -> bytes:
    original = messages.attributes(message, messages.ATTRIBUTES_OFFSET)
    kept = []
    for number, value in original:
        if number == _SET_USERDATA:
            kept.append((number, _parsable_userdata(value)))
        elif number == _SET_STATEMENTS:
            if all(_is_parsable_statement(item) for _, item in messages.attributes(value)):
                kept.append((number, value))
        elif number != _SET_STATEMENT or _is_parsable_statement(value):
            kept.append((number, value))
    if kept == original:
        return message
    return messages.with_attributes(message, b"".join(messages.attribute(*item) for item in kept))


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


def _userdata_fields(data: bytes) -> list[tuple[int, bytes]]:
    """Return the type and value of each field. Type and length take one byte each."""
    fields = []
    while len(data) >= 2:
        end = 2 + data[1]
        fields.append((data[0], data[2:end]))
        data = data[end:]
    return fields
