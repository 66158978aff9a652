"""The network keys are rotated every twelve hours, whoever leads."""

from __future__ import annotations

import asyncio
import itertools
import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from manager.cluster.network_keys import with_first_keys
from manager.process.key_rotation import KeyAge, rotate_keys
from manager.store import Store
from swarm.errors import SwarmError
from swarm.model import Cluster


class Wall:
    """A wall clock that the test sets, in seconds."""

    now = 1_000_000

    def __call__(self) -> int:
        return self.now * 10**9


def loaded(path: Path, wall) -> KeyAge:
    age = KeyAge(path, wall)
    age.load()
    return age


def record(age: KeyAge, lamport: int, since: int | None = None) -> None:
    age.record(lamport, since)
    age.save()


def test_the_age_of_keys_survives_restarts(tmp_path: Path) -> None:
    wall = Wall()
    age = loaded(tmp_path / "age", wall)
    record(age, 7)
    wall.now += 40
    age.record(7)
    assert age.seconds_left(100) == 60
    again = loaded(tmp_path / "age", wall)
    again.record(7)
    assert again.seconds_left(100) == 60
    wall.now += 1000
    assert again.seconds_left(100) == 0
    again.record(13)
    assert again.seconds_left(100) == 100


def test_keys_rotated_while_a_manager_was_down_have_the_right_age(
    tmp_path: Path,
) -> None:
    """A time in the future counts as now."""
    wall = Wall()
    record(KeyAge(tmp_path / "age", wall), 7)
    wall.now += 1000
    age = loaded(tmp_path / "age", wall)
    age.record(13, (wall.now - 40) * 10**9)
    assert age.seconds_left(100) == 60
    age.record(19, (wall.now + 40) * 10**9)
    assert age.seconds_left(100) == 100


@pytest.mark.parametrize("content", [b"", b"{}", b"[1]", b'{"lamport": "x", "since": 1}', b"\xff"])
def test_a_damaged_file_restarts_the_period(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "age").write_bytes(content)
    age = loaded(tmp_path / "age", Wall())
    age.record(7)
    assert age.seconds_left(100) == 100


def test_a_clock_that_is_set_back_restarts_the_period(tmp_path: Path) -> None:
    wall = Wall()
    record(KeyAge(tmp_path / "age", wall), 7)
    wall.now -= 500
    age = loaded(tmp_path / "age", wall)
    age.record(7)
    assert age.seconds_left(100) == 100


class OverError(SwarmError):
    """The term of the leader has ended."""


@pytest.mark.parametrize("seed", range(12))
async def test_rotations_are_twelve_hours_apart_across_leaders_and_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Keys advance by one generation every 12 hours, regardless of leader changes and outages.

    A leader that was down at the last rotation knows of it from the cluster object, which nothing
    else changes here. Clocks differ by up to 30 seconds, and a new leader can only look when it
    begins.
    """
    rng, period, skew = random.Random(seed), 12 * 3600.0, 30
    walls = [Wall() for _ in range(3)]
    base = [rng.uniform(-skew, skew) for _ in walls]
    now = 1_000_000.0
    leader, end = 0, now

    def at(number: int) -> int:
        return int((now + base[number]) * 10**9)

    def age_of(number: int) -> KeyAge:
        return loaded(tmp_path / f"age{number}", lambda: at(number))

    class Changes:
        """No changes of the store, but time passes."""

        def __init__(self, *_: object) -> None:
            pass

        async def next(self, seconds: float) -> None:
            nonlocal now
            now = min(now + seconds, end)
            if now >= end:
                raise OverError("another manager leads")

    store = Store(clock_ns=lambda: at(leader))
    ages: dict[int, KeyAge] = {}
    rotations: list[float] = []

    async def propose(data: bytes) -> object:
        results = store.apply(store.index + 1, data)
        lamport = store.view.clusters.only().encryption_key_lamport_clock
        for age in ages.values():
            record(age, lamport)
        rotations.append(now)
        return results

    async def nothing() -> None:
        """There is only one log."""

    first = with_first_keys(Cluster(id="c"), rng.randbytes)
    log: Any = SimpleNamespace(propose=propose, read_barrier=nothing, settled=nothing)
    writer = asyncio.create_task(store.run(log))
    await store.transact(lambda tx: tx.create(first))
    for _ in range(80):
        leader = rng.randrange(3)
        for number in range(3):
            cluster = store.view.clusters.only()
            if number != leader and rng.random() < 0.3:
                ages.pop(number, None)  # down
            elif number not in ages:
                ages[number] = age_of(number)
                record(ages[number], cluster.encryption_key_lamport_clock, cluster.meta.updated_at)
        end = now + rng.choice((60, 3600, 40_000, 100_000)) * rng.random()
        with monkeypatch.context() as patch:
            patch.setattr("manager.process.key_rotation.ChangeFeed", Changes)
            with pytest.raises(OverError):
                await rotate_keys(store, ages[leader], period)
    writer.cancel()
    await asyncio.wait([writer])
    steps = [b - a for a, b in itertools.pairwise(rotations)]
    assert len(steps) > 10
    assert min(steps) >= period - 2 * skew
    assert max(steps) <= period + 2 * skew
