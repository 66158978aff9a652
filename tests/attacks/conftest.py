"""What attackers start with: a host beside the cluster's, without any credentials."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from support.lab.cluster import Cluster


@pytest.fixture(scope="session")
def stranger(cluster: Cluster) -> Iterator[str]:
    """A host on the underlay that is no member of the cluster; its name."""
    cluster.lab.add_bare("stranger")
    yield "stranger"
    cluster.lab.remove_bare("stranger")
