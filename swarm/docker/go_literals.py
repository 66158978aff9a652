"""Reads and writes Go's literals: numbers, strings and characters.

Go's strings are bytes. Here they are ``str``, with a lone surrogate for each byte that is not
UTF-8.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from typing import Final

_DIGITS: Final = r"\d(?:_?\d)*+"
_HEX: Final = r"(?:_?[\da-f])++"
_INTEGER: Final = re.compile(
    rf"[-+]?(?:0x{_HEX}|0b(?:_?[01])++|0o(?:_?[0-7])++|(?P<octal>0(?:_?[0-7])*+)|(?!0){_DIGITS})",
    re.ASCII | re.IGNORECASE,
)
_FLOAT: Final = re.compile(
    rf"[-+]?(?:(?P<hex>0x(?:{_HEX}\.?(?:{_HEX})?|\.{_HEX})p[-+]?{_DIGITS})"
    rf"|(?=.*[.e])(?:{_DIGITS}\.?(?:{_DIGITS})?|\.{_DIGITS})(?:e[-+]?{_DIGITS})?)",
    re.ASCII | re.IGNORECASE,
)
_ESCAPE: Final = re.compile(
    r"\\(x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}|[0-3][0-7]{2}|.)", re.DOTALL
)
_CONTROLS: Final = dict(zip("abfnrtv", "\a\b\f\n\r\t\v", strict=True))
_SHORT: Final = {character: f"\\{letter}" for letter, character in _CONTROLS.items()}


def to_bytes(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def from_bytes(data: bytes) -> str:
    return data.decode(errors="surrogateescape")


def is_raw_byte(character: str) -> bool:
    """Return whether a character stands for a byte that is not UTF-8."""
    return "\udc80" <= character <= "\udcff"


def map_characters(convert: Callable[[str], str], text: str) -> str:
    """Apply ``convert`` to every character of a string, calling it once per distinct character."""
    return text.translate({ord(character): convert(character) for character in set(text)})


def parse_number(word: str) -> int | float:
    """Parse a Go integer or float literal. Raise ValueError if it is invalid or too large."""
    plain = word.replace("_", "")
    if match := _INTEGER.fullmatch(word):
        integer = int(plain, 8 if match["octal"] else 0)
        if -(2**63) <= integer < 2**63:
            return integer
    elif match := _FLOAT.fullmatch(word):
        try:
            number = float.fromhex(plain) if match["hex"] else float(plain)
        except OverflowError:
            number = math.inf
        if math.isfinite(number):
            return number
    raise ValueError(word)


def parse_string(word: str) -> str:
    """Parse a Go string literal, quoted or raw. Raise ValueError if it is invalid."""
    if word[0] == "`":
        return word[1:-1].replace("\r", "")
    text = _ESCAPE.sub(lambda match: _unescape(match[1], '"/'), word[1:-1])
    return from_bytes(to_bytes(text))  # Escaped bytes may combine into UTF-8 characters.


def parse_character(word: str) -> int:
    """Parse a Go rune literal into its code point. Raise ValueError if it is invalid."""
    text = _ESCAPE.sub(lambda match: _unescape(match[1], "'"), word[1:-1])
    if len(text) != 1:
        raise ValueError(word)
    return to_bytes(text)[0] if is_raw_byte(text) else ord(text)


def _unescape(code: str, verbatim: str) -> str:
    if code in _CONTROLS:
        return _CONTROLS[code]
    if code == "\\" or code in tuple(verbatim):
        return code
    if len(code) == 1:
        raise ValueError(code)
    if code[0] not in "uU":
        byte = int(code[1:], 16) if code[0] == "x" else int(code, 8)
        return from_bytes(bytes([byte]))
    number = int(code[1:], 16)
    if not is_code_point(number):
        raise ValueError(code)
    return chr(number)


def is_code_point(number: int) -> bool:
    return 0 <= number < 0xD800 or 0xE000 <= number <= 0x10FFFF


def quote(text: str, mark: str = '"', *, ascii_only: bool = False) -> str:
    """Quote ``text`` as a Go string literal, or as a rune literal if ``mark`` is ``'``."""

    def escape(character: str) -> str:
        code = ord(character)
        if character in {mark, "\\"}:
            return f"\\{character}"
        if character.isprintable() and (code < 0x80 or not ascii_only):
            return character
        if code < 0x80 or is_raw_byte(character):
            return _SHORT.get(character, f"\\x{code & 0xFF:02x}")
        return f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}"

    return mark + map_characters(escape, text) + mark
