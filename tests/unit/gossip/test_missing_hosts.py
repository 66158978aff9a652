"""Which hosts a node reports to the doctor as silent."""

import pytest

from agent.gossip import MemberState
from agent.gossip.status import GossipMember, missing_hosts


@pytest.mark.parametrize("failure", [MemberState.SUSPECT, MemberState.DEAD])
def test_a_host_that_is_alive_under_a_new_name_is_not_missing(failure):
    members = [
        GossipMember(name="before", host="192.0.2.1", port=7946, state=failure),
        GossipMember(name="after", host="192.0.2.1", port=7946, state=MemberState.ALIVE),
        GossipMember(name="lost", host="192.0.2.2", port=7946, state=failure),
    ]
    assert missing_hosts(members) == ("192.0.2.2",)
