"""The state machine of a node's presence."""

import pytest

from swarm.contract import RESTART_NOTICE
from swarm.model import Node, NodeStatus
from swarm.presence import MASS_LOSS, MEANINGS, Presence, Signal, advance, presence_of

MESSAGES = {Presence.STOPPED: RESTART_NOTICE, Presence.CUT_OFF: MASS_LOSS}


@pytest.mark.parametrize("presence", [each for each in Presence if each is not Presence.GONE])
def test_a_status_without_a_presence_is_read_from_its_state_and_message(presence):
    status = NodeStatus(state=MEANINGS[presence].shown_as, message=MESSAGES.get(presence, "why"))
    assert presence_of(Node(status=status)) is presence


@pytest.mark.parametrize("message", ["", RESTART_NOTICE, MASS_LOSS])
@pytest.mark.parametrize("presence", Presence)
def test_the_stored_presence_does_not_depend_on_the_message(presence, message):
    status = NodeStatus(state=MEANINGS[presence].shown_as, message=message, presence=presence)
    assert presence_of(Node(status=status)) is presence


@pytest.mark.parametrize("signal", [Signal.TIMEOUT, Signal.DOUBT])
@pytest.mark.parametrize("start", Presence)
def test_silence_only_takes_away_until_a_node_is_gone(start, signal):
    presence = start
    for _ in Presence:
        if presence is Presence.GONE:
            return
        before, presence = MEANINGS[presence], advance(presence, signal)
        after = MEANINGS[presence]
        assert after.loses_tasks >= before.loses_tasks
        for column in ("takes_orders", "runs_tasks", "has_names", "has_mesh_route", "has_routes"):
            assert getattr(after, column) <= getattr(before, column)
    pytest.fail("the node is never gone")
