"""Deprecated names work, and warn."""

from __future__ import annotations

import importlib

import pytest

import swarm.scheduler
from swarm.errors import PermissionDeniedError
from swarm.model import TaskSpec, TaskState
from swarm.scheduler import Refusal, RefusalReason, SchedulerClient, TaskPlacement
from swarmctl.compat import NAMES, wire
from swarmctl.compat.wrappers import Placement


@pytest.mark.parametrize("module", NAMES)
def test_every_old_name_warns_in_the_callers_file(module):
    for name in NAMES[module]:
        with pytest.warns(DeprecationWarning, match=f"{module}.{name} is deprecated") as seen:
            getattr(importlib.import_module(module), name)
        assert seen[0].filename == __file__


def test_other_names_are_still_errors():
    with pytest.raises(AttributeError, match="no attribute 'Nothing'"):
        _ = swarm.scheduler.Nothing


def test_old_arguments():
    with pytest.warns(DeprecationWarning, match="the argument (patience|open_) is deprecated"):
        client = SchedulerClient(["m1:2377"], open_=print, patience=3)
    assert (client._open_channel, client._call_timeout) == (print, 3)


def test_the_old_codec():
    message = wire.placement_to(Placement(node_id="n", service_id="s", slot=2))
    assert wire.placement_from_untrusted(message) == TaskPlacement(
        node_id="n", service_id="s", slot=2
    )
    message.ClearField("desired_state")
    assert wire.placement_from_untrusted(message).desired_state is TaskState.RUNNING
    refusal = Refusal(reason=RefusalReason.PORT_TAKEN, message="taken", port=80)
    assert wire.refusal_from(wire.refusal_to(refusal)) == refusal


def test_a_placement_cannot_bring_its_own_spec():
    with pytest.raises(PermissionDeniedError, match="create a service"):
        Placement(node_id="n", spec=TaskSpec())
