"""Translates how many tasks a service has, and how they are restarted and updated."""

from __future__ import annotations

from typing import Final

from swarm.docker.convert import Json
from swarm.errors import InvalidArgumentError
from swarmctl.deploy.model import Project, Report
from swarmctl.deploy.values import duration, present

JOB_RETRIES: Final = 3
"""Retries of a job whose restart policy has no limit, so that a deployment can report failure."""

_CONDITIONS: Final = {"no": "none", "always": "any", "unless-stopped": "any"}


def must_complete(project: Project, key: str) -> bool:
    """Return whether another service waits for this one to complete successfully."""
    for service in project.services.values():
        dependency = service.get("depends_on", {}).get(key, {})
        if dependency.get("condition") == "service_completed_successfully":
            return True
    return False


def replicas_of(service: Json) -> int:
    return int(service.get("deploy", {}).get("replicas", service.get("scale", 1)))


def service_mode(project: Project, key: str) -> Json:
    service = project.services[key]
    mode = service.get("deploy", {}).get("mode", "replicated")
    if mode in {"replicated", "global"} and must_complete(project, key):
        mode += "-job"
    replicas = replicas_of(service)
    modes: dict[str, Json] = {
        "replicated": {"Replicated": {"Replicas": replicas}},
        "replicated-job": {
            "ReplicatedJob": {"MaxConcurrent": replicas, "TotalCompletions": replicas}
        },
        "global": {"Global": {}},
        "global-job": {"GlobalJob": {}},
    }
    if mode not in modes:
        raise InvalidArgumentError(f"deploy.mode must be one of {', '.join(modes)}, not {mode!r}")
    return modes[mode]


def restart_policy(service: Json, report: Report, *, is_job: bool) -> Json:
    """Return the ``RestartPolicy``. By default, a service always restarts and a job never does."""
    policy = service.get("deploy", {}).get("restart_policy")
    if policy is None:
        policy = _from_restart(service.get("restart", "no" if is_job else "always"))
    condition = policy.get("condition", "any")
    condition = _CONDITIONS.get(condition, condition)
    if condition not in {"none", "any", "on-failure"}:
        raise InvalidArgumentError(f"the restart policy {condition!r} is unknown")
    attempts = policy.get("max_attempts")
    if is_job and condition != "none":
        condition = "on-failure"
        attempts = attempts or JOB_RETRIES
    elif not is_job and condition == "none":
        report.warn("its restart policy also keeps it from being replaced when its node fails")
    return present(
        Condition=condition,
        MaxAttempts=attempts,
        Delay=duration(policy.get("delay")),
        Window=duration(policy.get("window")),
    )


def update_config(settings: Json | None) -> Json | None:
    """Translate ``update_config`` or ``rollback_config``."""
    if settings is None:
        return None
    return present(
        Parallelism=settings.get("parallelism", 1),
        Delay=duration(settings.get("delay")),
        FailureAction=settings.get("failure_action"),
        Monitor=duration(settings.get("monitor")),
        MaxFailureRatio=settings.get("max_failure_ratio"),
        Order=settings.get("order"),
    )


def _from_restart(restart: str) -> Json:
    condition, _, attempts = restart.partition(":")
    if not attempts:
        return {"condition": condition}
    if not attempts.isdecimal():
        raise InvalidArgumentError(f"restart: {attempts!r} is not a number of attempts")
    return {"condition": condition, "max_attempts": int(attempts)}
