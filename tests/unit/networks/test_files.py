"""The gossip entries that a restarted agent starts with."""

from __future__ import annotations

from pathlib import Path

import pytest

from agent.networks.files import COMPACT_MIN, CachedEntry, GossipCache


def entry(value: bytes, owner: str = "node") -> CachedEntry:
    return CachedEntry(value, owner)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "n1"


def load(path: Path) -> GossipCache:
    cache = GossipCache(path)
    cache.load()
    return cache


def test_the_last_change_of_an_entry_counts(path: Path) -> None:
    cache = GossipCache(path)
    cache.put("t", "a", entry(b"1"))
    cache.put("t", "a", entry(b"2"))
    cache.put("t", "b", entry(b"3"))
    cache.remove("t", "b")
    loaded = load(path)
    assert loaded.entries == {("t", "a"): entry(b"2")}
    assert loaded.unconfirmed == {("t", "a")}
    loaded.put("t", "a", entry(b"2"))
    assert loaded.unconfirmed == set()


def test_a_line_cut_by_a_crash_is_ignored(path: Path) -> None:
    cache = GossipCache(path)
    cache.put("t", "a", entry(b"1"))
    cache.put("t", "b", entry(b"2"))
    path.write_text(path.read_text()[:-8])
    assert load(path).entries == {("t", "a"): entry(b"1")}


def test_the_file_is_compacted(path: Path) -> None:
    cache = GossipCache(path)
    for index in range(3 * COMPACT_MIN):
        cache.put("t", "a", entry(str(index).encode()))
    assert len(path.read_text().splitlines()) <= COMPACT_MIN
    assert load(path).entries == {("t", "a"): entry(str(3 * COMPACT_MIN - 1).encode())}


def test_a_burst_of_changes_takes_one_write(path: Path) -> None:
    scheduled = []
    cache = GossipCache(path, scheduled.append)
    for number in range(100):
        cache.put("table", f"{number}", entry(b"value"))
    cache.remove("table", "0")
    assert not path.exists()
    (flush,) = scheduled
    flush()
    assert load(path).entries == cache.entries
