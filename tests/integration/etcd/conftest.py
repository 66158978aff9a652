"""An etcd cluster for all tests of a module."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from support.etcd import Etcd, running_etcd
from support.etcd_logs import Group


@pytest.fixture(scope="module")
def etcd() -> Iterator[Etcd]:
    with running_etcd() as running:
        yield running


@pytest.fixture
async def group(etcd: Etcd, tmp_path: Path) -> AsyncIterator[Group]:
    made = Group(etcd, tmp_path, snapshot_entries=20)
    yield made
    await made.stop()
