"""LZW as Go's library compresses."""

from __future__ import annotations

import contextlib
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.gossip.lzw import compress, compress_without_clear

from agent.gossip.swim import lzw
from swarm.errors import WireError

HELLO = b" ".join([b"hello"] * 5)


def test_reference_vector() -> None:
    compressed = bytes.fromhex("00d19461c3e60d0881040d222c787020c3856f0202")
    assert compress(HELLO) == compressed
    assert lzw.decompress_untrusted(compressed, limit=100) == HELLO


@given(st.binary(max_size=4096) | st.text("ab", max_size=6000).map(str.encode))
def test_round_trip(data: bytes) -> None:
    assert lzw.decompress_untrusted(compress(data), limit=8192) == data


@pytest.mark.parametrize("size", [*range(253, 260), *range(3830, 3845), 20_000])
def test_round_trip_where_the_code_width_changes(size: int) -> None:
    data = random.Random(size).randbytes(size)
    assert lzw.decompress_untrusted(compress(data), limit=size) == data


def test_full_table_keeps_its_codes() -> None:
    data = random.Random(1).randbytes(6000)
    assert lzw.decompress_untrusted(compress_without_clear(data), limit=6000) == data


@given(st.binary(max_size=600))
def test_random_bytes_decompress_within_the_limit_or_are_rejected(data: bytes) -> None:
    with contextlib.suppress(WireError):
        assert len(lzw.decompress_untrusted(data, limit=1000)) <= 1000


def test_truncated_data_is_rejected() -> None:
    compressed = compress(HELLO)
    for length in range(len(compressed)):
        with pytest.raises(WireError):
            lzw.decompress_untrusted(compressed[:length], limit=1000)


def test_decompression_bomb_is_rejected() -> None:
    bomb = compress(bytes(100_000))
    assert len(bomb) < 1000
    with pytest.raises(WireError, match="expands to more"):
        lzw.decompress_untrusted(bomb, limit=99_999)
