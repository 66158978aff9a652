"""The cache that is limited in entries and in bytes."""

from __future__ import annotations

from swarm.util.caching import bytes_cache


def computed(maxsize, *arguments):
    """Return the arguments for which the function had to run."""
    calls = []

    @bytes_cache(maxsize)
    def measure(data):
        calls.append(data)
        return len(data or b"")

    assert [measure(each) for each in arguments] == [len(each or b"") for each in arguments]
    return calls


def test_the_least_recently_used_entry_goes_first():
    assert computed(2, b"a", None, b"a", b"c", b"a", None) == [b"a", None, b"c", None]


def test_large_arguments_empty_the_cache_which_then_fills_again(monkeypatch):
    monkeypatch.setattr("swarm.util.caching.MAX_CACHED_BYTES", 8)
    one, two, three = b"1111", b"2222", b"3333"
    calls = computed(100, one, two, one, two, three, one, three, one)
    assert calls == [one, two, three, one]
