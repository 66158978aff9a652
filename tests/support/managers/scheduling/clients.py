"""What the command line sees of a simulated swarm."""

from __future__ import annotations

from google.protobuf.json_format import MessageToDict

from manager.cluster.service_status import count_tasks
from manager.scheduler.report import report_rollout
from swarm.api import codec
from swarm.docker.convert import to_json
from swarmctl.cli.services.rollouts import parse_report
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.services import judge_services


def service_json(world, name="web"):
    counts = count_tasks(world.store.view, name)
    status = {"DesiredTasks": counts.desired, "RunningTasks": counts.running}
    return to_json(codec.encode(world.store.view.services.require(name))) | {
        "ServiceStatus": status
    }


def reported(world, name="web"):
    """Return the scheduler's report, after its trip through protobuf and JSON."""
    view = world.store.view
    report = report_rollout(view, view.services.require(name), world.now())
    received = parse_report(MessageToDict(codec.encode(report)))
    assert repr(received) == repr(report)  # an enumeration equals its number
    return received


def facts_of(world):
    view = world.store.view
    return ClusterFacts(
        nodes={node.id: node for node in view.nodes},
        services={service.id: service for service in view.services},
        tasks=view.tasks.all(),
        rollouts={"web": reported(world)},
        now=world.now(),
    )


def findings(world):
    return {check.fault: check for check in judge_services(facts_of(world))}


def poll(world, step, seconds=120):
    """Call ``step`` five times a second until it returns true. Return whether it has."""
    for _ in range(seconds * 5):
        world.run(0.2)
        if step():
            return True
    return False
