"""When the doctor suggests early discovery."""

import pytest

from swarm import model
from swarm.model import TaskState, TaskStatus
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.services import SLOW_START, judge_services

NOW = 2 * SLOW_START
UNHEALTHY = TaskStatus(state=TaskState.FAILED, err="dockerexec: unhealthy container")


@pytest.mark.parametrize(
    ("status", "replicas", "labels", "is_suggested"),
    [
        (UNHEALTHY, 3, {}, True),
        (TaskStatus(state=TaskState.STARTING, timestamp=1), 3, {}, True),
        (TaskStatus(state=TaskState.STARTING, timestamp=NOW), 3, {}, False),
        (TaskStatus(state=TaskState.REJECTED, err="no such image"), 3, {}, False),
        (UNHEALTHY, 1, {}, False),
        (UNHEALTHY, 3, {"overswarm.discovery": "early"}, False),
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
    assert any("--discovery early db" in fix for fix in fixes) is is_suggested
