"""LZW compression as in Go's ``compress/lzw``, for messages of engines that compress."""

from __future__ import annotations

import msgpack  # type: ignore[import-untyped]

from agent.gossip.swim.wire import Kind

CLEAR, END = 256, 257


def compress(data: bytes) -> bytes:
    """Return ``data`` compressed: a clear code first, the end code last."""
    codes = [(CLEAR, 9)]
    table = {bytes((value,)): value for value in range(256)}
    last, width, prefix = END, 9, b""
    for value in (*data, None):
        candidate = prefix if value is None else prefix + bytes((value,))
        if value is not None and candidate in table:
            prefix = candidate
            continue
        if prefix:
            codes.append((table[prefix], width))
            last += 1
            width += last == 1 << width
            if last == 4095:  # Go never assigns the last code, but clears the table
                codes.append((CLEAR, width))
                table = {bytes((value,)): value for value in range(256)}
                last, width = END, 9
            else:
                table[candidate] = last
        prefix = b"" if value is None else bytes((value,))
    codes.append((END, width))
    return pack(codes)


def compress_without_clear(data: bytes) -> bytes:
    """Compress as a writer that keeps a full table, which is valid although Go does not do it."""
    codes, table, prefix, last = [(CLEAR, 9)], {bytes((i,)): i for i in range(256)}, b"", END

    def width() -> int:
        return min(12, max(9, last.bit_length()))

    for value in data:
        if prefix + bytes((value,)) in table:
            prefix += bytes((value,))
            continue
        codes.append((table[prefix], width()))
        if last < 4095:
            last += 1
            table[prefix + bytes((value,))] = last
        prefix = bytes((value,))
    codes.append((table[prefix], width()))
    last = min(last + 1, 4095)
    codes.append((END, width()))
    return pack(codes)


def pack(codes: list[tuple[int, int]]) -> bytes:
    """Return codes of various widths as bytes, least significant bit first."""
    bits = shift = 0
    for code, width in codes:
        bits |= code << shift
        shift += width
    return bits.to_bytes((shift + 7) // 8, "little")


def compressed_message(message: bytes) -> bytes:
    """Return a message of SWIM inside the compression wrapper."""
    body = {"Algo": 0, "Buf": compress(message)}
    return bytes((Kind.COMPRESS,)) + msgpack.packb(body, use_bin_type=False)
