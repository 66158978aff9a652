"""Builds and changes the specs of services according to the flags of ``swarm service create`` and ``update``."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

import click
from google.protobuf import any_pb2

from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.overswarm.v1 import scheduler_pb2
from swarm.client import Client
from swarm.contract import PROCESS_KIND
from swarm.errors import InvalidArgumentError
from swarm.model import (
    Annotations,
    EndpointResolutionMode,
    EndpointSpec,
    GenericRuntimeSpec,
    NetworkAttachmentConfig,
    ReplicatedJob,
    ReplicatedService,
    ServiceSpec,
    TaskSpec,
)
from swarm.scheduler.constraints import is_key
from swarm.scheduler.constraints import parse as parse_constraint
from swarmctl.cli.container_flags import container, log_driver, resources
from swarmctl.cli.lookup import find_network
from swarmctl.cli.mounts import mount
from swarmctl.cli.ports import matches_target, service_ports

_RESTART_CONDITIONS: Final = {
    "none": specs_pb2.RESTART_CONDITION_NONE,
    "on-failure": specs_pb2.RESTART_CONDITION_ON_FAILURE,
    "any": specs_pb2.RESTART_CONDITION_ANY,
}
_UPDATE_ORDERS: Final = {
    "stop-first": specs_pb2.UPDATE_ORDER_STOP_FIRST,
    "start-first": specs_pb2.UPDATE_ORDER_START_FIRST,
}
_FAILURE_ACTIONS: Final = {
    "pause": specs_pb2.UPDATE_FAILURE_ACTION_PAUSE,
    "continue": specs_pb2.UPDATE_FAILURE_ACTION_CONTINUE,
    "rollback": specs_pb2.UPDATE_FAILURE_ACTION_ROLLBACK,
}


def new_spec(client: Client, command: tuple[str, ...], flags: dict[str, Any]) -> ServiceSpec:
    """Build the spec that the flags of ``create`` describe.

    Raises:
        click.BadParameter: a flag has an invalid value.
        NotFoundError: a network does not exist.
    """
    if flags["image"]:
        spec = container(flags["image"], command, flags)
        spec.env.extend(_env(flags["env"]))
        spec.hostname = flags["hostname"]
        task = TaskSpec(container=spec.SerializeToString(deterministic=True))
    else:
        process = scheduler_pb2.Process(
            argv=command,
            cwd=flags["workdir"],
            env=_env(flags["env"]),
            hostname=flags["hostname"],
            user=flags["user"],
            read_only=flags["read_only"],
            mounts=map(mount, flags["mount"]),
            pids_limit=flags["limit_pids"] or 0,
        )
        task = TaskSpec(generic=GenericRuntimeSpec(kind=PROCESS_KIND, payload=_packed(process)))
    name = flags["name"] or (command[0] if command else flags["image"]).rpartition("/")[2]
    mode = flags["mode"]
    replicas = 1 if flags["replicas"] is None else flags["replicas"]
    job = ReplicatedJob(
        total_completions=replicas, max_concurrent=flags["max_concurrent"] or replicas
    )
    return ServiceSpec(
        annotations=Annotations(name=name.partition(":")[0], labels=dict(flags["label"])),
        task=replace(
            task,
            networks=tuple(_attachment(client, text) for text in flags["network"]),
            resources=resources(flags),
            log_driver=log_driver(flags),
            restart=_restart_policy(flags),
            placement=_placement(flags),
        ),
        replicated=ReplicatedService(replicas=replicas) if mode == "replicated" else None,
        global_=b"" if mode == "global" else None,
        replicated_job=job if mode == "replicated-job" else None,
        global_job=b"" if mode == "global-job" else None,
        update=_update_config(None, flags),
        endpoint=EndpointSpec(
            mode=EndpointResolutionMode[flags["endpoint_mode"].upper()],
            ports=service_ports(flags["publish"]),
        ),
    )


def updated_spec(client: Client, spec: ServiceSpec, flags: dict[str, Any]) -> ServiceSpec:
    """Apply the flags of ``update`` to a spec. Raises as :func:`new_spec`."""
    labels = {
        key: value for key, value in spec.annotations.labels.items() if key not in flags["label_rm"]
    }
    labels |= dict(flags["label_add"])
    endpoint, mode = spec.endpoint or EndpointSpec(), flags["endpoint_mode"]
    ports = tuple(
        port
        for port in endpoint.ports
        if not any(matches_target(port, text) for text in flags["publish_rm"])
    )
    return replace(
        spec,
        annotations=replace(spec.annotations, labels=labels),
        task=_updated_task(client, spec, flags),
        networks=(),
        replicated=(
            spec.replicated if flags["replicas"] is None else scaled(spec, flags["replicas"])
        ),
        update=_update_config(spec.update, flags),
        endpoint=replace(
            endpoint,
            mode=endpoint.mode if mode is None else EndpointResolutionMode[mode.upper()],
            ports=(*ports, *service_ports(flags["publish_add"])),
        ),
    )


def scaled(spec: ServiceSpec, replicas: int) -> ReplicatedService:
    """Return the mode of a replicated service with another number of tasks.

    Raises:
        InvalidArgumentError: the service is not replicated.
    """
    if spec.replicated is None:
        raise InvalidArgumentError("scale can only be used with replicated mode")
    return ReplicatedService(replicas=replicas)


def _updated_task(client: Client, spec: ServiceSpec, flags: dict[str, Any]) -> TaskSpec:
    removed = {
        *flags["network_rm"],
        *(find_network(client, each).id for each in flags["network_rm"]),
    }
    kept = [each for each in spec.task.networks or spec.networks if each.target not in removed]
    task = replace(
        spec.task,
        networks=(*kept, *(_attachment(client, text) for text in flags["network_add"])),
        force_update=spec.task.force_update + bool(flags["force"]),
    )
    args = None if flags["args"] is None else shlex.split(flags["args"])
    if task.container is not None:
        container = specs_pb2.ContainerSpec.FromString(task.container)
        container.image = flags["image"] or container.image
        container.args[:] = container.args if args is None else args
        container.env[:] = _updated_env(container.env, flags)
        return replace(task, container=container.SerializeToString(deterministic=True))
    process = process_of(task)
    if process is None or task.generic is None:
        return task
    if flags["image"]:
        raise InvalidArgumentError("this service runs a command, not an image")
    process.argv[:] = process.argv if args is None else args
    process.env[:] = _updated_env(process.env, flags)
    return replace(task, generic=replace(task.generic, payload=_packed(process)))


def process_of(spec: TaskSpec) -> scheduler_pb2.Process | None:
    """Return the process that a task runs; None for other kinds of tasks."""
    if spec.generic is None or spec.generic.kind != PROCESS_KIND or spec.generic.payload is None:
        return None
    payload, process = any_pb2.Any.FromString(spec.generic.payload), scheduler_pb2.Process()
    return process if payload.Unpack(process) else None


def _packed(process: scheduler_pb2.Process) -> bytes:
    payload = any_pb2.Any()
    payload.Pack(process)
    return payload.SerializeToString(deterministic=True)


def _env(texts: Sequence[str]) -> list[str]:
    for text in texts:
        if text.find("=") < 1:
            raise click.BadParameter(f"{text!r} is not KEY=VALUE", param_hint="--env")
    return list(texts)


def _updated_env(env: Sequence[str], flags: dict[str, Any]) -> list[str]:
    added = _env(flags["env_add"])
    removed = {*flags["env_rm"], *(text.partition("=")[0] for text in added)}
    return [*(text for text in env if text.partition("=")[0] not in removed), *added]


def _attachment(client: Client, text: str) -> NetworkAttachmentConfig:
    """Parse ``NAME`` or ``name=NAME,alias=ALIAS,driver-opt=KEY=VALUE``."""
    if "=" not in text:
        return NetworkAttachmentConfig(target=find_network(client, text).id)
    name, aliases, options = "", [], {}
    for part in text.split(","):
        key, _, value = part.partition("=")
        match key:
            case "name":
                name = value
            case "alias":
                aliases.append(value)
            case "driver-opt":
                option, _, content = value.partition("=")
                options[option] = content
            case _:
                raise click.BadParameter(
                    f"{part!r} is not name=, alias= or driver-opt=", param_hint="--network"
                )
    if not name:
        raise click.BadParameter(f"{text!r} has no name=", param_hint="--network")
    return NetworkAttachmentConfig(
        target=find_network(client, name).id, aliases=tuple(aliases), driver_attachment_opts=options
    )


def _restart_policy(flags: dict[str, Any]) -> bytes | None:
    condition, delay = flags["restart_condition"], flags["restart_delay"]
    attempts = flags["restart_max_attempts"]
    if condition is None and delay is None and not attempts:
        return None
    policy = specs_pb2.RestartPolicy(
        condition=_RESTART_CONDITIONS[condition or "any"], max_attempts=attempts
    )
    if delay is not None:
        policy.delay.FromNanoseconds(delay)
    return policy.SerializeToString()


def _placement(flags: Mapping[str, Any]) -> bytes | None:
    placement = specs_pb2.Placement(
        constraints=flags["constraint"], max_replicas=flags["replicas_max_per_node"]
    )
    for text in flags["placement_pref"]:
        strategy, _, key = text.partition("=")
        if strategy != "spread" or not is_key(key):
            raise click.BadParameter(
                f"{text!r} is not spread=KEY with a key like node.labels.zone",
                param_hint="--placement-pref",
            )
        placement.preferences.add().spread.spread_descriptor = key
    data = placement.SerializeToString()
    try:
        for text in flags["constraint"]:
            parse_constraint(text)
    except InvalidArgumentError as error:
        raise click.BadParameter(str(error)) from error
    return data or None


def _update_config(previous: bytes | None, flags: Mapping[str, Any]) -> bytes | None:
    parallelism, order = flags["update_parallelism"], flags["update_order"]
    delay, action = flags["update_delay"], flags["update_failure_action"]
    if all(value is None for value in (parallelism, order, delay, action)):
        return previous
    config = specs_pb2.UpdateConfig.FromString(previous or b"")
    if parallelism is not None:
        config.parallelism = parallelism
    elif previous is None:
        config.parallelism = 1
    if order is not None:
        config.order = _UPDATE_ORDERS[order]
    if delay is not None:
        config.delay.FromNanoseconds(delay)
    if action is not None:
        config.failure_action = _FAILURE_ACTIONS[action]
    return config.SerializeToString()
