"""When the doctor suggests that starting tasks be reachable."""

from dataclasses import replace

import pytest

from swarm import model
from swarm.features import FEATURES_LABEL, SUPPORTED
from swarm.model import TaskState, TaskStatus
from swarm.settings.addressing import FALLBACK
from swarm.settings.policy import STACK_LABEL
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.discovery import SLOW_START, advise_fallback
from swarmctl.diagnose.health.services import judge_services

NOW = 2 * SLOW_START
UNHEALTHY = TaskStatus(state=TaskState.FAILED, err="dockerexec: unhealthy container")
FAILING = TaskStatus(
    state=TaskState.STARTING, timestamp=NOW, err="refused", container=model.ContainerStatus(pid=7)
)


@pytest.mark.parametrize(
    ("status", "replicas", "labels", "is_suggested"),
    [
        (UNHEALTHY, 3, {}, True),
        (TaskStatus(state=TaskState.STARTING, timestamp=1), 3, {}, True),
        (TaskStatus(state=TaskState.STARTING, timestamp=NOW), 3, {}, False),
        (TaskStatus(state=TaskState.REJECTED, err="no such image"), 3, {}, False),
        (UNHEALTHY, 1, {}, True),
        (FAILING, 1, {}, True),
        (replace(FAILING, container=None), 1, {}, False),
        (replace(FAILING, healthy_at=1), 1, {}, False),
        (UNHEALTHY, 3, {"overswarm.discovery": "early"}, True),
        (UNHEALTHY, 3, {FALLBACK: "true"}, False),
    ],
)
def test_replicas_that_may_wait_for_each_other(status, replicas, labels, is_suggested):
    spec = model.ServiceSpec(
        annotations=model.Annotations(name="db", labels=labels),
        task=model.TaskSpec(networks=(model.NetworkAttachmentConfig(target="back"),)),
        replicated=model.ReplicatedService(replicas=replicas),
    )
    facts = ClusterFacts(
        services={"s": model.Service(id="s", spec=spec)},
        tasks=[model.Task(service_id="s", slot=1, status=status)],
        now=NOW,
    )
    fixes = [check.fix for check in judge_services(facts)]
    assert any(f"--label-add {FALLBACK}=true db" in fix for fix in fixes) is is_suggested


def test_the_advice_fits_the_stack_and_names_the_nodes_that_ignore_the_label():
    def node(name, features):
        engine = model.EngineDescription(labels={FEATURES_LABEL: features})
        return model.Node(description=model.NodeDescription(hostname=name, engine=engine))

    nodes = [node("m1", SUPPORTED), node("w1", "compose")]
    advice = advise_fallback("db", {STACK_LABEL: "shop"}, nodes)
    assert advice.startswith("first migrate w1; then add")
    assert "deploy.labels" in advice
