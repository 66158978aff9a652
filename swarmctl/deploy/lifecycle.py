"""Translates how many tasks a service has, and how they are restarted and updated."""

from __future__ import annotations

from typing import Final

from swarm.api.docker.swarmkit.specs_pb2 import RestartPolicy, ServiceSpec, UpdateConfig
from swarm.docker.convert import Json
from swarm.docker.jobs import take_literally
from swarm.errors import InvalidArgumentError
from swarmctl.deploy.model import Project
from swarmctl.deploy.values import choice, duration, nonzero_duration

JOB_RETRIES: Final = 3
"""Retries of a job whose restart policy has no limit, so that a deployment can report failure."""

_MODES: Final = ("replicated", "replicated-job", "global", "global-job")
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


def set_mode(spec: ServiceSpec, project: Project, key: str) -> None:
    """Give a spec its mode, and its number of replicas."""
    service = project.services[key]
    mode = service.get("deploy", {}).get("mode", "replicated")
    if mode in {"replicated", "global"} and must_complete(project, key):
        mode += "-job"
    if mode not in _MODES:
        raise InvalidArgumentError(f"deploy.mode must be one of {', '.join(_MODES)}, not {mode!r}")
    getattr(spec, mode.replace("-", "_")).SetInParent()
    replicas = replicas_of(service)
    if mode == "replicated":
        spec.replicated.replicas = replicas
    elif mode == "replicated-job":
        spec.replicated_job.max_concurrent = spec.replicated_job.total_completions = replicas
        take_literally(spec)


def has_restart_policy(service: Json) -> bool:
    return "restart" in service or service.get("deploy", {}).get("restart_policy") is not None


def restart_policy(service: Json, *, is_job: bool) -> RestartPolicy:
    """Return the restart policy. By default, only a service is restarted after a failure."""
    policy = service.get("deploy", {}).get("restart_policy")
    if policy is None:
        policy = _from_restart(service.get("restart", "no" if is_job else "on-failure"))
    condition = policy.get("condition", "any")
    condition = _CONDITIONS.get(condition, condition)
    if condition not in {"none", "any", "on-failure"}:
        raise InvalidArgumentError(f"the restart policy {condition!r} is unknown")
    attempts = policy.get("max_attempts")
    if is_job and condition != "none":
        condition = "on-failure"
        attempts = attempts or JOB_RETRIES
    return RestartPolicy(
        condition=choice(RestartPolicy, "condition", condition, "the restart policy"),
        max_attempts=attempts,
        delay=duration(policy.get("delay")),
        window=duration(policy.get("window")),
    )


def has_failure_action(service: Json) -> bool:
    return bool((service.get("deploy", {}).get("update_config") or {}).get("failure_action"))


def update_config(settings: Json | None) -> UpdateConfig | None:
    """Translate ``update_config`` or ``rollback_config``."""
    if settings is None:
        return None
    action = settings.get("failure_action")
    return UpdateConfig(
        parallelism=settings.get("parallelism", 1),
        delay=nonzero_duration(settings.get("delay")),
        failure_action=choice(UpdateConfig, "failure_action", action, "failure_action"),
        monitor=nonzero_duration(settings.get("monitor")),
        max_failure_ratio=settings.get("max_failure_ratio", 0),
        order=choice(UpdateConfig, "order", settings.get("order"), "order"),
    )


def _from_restart(restart: str) -> Json:
    condition, _, attempts = restart.partition(":")
    if not attempts:
        return {"condition": condition}
    if not attempts.isdecimal():
        raise InvalidArgumentError(f"restart: {attempts!r} is not a number of attempts")
    return {"condition": condition, "max_attempts": int(attempts)}
