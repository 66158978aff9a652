"""The defaults that dockerd shows in a service's spec."""

from __future__ import annotations

from swarm.api.docker.swarmkit import specs_pb2
from swarm.specs import DEFAULT_MONITOR, DEFAULT_RESTART_DELAY


def with_defaults(stored: specs_pb2.ServiceSpec) -> specs_pb2.ServiceSpec:
    """Return a copy of a spec with defaults filled in, as ``docker service inspect`` shows it."""
    spec = specs_pb2.ServiceSpec()
    spec.CopyFrom(stored)
    task = spec.task
    if task.HasField("container"):
        if not task.container.HasField("stop_grace_period"):
            task.container.stop_grace_period.seconds = 10
        task.container.dns_config.SetInParent()
    task.resources.SetInParent()
    task.placement.SetInParent()
    if not task.HasField("restart"):
        task.restart.condition = specs_pb2.RESTART_CONDITION_ANY
    if not task.restart.HasField("delay"):
        task.restart.delay.FromNanoseconds(DEFAULT_RESTART_DELAY)
    for name in ("update", "rollback"):
        config = getattr(spec, name)
        if not spec.HasField(name):
            config.parallelism = 1
        if not config.HasField("monitor"):
            config.monitor.FromNanoseconds(DEFAULT_MONITOR)
    return spec
