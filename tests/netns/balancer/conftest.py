"""Two nodes with data plane and balancer."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.namespaces.balanced import Nodes
from support.namespaces.world import World, network_of


@pytest.fixture
def nodes(tmp_path: Path, fast_path: bool) -> Iterator[Nodes]:
    """Two nodes, one network with 10.0.1.0/24 and fd00:1::/64."""
    if os.geteuid() != 0:
        pytest.skip("network namespaces need root")
    directory = tmp_path / "w"
    directory.mkdir()
    world = World(directory, fast_path=fast_path, watching=True)
    try:
        yield Nodes(world, network_of(1, "10.0.1.0/24", "fd00:1::/64"))
    finally:
        world.close()
