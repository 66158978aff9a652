"""The data of a sticky slot has one writer."""

import pytest
from support.managers.scheduling.queries import deploy, reasons, running
from support.managers.scheduling.services import labelled

from manager.cluster.services import roll_back_service
from swarm.contract import STICKY_LABEL
from swarm.reports.writers import two_writers

STICKY = {STICKY_LABEL: "true"}


@pytest.mark.parametrize(("volume", "at_once"), [("data", 1), ("", 2)])
def test_a_slot_with_a_volume_stops_first_in_updates_and_rollbacks(world, volume, at_once):
    def most_at_once():
        most = 0
        for _ in range(200):
            world.run(0.05)
            most = max(most, sum(it.runs for it in world.agents.containers.values()))
        return most

    old, new = (labelled(world.spec("web", start_first=True, volume=volume), STICKY) for _ in "12")
    deploy(world, old)
    world.update("web", lambda _: new)
    assert (most_at_once(), running(world)[0].spec) == (at_once, new.task)
    world.write(lambda tx: roll_back_service(tx, tx.services.require("web")))
    assert (most_at_once(), running(world)[0].spec) == (at_once, old.task)


@pytest.mark.parametrize(
    ("settings", "labels", "fix"),
    [
        ({"start_first": True}, {}, "--update-order stop-first --rollback-order stop-first web"),
        ({"start_first": True, "mode": "global"}, {}, "--update-order"),
        ({"start_first": True}, STICKY, None),
        ({"start_first": True}, {STICKY_LABEL: "false"}, None),
        ({"start_first": True, "volume": "{{.Task.ID}}"}, {}, None),
        ({}, {}, None),
        ({"replicas": 2}, STICKY, "--replicas-max-per-node 1 web"),
        ({"replicas": 2, "volume": "data-{{.Task.Slot}}"}, STICKY, None),
    ],
)
def test_which_services_could_have_two_writers(world, settings, labels, fix):
    risks = two_writers(labelled(world.spec("web", **{"volume": "data"} | settings), labels))
    assert fix in risks[0].fix if fix else not risks


def test_a_redeployed_slot_waits_for_its_predecessor_on_a_node_that_returns(world):
    deploy(world, labelled(world.spec("web", replicas=2, volume="data"), STICKY))
    world.cut_off("n1")
    world.run(6)
    world.redeploy("web")
    world.run(5)
    world.reconnect("n1")
    world.run(0.1)
    assert "of the removed service web to stop on n1" in reasons(world, "web-0")[0]
    world.run(5)
    assert len(running(world, "web-0")) == 2
