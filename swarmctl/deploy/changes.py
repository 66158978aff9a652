"""Finds the settings in which a service's new spec differs from its deployed one."""

from __future__ import annotations

from collections import defaultdict
from typing import Any, Final

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.docker.defaults import with_defaults
from swarm.docker.file_archive import is_archive
from swarm.docker.jobs import job_size
from swarm.images.reference import CONSTRAINT_PREFIX
from swarm.settings import compose, labels
from swarm.settings.kept_restrictions import FROM_FILE
from swarmctl.deploy.files import set_file_ids
from swarmctl.deploy.model import ClusterState
from swarmctl.deploy.pins import pinned_node
from swarmctl.deploy.specs import copy_of, labels_of, may_run_on, runs_once

_LABEL: Final = "label "
"""Prefix of the settings that stand for a service's labels."""

FOR_NEW_TASKS: Final = frozenset({_LABEL + compose.HEALTH, _LABEL + compose.CONTAINER_NAME})
"""The settings that neither replace tasks nor reach the running ones."""

_DERIVED_LABELS: Final = frozenset(
    {
        compose.MAY_FINISH,
        compose.FIRST_NODE,
        compose.PINNED_NODE,
        compose.IGNORED_KEYS,
        compose.DIRECTORY,
        FROM_FILE,
    }
)
"""Labels that follow from the state of the cluster, and are no reason for an update."""

_WITHOUT_RESTART: Final = frozenset({"replicas", "update_config", "rollback_config"})

_NAMES: Final = {
    "args": "command",
    "command": "entrypoint",
    "dir": "working_dir",
    "endpoint": "ports",
    "global": "replicas",
    "global_job": "replicas",
    "hosts": "extra_hosts",
    "log_driver": "logging",
    "mounts": "volumes",
    "pids_limit": "resources",
    "privileges": "security_opt",
    "replicated": "replicas",
    "replicated_job": "replicas",
    "restart": "restart_policy",
    "rollback": "rollback_config",
    "update": "update_config",
}
"""The names of settings in a plan, for the fields that Compose calls something else."""

_NOT_SETTINGS: Final = frozenset(
    {"annotations", "task", "container", "env", "force_update", "pull_options"}
)
"""Fields that are compared part by part, or that the Compose file does not determine."""


def changed_settings(spec: ServiceSpec, deployed: ServiceSpec, cluster: ClusterState) -> list[str]:
    """Return the names of the settings in which two specs of a service differ."""
    new = _settings(spec, cluster)
    old = _settings(deployed, cluster)
    changed = {name for name in new.keys() | old.keys() if new.get(name) != old.get(name)}
    if runs_once(spec) and changed <= FOR_NEW_TASKS:
        return []  # An update would run the job, so these wait until it runs anyway.
    return sorted(changed)


def replaces_tasks(setting: str, spec: ServiceSpec, cluster: ClusterState) -> bool:
    """Return whether a change of a setting replaces the tasks of a deployed service."""
    name = spec.annotations.name
    if setting == "placement":
        in_use = cluster.running_on(name) & cluster.nodes.keys()
        return not all(may_run_on(spec, cluster.nodes[node_id]) for node_id in in_use)
    if not setting.startswith(_LABEL):
        return setting not in _WITHOUT_RESTART
    key = setting.removeprefix(_LABEL)
    label = labels.find(key, labels.Place.SERVICE)
    if label is None:
        return False
    if label.change is labels.Change.FIRST_REPLACES_TASKS:
        return key not in labels_of(cluster.services[name].spec)
    return label.change is labels.Change.REPLACES_TASKS


def as_update(spec: ServiceSpec, deployed: ServiceSpec, cluster: ClusterState) -> ServiceSpec:
    """Return the spec to send for an existing service.

    An equivalent task template is kept as it is stored. Other clients spell out defaults, and
    managers would replace the tasks for that difference alone.
    """
    with_new_task = copy_of(deployed)
    with_new_task.task.CopyFrom(spec.task)
    changes = changed_settings(with_new_task, deployed, cluster)
    update = copy_of(spec)
    if changes in ([], ["placement"]):
        update.task.CopyFrom(deployed.task)
        update.networks.extend(deployed.networks)
    if changes:
        update.task.placement.CopyFrom(spec.task.placement)
    update.task.force_update = deployed.task.force_update
    return update


def _settings(spec: ServiceSpec, cluster: ClusterState) -> dict[str, list[Any]]:
    """Flatten a spec into named settings, which are the same before and after it is stored."""
    spec = _normalised(spec, cluster)
    settings: dict[str, list[Any]] = defaultdict(list)
    for key, value in labels_of(spec).items():
        if key not in _DERIVED_LABELS:
            settings[_LABEL + key] = [value]
    if node_id := pinned_node(spec):
        settings["placement"].append(node_id)
    for entry in spec.task.container.env:
        settings[f"variable {entry.partition('=')[0]}"] = [entry]
    secrets = spec.task.container.secrets
    for index, secret in reversed(list(enumerate(secrets))):
        if is_archive(secret.file):
            settings[f"files at {secret.file.name}"] = [secret.secret_name]
            del secrets[index]
    for message in (spec, spec.task, spec.task.container):
        for field, value in message.ListFields():
            if field.name not in _NOT_SETTINGS:
                settings[_NAMES.get(field.name, field.name)].append((field.name, value))
    return settings


def _normalised(original: ServiceSpec, cluster: ClusterState) -> ServiceSpec:
    spec = with_defaults(original)
    set_file_ids(spec, lambda _: "")
    if spec.HasField("replicated_job"):
        job = spec.replicated_job
        job.max_concurrent, job.total_completions = job_size(spec)
    container = spec.task.container
    if container.command == [""] and container.args:  # the same as those arguments alone
        container.command[:] = container.args
        container.ClearField("args")
    constraints = spec.task.placement.constraints
    constraints[:] = [text for text in constraints if not text.startswith(CONSTRAINT_PREFIX)]
    if not spec.task.networks:
        spec.task.networks.extend(spec.networks)  # Docker's API before 1.25 has them there.
    spec.ClearField("networks")
    for attachment in spec.task.networks:
        if network := cluster.networks.get(attachment.target):
            attachment.target = network.id
    return spec
