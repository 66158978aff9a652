"""The liveness table does not outlive the agent."""

from __future__ import annotations

import pytest

from agent.dataplane.names import LIVENESS_TABLE

pytestmark = [pytest.mark.netns, pytest.mark.long]


def test_the_table_of_a_killed_agent_is_removed(world):
    one, _ = world.pair(planes=1)
    one.stop()
    one.sh(f"nft add table inet {LIVENESS_TABLE}")
    one.start()
    one.stop()
    assert LIVENESS_TABLE not in one.sh("nft list tables")
