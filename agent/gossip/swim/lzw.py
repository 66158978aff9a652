"""LZW decompression, least significant bit first: 8-bit literals, codes of 9 to 12 bits.

Compatible with Go's ``compress/lzw``. Code 256 clears the table, 257 ends the data, the first free
code is 258. Codes become wider when the next free code reaches 2^width (as in GIF, without TIFF's
early change); a full table stays as it is. Nothing is compressed here, because peers do not require
it.
"""

from __future__ import annotations

from swarm.errors import WireError

_CLEAR = 256
_END = 257
_FIRST_FREE = 258
_MAX_WIDTH = 12
_TABLE_FULL = 1 << _MAX_WIDTH
_LITERALS = tuple(bytes((value,)) for value in range(256))


def decompress_untrusted(data: bytes, *, limit: int) -> bytes:
    """Return ``data`` decompressed; like Go, ignore what follows the end code.

    Raises:
        WireError: the end code is missing, a code is invalid, or the result exceeds ``limit``
            bytes.
    """
    parts: list[bytes] = []
    total = 0
    table: list[bytes] = [*_LITERALS, b"", b""]
    width = 9
    mask = 0x1FF
    bits = count = position = 0
    previous = b""
    while True:
        while count < width:
            if position >= len(data):
                raise WireError("compressed data ends without its end code")
            bits |= data[position] << count
            position += 1
            count += 8
        code = bits & mask
        bits >>= width
        count -= width
        if code == _CLEAR:
            del table[_FIRST_FREE:]
            width = 9
            mask = 0x1FF
            previous = b""
            continue
        if code == _END:
            return b"".join(parts)
        if code < len(table):
            entry = table[code]
        elif code == len(table) and previous and code < _TABLE_FULL:
            entry = previous + previous[:1]
        else:
            raise WireError("compressed data holds a code that was never assigned")
        total += len(entry)
        if total > limit:
            raise WireError(f"compressed data expands to more than {limit} bytes")
        parts.append(entry)
        if previous and len(table) < _TABLE_FULL:
            table.append(previous + entry[:1])
        previous = entry
        if len(table) > mask and width < _MAX_WIDTH:
            width += 1
            mask = (1 << width) - 1
