"""Reads text that users have saved in a file, or pasted."""

from __future__ import annotations

import codecs
import re
import unicodedata
from typing import IO, Final

from swarm.errors import InvalidArgumentError

BOM: Final = "\ufeff"
MAX_LINE: Final = 64 << 10
"""Maximum number of bytes read from a file that holds a passphrase, token or key."""

_QUOTES: Final = "'\"`\u2018\u2019\u201c\u201d"


def decode(data: bytes, name: str) -> str:
    """Decode UTF-8, and strip a byte order mark.

    Raises:
        InvalidArgumentError: the data has another encoding. ``name`` identifies it in the message.
    """
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise InvalidArgumentError(
            f"{name} has bytes that are not UTF-8 in line {line}: save it as UTF-8"
        ) from error
    if "\0" in text:  # UTF-16 without a byte order mark can be valid UTF-8.
        line = text.count("\n", 0, text.index("\0")) + 1
        raise InvalidArgumentError(
            f"{name} has a NUL character in line {line}, as UTF-16 does: save it as UTF-8"
        )
    return text


def first_line(file: IO[bytes], name: str) -> str:
    """Return a file's first non-blank line, without the line ending.

    This does not wait for a pipe to be closed.

    Raises:
        InvalidArgumentError: as :func:`decode`, or there is no such line within :data:`MAX_LINE`
            bytes.
    """
    data = b""
    while chunk := file.readline(MAX_LINE - len(data)):
        data += chunk
        if data.removeprefix(codecs.BOM_UTF8).strip():
            break
    if len(data) >= MAX_LINE:
        raise InvalidArgumentError(f"{name} is too long: at most {MAX_LINE} bytes are read")
    lines = [line for line in re.split(r"[\r\n]", decode(data, name)) if line.strip()]
    if not lines:
        raise InvalidArgumentError(f"{name} is empty")
    return lines[0]


def unwrap(text: str) -> str:
    """Strip quotes, whitespace and invisible characters from a pasted token or key."""
    visible = (char for char in text if not char.isspace() and unicodedata.category(char) != "Cf")
    return "".join(visible).strip(_QUOTES)


def pem(data: bytes, name: str) -> bytes:
    """Return the content of a PEM file, without a byte order mark.

    Raises:
        InvalidArgumentError: it has another format or encoding.
    """
    if b"-----BEGIN " not in data:
        raise InvalidArgumentError(
            f"{name} is not in PEM format: it must be UTF-8 text with lines from '-----BEGIN' to"
            " '-----END'"
        )
    return decode(data, name).encode()
