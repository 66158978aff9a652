"""Templates in services, secrets and configs, such as ``{{.Task.Slot}}``.

Agents expand them for each task. Managers expand them for a sample task, so that a mistake is
reported when the service is created.

Source: SwarmKit's ``template`` package, and ``validateContainerSpec`` in its control API.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, MutableMapping
from functools import partial
from typing import Any, Final

from swarm.api.docker.swarmkit import specs_pb2
from swarm.docker.go_format import NumericString, Struct
from swarm.docker.go_literals import is_raw_byte
from swarm.docker.template import MAX_COST, Budget, TemplateError, TemplateLimitError, render
from swarm.errors import PreconditionError
from swarm.model import Annotations, Driver, NodeDescription, Platform, Task
from swarm.settings.one_off import Origin, origin_of

DRIVER: Final = "golang"
"""The only template driver for secrets and configs."""
MAX_PAYLOAD_COST: Final = 8 * MAX_COST
"""Rendering budget for one templated secret or config, including any others that it embeds."""

_SAMPLE_NODE: Final = NodeDescription(
    hostname="node", platform=Platform(architecture="x86_64", os="linux")
)


class _TargetError(TemplateError):
    """A template refers to a secret or config that the service does not have.

    The message is safe to show.
    """


def task_name(task: Task) -> str:
    """Return ``SERVICE.SLOT.TASK``, or ``SERVICE.NODE.TASK`` for a task without a slot."""
    parts = (task.service_annotations.name, str(task.slot or task.node_id), task.id)
    return task.annotations.name or ".".join(filter(None, parts))


def context(task: Task, node: NodeDescription) -> dict[str, Any]:
    """Return the fields that the templates of a task can use.

    A one-off task has the service and slot that it copies, so that it mounts the same volumes.
    """
    service = origin_of(task.service_annotations.labels) or Origin(
        service_id=task.service_id,
        name=task.service_annotations.name,
        slot=task.slot,
        labels=task.service_annotations.labels,
        container_labels={},
    )
    platform = node.platform or Platform()
    slot = NumericString(service.slot) if service.slot else task.node_id
    return Struct(
        Service=Struct(
            ID=service.service_id, Name=service.name, Labels=dict(sorted(service.labels.items()))
        ),
        Node=Struct(
            ID=task.node_id,
            Hostname=node.hostname,
            Platform=Struct(Architecture=platform.architecture, OS=platform.os),
        ),
        Task=Struct(ID=task.id, Name=task_name(task), Slot=slot),
    )


def expand_container(
    spec: specs_pb2.ContainerSpec, task: Task, node: NodeDescription
) -> specs_pb2.ContainerSpec:
    """Return a copy of a container spec with its templates expanded.

    Templates are expanded in the hostname, in the values of environment variables, and in the
    sources, targets, volume labels and volume driver options of mounts.

    Raises:
        TemplateError: a template is invalid; the message names its field.
    """
    spec = copy.deepcopy(spec)
    values = context(task, node)
    budget = Budget()

    def expand(field: str, text: str) -> str:
        if "{{" not in text:
            return text
        try:
            text = render(text, values, budget, {"join": _join})
        except TemplateError as error:
            raise TemplateError(f"expanding {field:.200} failed: {error}") from error
        if not text.isascii() and any(map(is_raw_byte, text)):
            raise TemplateError(f"expanding {field:.200} failed: the result is not valid UTF-8")
        return text

    def expand_values(field: str, entries: MutableMapping[str, str]) -> None:
        for key in list(entries):
            entries[key] = expand(f"{field} {key}", entries[key])

    for index, entry in enumerate(spec.env):
        name, equals, value = entry.partition("=")
        spec.env[index] = name + equals + expand(f"env {name}", value)
    for mount in spec.mounts:
        mount.source = expand("mount source", mount.source)
        mount.target = expand("mount target", mount.target)
        expand_values("volume label", mount.volume_options.labels)
        expand_values("volume option", mount.volume_options.driver_config.options)
    spec.hostname = expand("hostname", spec.hostname)
    return spec


def expand_sample(spec: specs_pb2.ContainerSpec, service: Annotations) -> specs_pb2.ContainerSpec:
    """Expand a container spec's templates for a sample task, so that it can be validated.

    Raises:
        TemplateError: a template is invalid.
    """
    task = Task(
        id="task", service_id="service", node_id="node", slot=1, service_annotations=service
    )
    return expand_container(spec, task, _SAMPLE_NODE)


def check_driver(templating: Driver | None) -> None:
    """Check the template driver of a secret or config.

    Raises:
        TemplateError: the driver is unknown.
    """
    if templating is not None and templating.name != DRIVER:
        raise TemplateError(f"unrecognized template driver {templating.name!r:.80}: use {DRIVER!r}")


def expand_payload(
    data: bytes,
    templating: Driver | None,
    *,
    spec: specs_pb2.ContainerSpec,
    task: Task,
    node: NodeDescription,
    read: Callable[[str, str], bytes | None],
    is_secret: bool = True,
) -> bytes:
    """Expand the template in a secret or config for a task.

    The result may contain secrets, so do not write it to disk.

    Args:
        data: the stored content.
        templating: its template driver; without one, ``data`` is returned unchanged.
        spec: the task's container before expansion. ``secret`` and ``config`` look up their
            argument among its targets, and ``env`` in its expanded environment.
        task: the task.
        node: the node that runs the task.
        read: takes ``"secret"`` or ``"config"`` and an ID; returns the stored content, or None if
            this node does not have it.
        is_secret: False for a config, which allows error messages to quote its content.

    Raises:
        TemplateError: the template or its driver is invalid. The error never quotes a secret.
        PreconditionError: this node does not have a secret or config that the template includes.
    """
    check_driver(templating)
    if templating is None:
        return data
    source = data.decode(errors="surrogateescape")
    budget = Budget(MAX_PAYLOAD_COST)
    has_secrets = is_secret
    ids = {
        "secret": {secret.file.name: secret.secret_id for secret in spec.secrets},
        "config": {config.file.name: config.config_id for config in spec.configs},
    }
    entries = expand_container(spec, task, node).env
    env = dict(entry.split("=", 1) for entry in reversed(entries) if "=" in entry)

    def include(kind: str, target: str) -> str:
        nonlocal has_secrets
        if target not in ids[kind]:
            is_literal = f'{kind} "{target}"' in source
            shown = f"{target:.200} " if is_literal or not has_secrets else ""
            raise _TargetError(f"{kind} target {shown}not found: add it to the service")
        if kind == "secret":
            has_secrets = True
        content = read(kind, ids[kind][target])
        if content is None:
            raise PreconditionError(f"{kind} {target} is not available on this node")
        budget.spend(len(content))
        return content.decode(errors="surrogateescape")

    def variable(name: str) -> str:
        value = env.get(name, "")
        budget.spend(0 if value.isascii() else len(value))  # such results are encoded again
        return value

    functions: dict[str, Callable[..., str]] = {
        "join": _join,
        "secret": partial(include, "secret"),
        "config": partial(include, "config"),
        "env": variable,
    }
    try:
        text = render(source, context(task, node), budget, functions)
        return text.encode(errors="surrogateescape")
    except TemplateError as error:
        line = error.line
        reason = str(error)
        if has_secrets and not isinstance(error, TemplateLimitError | _TargetError):
            reason = "invalid action; the details are hidden because they could reveal a secret"
    # Raised out here, so that no traceback includes the original error.
    raise TemplateError(f"line {line} of the template: {reason}" if line else reason)


def _join(separator: Any, *strings: Any) -> str:
    """Implement the template function ``join SEPARATOR STRING...``.

    The argument order used by ``--format``, ``join LIST SEPARATOR``, is also accepted.
    """
    if isinstance(separator, list) and len(strings) == 1:
        separator, strings = strings[0], tuple(separator)
    if not all(isinstance(value, str) for value in (separator, *strings)):
        raise TypeError("the arguments of join must be strings")
    return str(separator).join(strings)
