"""What a later deployment restarts, and what its plan reveals."""

import copy
import dataclasses

import pytest

from swarm.api.docker.swarmkit import types_pb2
from swarm.reports.rollout import RolloutPhase
from swarmctl.deploy.model import FileName
from swarmctl.deploy.plan import describe, plan
from swarmctl.deploy.translate import translate

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def original(resolve, directory):
    (directory / "key").write_text("hush-1")
    return resolve("""
        services:
          db: {image: db}
          migrate: {image: web, depends_on: [db]}
          web:
            image: web
            environment: {PASSWORD: hush-2}
            secrets: [key]
            depends_on: {migrate: {condition: service_completed_successfully}}
          pool:
            image: pool
            depends_on: {db: {condition: service_started, restart: true}}
        secrets:
          key: {file: key}
    """)


@pytest.fixture
def project(original):
    return copy.deepcopy(original)


@pytest.fixture
def running(original, cluster, deployed):
    return deployed(translate(original, cluster))


def actions(project, cluster):
    steps = plan(translate(project, cluster), cluster)
    return [f"{step.action} {step.service.key}" for step in steps if step.action != "keep"]


def test_a_first_deployment_follows_the_dependencies(project, cluster):
    assert actions(project, cluster) == ["create db", "run migrate", "create pool", "create web"]


@pytest.mark.parametrize(
    ("key", "change", "expected"),
    [
        ("web", {}, []),
        ("web", {"scale": 3}, ["update web"]),
        ("web", {"deploy": {"labels": {"team": "a"}}}, ["update web"]),
        ("web", {"image": "web:2"}, ["run migrate", "restart web"]),
        ("migrate", {"image": "web:2"}, ["run migrate"]),
        ("db", {"image": "db:2"}, ["restart db", "run migrate", "restart pool"]),
        ("pool", {"privileged": True}, ["restart pool"]),
        ("pool", {"deploy": {"placement": {"constraints": ["node.id!=m2"]}}}, ["update pool"]),
        ("pool", {"deploy": {"placement": {"constraints": ["node.id!=m1"]}}}, ["restart pool"]),
    ],
)
def test_a_change_affects_only_what_it_must(project, running, key, change, expected):
    project.services[key].update(change)
    assert actions(project, running) == expected


def test_a_failed_deployment_is_taken_up_again(project, running):
    job = running.rollouts["shop_migrate"]
    running.rollouts["shop_migrate"] = dataclasses.replace(job, phase=RolloutPhase.FAILED)
    running.services["shop_pool"].update_status.state = types_pb2.UPDATE_STATE_PAUSED
    assert actions(project, running) == ["run migrate", "restart pool"]


def test_a_plan_names_changes_without_their_values(project, running):
    project.contents[FileName("secret", "key")] = b"hush-3"
    project.services["web"].update(environment={"PASSWORD": "hush-4"}, command=["-phush-5"])
    stack = translate(project, running)
    text = "\n".join(describe(stack, running, plan(stack, running)))
    assert "changes command, secrets, variable PASSWORD" in text
    assert "hush" not in text


def stopped(cluster):
    """Return the cluster after all services were stopped, and their job had finished."""
    cluster = copy.deepcopy(cluster)
    for name, service in cluster.services.items():
        service.stopped = True
        report = cluster.rollouts[name]
        ready = int(service.spec.HasField("replicated_job"))
        cluster.rollouts[name] = dataclasses.replace(
            report, phase=RolloutPhase.STOPPED, wanted=1, ready=ready
        )
    for task in cluster.tasks:
        task.status.state = types_pb2.TASK_STATE_SHUTDOWN
        task.status.container.container_id = "ended"
        task.slot_state.stopped = True
    return cluster


def test_a_stopped_project_is_only_started(project, running, deployed):
    project.services["web"]["scale"] = 2  # Its spec then depends on whether it runs.
    cluster = stopped(deployed(translate(project, running)))
    assert actions(project, cluster) == ["start db", "start migrate", "start pool", "start web"]
    project.services["web"]["environment"]["NEW"] = "1"
    assert actions(project, cluster) == ["start db", "run migrate", "start pool", "restart web"]
