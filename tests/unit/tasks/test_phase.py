"""The table of a task's phases."""

import pytest

from agent.tasks.phase import BEFORE_CONNECTION, BLOCKED_BY_STALL, WINDING_DOWN, TaskPhase
from swarm.errors import InvariantError


def can_follow(phase, successor):
    try:
        return phase.to(successor) is successor
    except InvariantError:
        return False


def reachable(start):
    found = {start}
    for _ in TaskPhase:
        found |= {later for phase in found for later in TaskPhase if can_follow(phase, later)}
    return found


def test_every_phase_is_reached_and_leads_to_the_end():
    assert reachable(TaskPhase.FINDING) == set(TaskPhase)
    assert all(TaskPhase.ENDED in reachable(phase) for phase in TaskPhase)


@pytest.mark.parametrize(
    "phase",
    [phase for phase in TaskPhase if phase not in {TaskPhase.STRAY, TaskPhase.AWAITING_ENGINE}],
)
def test_an_error_or_a_loss_can_end_any_phase(phase):
    assert can_follow(phase, TaskPhase.STOPPING)
    assert can_follow(phase, TaskPhase.STRAY)


def test_a_task_that_winds_down_never_serves_again():
    assert all(reachable(phase) <= WINDING_DOWN for phase in WINDING_DOWN)


def test_the_start_is_guarded_for_as_long_as_a_stall_can_block_it():
    assert {
        phase for phase in TaskPhase if reachable(phase) & BLOCKED_BY_STALL
    } == BEFORE_CONNECTION
