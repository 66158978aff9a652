"""Services without ``restart``, and health checks."""

from dataclasses import replace

import pytest

from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.features import FEATURES_LABEL, SUPPORTED
from swarm.model import EngineDescription
from swarm.reports.rollout import SlotPhase, SlotReport
from swarm.settings.addressing import DISCOVERY, FALLBACK
from swarm.settings.compose import CONTAINER_NAME, HEALTH, MAY_FINISH
from swarmctl.deploy.changes import changed_settings, replaces_tasks
from swarmctl.deploy.model import Project
from swarmctl.deploy.plan import describe, plan
from swarmctl.deploy.translate import complete, translate

SERVICES = {
    "migrate": {},
    "web": {
        "entrypoint": [],
        "command": ["serve"],
        "depends_on": {"migrate": {"condition": "service_completed_successfully"}},
    },
}


def deploy(cluster, with_checks=(), **changes):
    services = {key: {"image": "app", **settings} for key, settings in SERVICES.items()}
    services["web"] |= changes
    project = Project({"name": "shop", "services": services}, "/project")
    stack = translate(project, cluster)
    complete(project, stack, cluster, with_checks)
    lines = describe(stack, cluster, plan(stack, cluster))
    return stack, stack.services["shop_web"].spec, " ".join(" ".join(lines).split())


def test_a_service_without_restart_may_finish(cluster):
    _, spec, text = deploy(cluster)
    assert spec.task.restart.condition == specs_pb2.RESTART_CONDITION_ON_FAILURE
    assert "restarted after a failure, but not after exit 0" in text
    assert "has no restart" not in deploy(cluster, restart="always")[2]


def test_new_labels_and_an_equivalent_command_restart_nothing(cluster, deployed):
    state = deployed(deploy(cluster)[0])
    for service in state.services.values():
        for label in (HEALTH, CONTAINER_NAME):
            del service.spec.annotations.labels[label]
    container = state.services["shop_web"].spec.task.container
    container.command[:] = ["serve"]
    container.ClearField("args")
    assert deploy(state)[2].startswith("keep job shop_migrate update service shop_web")


def test_removing_restart_from_the_file_takes_effect(cluster, deployed):
    _, spec, text = deploy(deployed(deploy(cluster, restart="always")[0]))
    assert "restart service shop_web changes restart_policy" in text
    assert spec.task.restart.condition == specs_pb2.RESTART_CONDITION_ON_FAILURE


@pytest.mark.parametrize(
    ("settings", "when_new", "when_running"),
    [
        ({}, True, True),
        ({"restart": "no"}, True, True),
        ({"restart": "always"}, False, False),
        ({"ports": [{"target": 80, "published": "80"}]}, False, False),
        ({"scale": 2}, True, False),
        ({"deploy": {"mode": "global"}}, True, False),
        ({"deploy": {"update_config": {"failure_action": "rollback"}}}, True, False),
    ],
)
def test_an_exit_still_stops_the_update_of_a_server(
    cluster, deployed, settings, when_new, when_running
):
    stack, spec, _ = deploy(cluster, **settings)
    assert (MAY_FINISH in spec.annotations.labels) is when_new
    _, spec, text = deploy(deployed(stack), **settings)
    assert (MAY_FINISH in spec.annotations.labels) is when_running
    assert "keep service shop_web" in text


@pytest.mark.parametrize("phase", [SlotPhase.COMPLETED, SlotPhase.GIVEN_UP])
@pytest.mark.parametrize("state", [types_pb2.UPDATE_STATE_COMPLETED, types_pb2.UPDATE_STATE_PAUSED])
@pytest.mark.parametrize("changes", [{}, {"image": "app:2"}, {"scale": 2}])
def test_a_service_that_has_ended_always_gets_new_tasks(cluster, deployed, phase, state, changes):
    ended = replace(deployed(deploy(cluster)[0]), tasks=[])
    ended.services["shop_web"].update_status.state = state
    report = ended.rollouts["shop_web"]
    ended.rollouts["shop_web"] = replace(report, slots=(SlotReport(phase=phase),))
    _, step = plan(deploy(ended, **changes)[0], ended)
    assert step.starts_tasks
    assert step.force
    assert "paused" not in step.reason


@pytest.mark.parametrize(
    ("settings", "mode"),
    [
        ({}, "patient"),
        ({"update_config": {"failure_action": "rollback"}}, "strict"),
        ({"labels": {HEALTH: "strict"}}, "strict"),
    ],
)
def test_a_slow_start_fails_only_if_the_file_asks_for_it(cluster, settings, mode):
    _, spec, text = deploy(cluster, healthcheck={"test": ["CMD", "check"]}, deploy=settings)
    assert spec.annotations.labels[HEALTH] == mode
    assert ("even at the start" in text) is (mode == "strict")


def test_the_plan_mentions_the_check_of_an_image(cluster):
    assert "health check" in deploy(cluster, {"web"})[2]
    assert "health check" not in deploy(cluster)[2]
    assert "health check" not in deploy(cluster, {"web"}, healthcheck={"disable": True})[2]


def fallback_of(cluster, labels=()):
    stack, spec, _ = deploy(cluster, deploy={"labels": dict(labels)})
    assert FALLBACK not in stack.services["shop_migrate"].spec.annotations.labels
    return stack, spec.annotations.labels.get(FALLBACK)


@pytest.mark.parametrize(
    ("labels", "value"),
    [
        ({}, "true"),
        ({DISCOVERY: "early"}, "true"),
        ({DISCOVERY: "healthy"}, "false"),
        ({FALLBACK: "no"}, "no"),
    ],
)
def test_services_have_the_fallback_unless_their_file_says_otherwise(
    cluster, deployed, labels, value
):
    stack, actual = fallback_of(cluster, labels)
    assert actual == value
    assert "keep service shop_web" in deploy(deployed(stack), deploy={"labels": labels})[2]
    assert fallback_of(deployed(stack))[1] == "true"


def test_a_deployed_service_gets_the_fallback_without_a_restart(cluster, deployed):
    state = deployed(deploy(cluster)[0])
    del state.services["shop_web"].spec.annotations.labels[FALLBACK]
    _, spec, _ = deploy(state)
    assert spec.annotations.labels[FALLBACK] == "true"
    (change,) = changed_settings(spec, state.services["shop_web"].spec, state)
    assert not replaces_tasks(change, spec, state)


def test_the_plan_says_where_starting_tasks_can_be_reached(cluster):
    for node in cluster.nodes.values():
        engine = EngineDescription(labels={FEATURES_LABEL: SUPPORTED})
        description = replace(node.description, engine=engine)
        cluster.nodes[node.id] = replace(node, description=description)
    text = deploy(cluster, ["web"])[2]
    assert "reach the starting ones" in text
    assert "not on or from" not in text
    older = replace(description, engine=EngineDescription())
    cluster.nodes[node.id] = replace(node, description=older)
    assert f"but not on or from {older.hostname} (" in deploy(cluster, ["web"])[2]
    assert "starting ones" not in deploy(cluster, ["web"], deploy={"labels": {FALLBACK: "no"}})[2]
