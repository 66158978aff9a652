from __future__ import annotations

import io
import json
import tarfile
from dataclasses import replace

import pytest

from agent.tasks.status import unhealthy_error
from swarm import model
from swarm.client import connect
from swarm.model import TaskState, TaskStatus
from swarm.reports.task_errors import shareable_error
from swarmctl.diagnose import bundle
from swarmctl.diagnose.bundle import redact
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.services import judge_services

OUTPUT = "login with hunter2\nhunter2 is wrong"
STOPPED = TaskStatus(state=TaskState.FAILED, err=unhealthy_error(None, OUTPUT))
STARTING = TaskStatus(state=TaskState.STARTING, err=OUTPUT, container=model.ContainerStatus(pid=7))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("join --token SWMTKN-1-abc-def 192.0.2.1", "join --token [removed] 192.0.2.1"),
        ('"key": "SWMKEY-1-a/b+c="', '"key": "[removed]"'),
        (
            "a -----BEGIN PRIVATE KEY-----\nMIG\n-----END PRIVATE KEY----- b",
            "a [removed] b",
        ),
        ("-----BEGIN EC PRIVATE KEY-----\nMIG", "[removed]"),
        ("mysql password=x user=y", "mysql password=[removed] user=y"),
        ("-----BEGIN CERTIFICATE-----", "-----BEGIN CERTIFICATE-----"),
    ],
)
def test_secrets_are_removed(text: str, expected: str) -> None:
    assert redact(text) == expected


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        (STOPPED, "dockerexec: unhealthy container"),
        (STARTING, "its health check has not passed"),
        (replace(STARTING, state=TaskState.ORPHANED), "its health check has not passed"),
        (replace(STARTING, err=""), ""),
        (replace(STARTING, err="the engine hangs", container=None), "the engine hangs"),
        (replace(STARTING, state=TaskState.FAILED, err="out of memory"), "out of memory"),
        (
            replace(STOPPED, err='exec: "mysql -p\\"x": executable file not found in $PATH'),
            'exec: "mysql [removed]": executable file not found in $PATH',
        ),
        (
            replace(STOPPED, err="crun: executable file `mysql -px` not found in $PATH"),
            "crun: executable file `mysql [removed]` not found in $PATH",
        ),
        (replace(STOPPED, err='exec: "mysql": not found'), 'exec: "mysql": not found'),
        (
            replace(STOPPED, err='exec: "/bin/my -px": stat /bin/my -px: no such file'),
            'exec: "/bin/my [removed]": stat /bin/my [removed]: no such file',
        ),
    ],
)
def test_an_error_loses_only_output_and_arguments(status, expected):
    assert shareable_error(status) == expected


@pytest.mark.parametrize("status", [STOPPED, STARTING])
def test_findings_and_the_log_have_no_output_of_a_health_check(tmp_path, monkeypatch, status):
    quoted = f"update paused; a new task has failed ({' '.join(STOPPED.err.splitlines())})"
    spec = model.ServiceSpec(
        annotations=model.Annotations(name="db"), replicated=model.ReplicatedService(replicas=1)
    )
    update = model.UpdateStatus(state=model.UpdateState.ROLLBACK_PAUSED, message=quoted)
    facts = ClusterFacts(
        services={"s": model.Service(id="s", spec=spec, update_status=update)},
        tasks=[model.Task(service_id="s", slot=1, status=status)],
        now=1,
    )
    (tmp_path / "log").write_text(f"service.update_status detail={quoted}\nsession.opened\n")
    monkeypatch.setattr(bundle, "LOG_COMMAND", f"cat {tmp_path}/log")
    with connect(f"unix://{tmp_path}/none.sock") as client:
        data = bundle.make_bundle(client, judge_services(facts), tmp_path)
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        files = {member.name: archive.extractfile(member).read().decode() for member in archive}
    assert [name for name, text in files.items() if "hunter2" in text] == []
    assert files["swarm/log.txt"].endswith("unhealthy container\nsession.opened\n")
    missing, paused = json.loads(files["swarm/doctor.json"])
    assert missing["Text"].endswith(f"last error: {shareable_error(status)}")
    assert paused["Text"].endswith("unhealthy container")
