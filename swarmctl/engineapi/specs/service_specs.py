"""Removes the defaults from the service specs that clients send back."""

from __future__ import annotations

from swarm.api.docker.swarmkit import specs_pb2
from swarm.docker.convert import to_json
from swarm.docker.defaults import with_defaults


def drop_default_update(spec: specs_pb2.ServiceSpec) -> None:
    """Remove the default update config from a job's spec, since jobs must not have one."""
    is_job = spec.HasField("replicated_job") or spec.HasField("global_job")
    if is_job and spec.update == with_defaults(specs_pb2.ServiceSpec()).update:
        spec.ClearField("update")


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
