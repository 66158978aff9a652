"""Turns the steps of a history into arguments for ``docker service``."""

from __future__ import annotations

from pathlib import Path

from conformance.histories.model import CONSTRAINTS, Action, History, Image, Program, Step, Version
from swarm.settings.policy import STACK_LABEL

NETWORK, INTERNAL_NETWORK = "front", "back"
_SCRIPT = """
echo $VERSION >>/shared/starts
case $PROGRAM in
  starts_slowly) sleep 4 ;;
  listens_late) : >/healthy; sleep 6 ;;
  crashes_late) : >/healthy; sleep 12; httpd; sleep 3; exit 1 ;;
  needs_database) [ -e /shared/database ] || exit 1 ;;
  finishes) sleep 2; echo $VERSION >>/shared/runs; exit ;;
  exits) exit ;;
  crashes) exit 1 ;;
  unhealthy) exec httpd -f ;;
esac
: >/shared/serving/$TASK
: >/healthy
[ $PROGRAM = works ] && exec sleep 9999
exec httpd -f
"""


def image_name(image: Image, service: str = "") -> str:
    """Return an image's name. Nothing listens at its registry's address, so pulls fail at once."""
    return f"localhost/{service if image is Image.LATE else image}"


def arguments(history: History, step: Step, name: str, shared: Path, port: int) -> list[str]:
    """Return the arguments for a step of the service ``name``, whose tasks mount ``shared``.

    The service publishes ``port`` if its settings ask for one.
    """
    update = ["update", "--quiet", "--no-resolve-image", name]
    match step.action:
        case Action.CREATE:
            options = f"--quiet --no-resolve-image --name {name} {_settings(history, port)}"
            options += " --env TASK={{.Task.ID}}"
            options += f" --label {STACK_LABEL}={name}"
            options += f" --replicas {step.replicas}" if step.replicas else ""
            options += _version(history, step.version, suffix="")
            mount = f"--mount=type=bind,src={shared},dst=/shared"
            image = image_name(step.version.image)
            return ["create", *options.split(), mount, image, "sh", "-c", _SCRIPT]
        case Action.RELEASE:
            options = _version(history, step.version, suffix="-add")
            for constraint in CONSTRAINTS:
                verb = "add" if constraint == step.version.constraint else "rm"
                options += f" --constraint-{verb} {constraint}"
            return [*update, *options.split(), "--image", image_name(step.version.image, name)]
        case Action.FORCE:
            return [*update, "--force"]
        case Action.UNCHANGED:
            return update
        case Action.SCALE:
            return [*update, f"--replicas={step.replicas}"]
        case Action.ROLLBACK:
            return ["rollback", "--quiet", name]
    raise ValueError(f"{step.action} is not a command for a service")


def _settings(history: History, port: int) -> str:
    settings = history.settings
    options = (
        f"--mode {settings.mode} --stop-signal KILL --restart-condition {settings.restart}"
        f" --restart-delay {settings.restart_delay}s --restart-max-attempts {settings.max_attempts}"
    )
    if not settings.is_job:
        options += (
            f" --update-order {settings.order} --update-parallelism {settings.parallelism}"
            f" --update-failure-action {settings.failure_action} --update-delay {settings.delay}s"
            f" --update-max-failure-ratio {settings.failure_ratio}"
            f" --update-monitor {settings.monitor}s --rollback-order {settings.order}"
        )
    if settings.overlay:
        # A task on an internal network has one interface fewer, so it is cheaper to start.
        options += f" --network {NETWORK if settings.port else INTERNAL_NETWORK}"
    if settings.port:
        options += f" --publish mode={settings.port},published={port},target=80"
    if settings.port != "ingress":
        options += " --endpoint-mode dnsrr"  # Docker's virtual addresses need IPVS
    return options


def _version(history: History, version: Version, suffix: str) -> str:
    options = (
        f" --env{suffix} PROGRAM={version.program} --env{suffix} VERSION={version.number}"
        f" --container-label{suffix} version={version.number}"
    )
    check = " --health-cmd :</healthy --health-retries 1 --health-start-interval 2s"
    if version.program is Program.UNHEALTHY:
        return f"{options}{check} --health-start-period 1s --health-interval 2s"
    if history.settings.health_check:
        # Each check costs CPU time, so a healthy task is not checked again.
        return f"{options}{check} --health-start-period 1h --health-interval 1h"
    return f"{options} --no-healthcheck"
