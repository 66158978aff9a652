"""Removing the table that keeps plain text on a host during its migration."""

import pytest

from swarm.linux.netns import in_netns
from swarm.linux.nftables import Nftables, NftablesError
from swarmctl.migrate import leak_guard

pytestmark = pytest.mark.netns


def test_only_a_missing_table_is_ignored(netns):
    with in_netns(netns), Nftables() as nft:
        nft.run("add table inet swarm-migration")
        for _ in range(2):
            leak_guard.remove()
            assert nft.tables() == []

        # Only the socket that owns a table can delete it.
        nft.run("add table inet swarm-migration { flags owner; }")
        with pytest.raises(NftablesError, match="not permitted"):
            leak_guard.remove()
