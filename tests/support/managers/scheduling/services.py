"""Services as the simulation describes them, and their specs."""

from __future__ import annotations

from dataclasses import dataclass, replace

from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.model import (
    Annotations,
    EndpointSpec,
    PortConfig,
    PublishMode,
    ReplicatedJob,
    ReplicatedService,
    ServiceSpec,
    TaskSpec,
)
from swarm.specs import container_of

MS = 1_000_000

SHARED_VOLUME = "shared"
"""The nodes find that this volume is on shared storage, although no spec says so."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Revision:
    """A service's task behaviour and policies.

    Durations are seconds; ``number`` is the spec's ``force_update``.
    """

    number: int = 0
    behaviour: str = "good"
    """``good``, ``slow``, ``crashes`` (at once), ``crashes later``, ``exits``, ``first crashes``,
    ``hangs``, ``fails to start``, or an end while it is prepared: ``rejected``,
    ``fails unstarted``, ``dropped``, ``only on n2`` (other nodes reject it). ``finishes`` and
    ``aborts`` exit with 0 and 1 before their node has stopped waiting for them to listen.
    ``listens late`` is healthy long before it listens, as is ``listens late and crashes``.
    ``never healthy`` fails before it has passed its health check."""
    condition: str = "any"
    delay: int = 5
    attempts: int = 0
    window: int = 0
    gpus: int = 0
    host_port: int = 0
    parallelism: int = 1
    update_delay: int = 0
    monitor: int = 5
    action: str = "pause"
    ratio: float = 0.0
    start_first: bool = False
    volume: str = ""
    anonymous: str = ""
    """The image declares a volume, which is ``empty`` or ``filled``."""


def make_spec(name, mode="replicated", replicas=1, revision=None, constraints=()):
    """Return a spec; a job runs two tasks at a time, and rollbacks have the settings of updates."""
    revision = revision or Revision()
    restart = specs_pb2.RestartPolicy(
        condition=f"RESTART_CONDITION_{revision.condition.upper()}",
        delay={"seconds": revision.delay},
        max_attempts=revision.attempts,
        window={"seconds": revision.window},
    )
    update = specs_pb2.UpdateConfig(
        parallelism=revision.parallelism,
        delay={"seconds": revision.update_delay},
        monitor={"seconds": revision.monitor},
        failure_action=f"UPDATE_FAILURE_ACTION_{revision.action.upper()}",
        max_failure_ratio=revision.ratio,
        order=int(revision.start_first),
    ).SerializeToString()
    gpus = {"discrete_resource_spec": {"kind": "gpu", "value": revision.gpus}}
    resources = types_pb2.ResourceRequirements(reservations={"generic": [gpus]})
    port = PortConfig(
        target_port=80, published_port=revision.host_port, publish_mode=PublishMode.HOST
    )
    mount = {"type": "MOUNT_TYPE_VOLUME", "source": revision.volume, "target": "/data"}
    container = specs_pb2.ContainerSpec(image="app", mounts=[mount] if revision.volume else [])
    is_job = mode.endswith("job")
    spec = ServiceSpec(
        annotations=Annotations(name=name),
        task=TaskSpec(
            container=container.SerializeToString(),
            restart=restart.SerializeToString(),
            resources=resources.SerializeToString() if revision.gpus else None,
            force_update=revision.number,
        ),
        replicated=ReplicatedService(replicas=replicas) if mode == "replicated" else None,
        global_=b"" if mode == "global" else None,
        replicated_job=(
            ReplicatedJob(max_concurrent=2, total_completions=replicas) if mode == "job" else None
        ),
        global_job=b"" if mode == "global job" else None,
        update=None if is_job else update,
        rollback=None if is_job else update,
        endpoint=EndpointSpec(ports=(port,)) if revision.host_port else None,
    )
    return constrained(spec, constraints)


def constrained(spec, constraints):
    placement = specs_pb2.Placement(constraints=constraints).SerializeToString()
    return replace(spec, task=replace(spec.task, placement=placement or None))


def constraints_of(task_spec):
    return list(specs_pb2.Placement.FromString(task_spec.placement or b"").constraints)


def with_token(spec, token):
    container = container_of(spec.task)
    container.pull_options.registry_auth = token
    return replace(spec, task=replace(spec.task, container=container.SerializeToString()))


def with_health_check(spec, test):
    container = container_of(spec.task)
    container.healthcheck.test.extend(test)
    return replace(spec, task=replace(spec.task, container=container.SerializeToString()))


def with_configs(spec, configs):
    container = container_of(spec.task)
    container.ClearField("configs")
    for config in configs:
        name = config.spec.annotations.name
        container.configs.add(config_id=config.id, config_name=name, file={"name": name})
    return replace(spec, task=replace(spec.task, container=container.SerializeToString()))


def scaled(spec, replicas):
    return replace(spec, replicated=ReplicatedService(replicas=replicas))


def labelled(spec, labels):
    labels = {**spec.annotations.labels, **labels}
    return replace(spec, annotations=replace(spec.annotations, labels=labels))
