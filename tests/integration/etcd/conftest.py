"""An etcd cluster for all tests of a module."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from support.store.etcd import TEST_LEASE_SECONDS, Etcd, running_etcd
from support.store.etcd_logs import Group


@pytest.fixture(scope="module")
def etcd() -> Iterator[Etcd]:
    with running_etcd() as running:
        yield running


@pytest.fixture(autouse=True)
def lease(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Leases do not end by themselves, unless a parameter gives their length."""
    seconds = getattr(request, "param", TEST_LEASE_SECONDS)
    monkeypatch.setattr("manager.etcd.group.LEASE_SECONDS", seconds)


@pytest.fixture
async def group(etcd: Etcd, tmp_path: Path) -> AsyncIterator[Group]:
    made = Group(etcd, tmp_path, snapshot_entries=20)
    yield made
    await made.stop()
