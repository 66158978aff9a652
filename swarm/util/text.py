"""Decodes text saved by editors and shells on any platform, or pasted by users."""

from __future__ import annotations

import codecs
import re
import unicodedata
from typing import IO, Final

from swarm.errors import InvalidArgumentError

BOM: Final = "\ufeff"
MAX_LINE: Final = 64 << 10
"""Maximum number of bytes read from a file that holds a passphrase, token or key."""

_WIDE: Final = (
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark it starts with
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_WIDE_MARKS: Final = tuple(mark for mark, _ in _WIDE)
_QUOTES: Final = "'\"`\u2018\u2019\u201c\u201d"


def decode(data: bytes, name: str) -> str:
    """Decode UTF-8, or UTF-16 or UTF-32 with a byte order mark. The mark is stripped.

    Raises:
        InvalidArgumentError: the data cannot be decoded. ``name`` identifies it in the message.
    """
    encoding = "utf-8-sig"
    for mark, wide_encoding in _WIDE:
        if data.startswith(mark):
            encoding = wide_encoding
            break
    try:
        return data.decode(encoding)
    except UnicodeDecodeError as error:
        raise InvalidArgumentError(f"{name} is not text: save it as UTF-8") from error


def first_line(file: IO[bytes], name: str) -> str:
    """Return a file's first non-blank line, without the line ending.

    With UTF-8 input, this does not wait for a pipe to be closed.

    Raises:
        InvalidArgumentError: as :func:`decode`, or there is no such line within :data:`MAX_LINE`
            bytes.
    """
    data = b""
    while chunk := file.readline(MAX_LINE - len(data)):
        data += chunk
        if data.startswith(_WIDE_MARKS):
            data += file.read(MAX_LINE - len(data))
        elif data.removeprefix(codecs.BOM_UTF8).strip():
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
    """Return the blocks of a PEM file, without indentation and the text around them.

    Raises:
        InvalidArgumentError: there is no block.
    """
    text = decode(data, name) if data.startswith(_WIDE_MARKS) else data.decode("latin-1")
    blocks = re.findall(r"-----BEGIN [^-]+-----.*?-----END [^-]+-----", text, re.DOTALL)
    lines = []
    for block in blocks:
        lines += [line.strip() for line in re.split(r"[\r\n]", block)]
    if not lines or not all(map(str.isascii, lines)):
        raise InvalidArgumentError(
            f"{name} is not in PEM format: it needs lines from '-----BEGIN' to '-----END'"
        )
    kept = []
    for line in lines:
        if line:
            kept.append(f"{line}\n")
        if line.startswith("DEK-Info:"):
            kept.append("\n")  # An empty line ends the headers of an encrypted key.
    return "".join(kept).encode()


def show_size(size: float) -> str:
    """Format a number of bytes as ``docker images`` does, such as ``49.2MB``."""
    for unit in ("B", "kB", "MB", "GB"):
        if round(size) < 1000:
            return f"{size:.3g}{unit}"
        size /= 1000
    return f"{size:.3g}TB"
