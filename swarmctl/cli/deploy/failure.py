"""Describes a task that has failed a deployment, with its last log lines."""

from __future__ import annotations

from typing import Final

from swarm.docker.convert import Json
from swarm.errors import SwarmError
from swarmctl.cli.api import Api, path
from swarmctl.cli.services.logs import log_lines
from swarmctl.deploy.model import ClusterState

LOG_LINES: Final = 20


def describe_task(api: Api, cluster: ClusterState, task: Json) -> list[str]:
    """Return lines with a task's state, its error and the end of its log."""
    status = task["Status"]
    subject = f"Task {task['ID'][:12]}"
    if "NodeID" in task:
        subject += f" on {cluster.hostname(task['NodeID'])}"
    if status["State"] == "complete":
        reason = "it exited with status 0; if it is meant to, set deploy.mode to replicated-job"
    elif status["State"] == "starting":
        reason = "it has not passed its health check"
    else:
        reason = status.get("Err") or status.get("Message", "")
    lines = [f"{subject} ({status['State']}): {reason}"]
    if status["State"] in {"starting", "running", "complete", "failed"}:
        lines += _log(api, task)
    return lines


def _log(api: Api, task: Json) -> list[str]:
    target = path("tasks", task["ID"], "logs", stdout=1, stderr=1, tail=LOG_LINES)
    tty = task["Spec"]["ContainerSpec"].get("TTY", False)
    try:
        with api.stream(target) as response:
            data = b"".join(text for _, text in log_lines(response, tty=tty))
    except (SwarmError, OSError) as error:
        return [f"Its log is not available: {error}"]
    if not data:
        return ["Its log is empty."]
    lines = data.decode(errors="replace").splitlines()
    return ["Its last log lines:", *(f"  {line}" for line in lines)]
