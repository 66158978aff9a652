"""Adds defaults to the service specs shown to clients, and removes them again on updates."""

from __future__ import annotations

from swarm.api.docker.swarmkit import specs_pb2
from swarm.docker.convert import to_json
from swarm.docker.jobs import job_size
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


def drop_default_update(spec: specs_pb2.ServiceSpec) -> None:
    """Remove the default update config from a job's spec, since jobs must not have one."""
    is_job = spec.HasField("replicated_job") or spec.HasField("global_job")
    if is_job and spec.update == with_defaults(specs_pb2.ServiceSpec()).update:
        spec.ClearField("update")


def mode_warnings(spec: specs_pb2.ServiceSpec) -> list[str]:
    """Return warnings about the settings that are of no use in a service's mode."""
    mode = spec.WhichOneof("mode") or ""
    size = job_size(spec)
    warnings = []
    if size.completions and not size.concurrent:
        warnings.append("the job starts no task, because MaxConcurrent is 0")
    if mode.startswith("global") and spec.task.placement.preferences:
        warnings.append("--placement-pref has no effect on a global service")
    default = with_defaults(specs_pb2.ServiceSpec()).rollback
    if mode.endswith("job") and with_defaults(spec).rollback != default:
        warnings.append("--rollback-* has no effect on a job, which has no rolling updates")
    return warnings


def restore_unchanged(spec: specs_pb2.ServiceSpec, stored: specs_pb2.ServiceSpec) -> bool:
    """Restore the stored spec or task template if the client sent it back unchanged.

    Otherwise, filled-in defaults and fields that the client dropped would restart the tasks.
    Returns whether the task template is unchanged.
    """
    sent = to_json(spec)
    views = [to_json(stored), to_json(with_defaults(stored))]
    if spec.task.HasField("container"):
        for view in views:
            view["TaskTemplate"].pop("ProcessSpec", None)  # stock clients drop it
    if sent in views:
        spec.CopyFrom(stored)
    elif any(sent["TaskTemplate"] == view["TaskTemplate"] for view in views):
        spec.task.CopyFrom(stored.task)
        spec.networks.extend(stored.networks)  # these are shown in the task template
    else:
        return False
    return True
