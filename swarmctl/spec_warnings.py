"""Warnings about the parts of a spec that managers accept, but that have no effect.

Managers refuse only what cannot run, and restrictions that would protect nothing; see ``docs/reference/compatibility.md``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice
from typing import Final, NamedTuple

import structlog

from swarm import addressing, balancing, devices, policy
from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import SCHEDULE_LABEL, SCHEDULER_LABEL, STICKY_LABEL, TIMEZONE_LABEL
from swarm.docker.network_options import SERIAL_OPTION, is_overlay_option
from swarm.errors import InvalidArgumentError
from swarm.network_options import OPTIONS
from swarmctl.label_spelling import advice, is_ours, meant_restriction

log = structlog.get_logger(component="engineapi")

MAX_WARNINGS: Final = 20
"""For one spec."""

_CONNECTIVITY: Final = "overswarm.connectivity"

_FOR_SCHEDULER: Final = (STICKY_LABEL, SCHEDULE_LABEL, TIMEZONE_LABEL)

_SERVICE_LABELS: Final = frozenset(
    {
        *_FOR_SCHEDULER,
        *(devices.DEVICES, devices.PRIVILEGED),
        *(balancing.AFFINITY, balancing.PREFER, balancing.WEIGHT, balancing.GRACE),
        *(policy.ALLOW, policy.OUTBOUND, SCHEDULER_LABEL),
        *(_CONNECTIVITY, "overswarm.job.literal-zero"),  # set by our own programs
    }
)
_IPV6_OPTION: Final = "com.docker.network.enable_ipv6"


class IgnoredLabel(NamedTuple):
    key: str
    value: str
    warning: str


def service_warnings(spec: specs_pb2.ServiceSpec) -> list[str]:
    labels = (label.warning for label in ignored_service_labels(spec))
    found = chain(labels, _negative_values(spec.task), _hidden_files(spec.task))
    return _logged(spec.annotations.name, found)


def network_warnings(spec: specs_pb2.NetworkSpec) -> list[str]:
    return _logged(spec.annotations.name, _network_settings(spec))


def _logged(name: str, found: Iterable[str]) -> list[str]:
    """Also log the warnings, because the docker command does not print those of a create."""
    warnings = list(islice(found, MAX_WARNINGS))
    if warnings:
        log.warning("spec.settings.ignored", name=name[:80], warnings=warnings)
    return warnings


def _ours(labels: Mapping[str, str]) -> list[tuple[str, str]]:
    return sorted(label for label in labels.items() if is_ours(*label))


def _ignored(key: str, value: str, reason: str, kind: str = "label") -> IgnoredLabel:
    shown = repr(key[:80]) if " " in key else key[:80]
    return IgnoredLabel(key, value, f"{kind} {shown} has no effect: {reason}")


def ignored_service_labels(spec: specs_pb2.ServiceSpec) -> Iterator[IgnoredLabel]:
    labels = spec.annotations.labels
    settings = dict(addressing.own_labels(labels))
    for key, value in _ours(labels):
        if addressing.is_publish_key(key) and not spec.endpoint.ports:
            yield _ignored(key, value, "the service publishes no port")
        elif key in _FOR_SCHEDULER and SCHEDULER_LABEL in labels:
            yield _ignored(key, value, "the service has an external scheduler")
        elif key == TIMEZONE_LABEL and SCHEDULE_LABEL not in labels:
            yield _ignored(key, value, "the service has no schedule")
        elif key not in settings and key not in _SERVICE_LABELS:
            yield _ignored(key, value, _why_ignored(key, labels))
    for key, value in _ours(spec.task.container.labels):
        reason = "set a label of the service with --label, or under deploy.labels in a stack file"
        yield _ignored(key, value, reason, "the container label")


def ignored_network_labels(spec: specs_pb2.NetworkSpec) -> Iterator[IgnoredLabel]:
    """Yield the ignored labels, and the driver options that were meant as policy labels."""
    labels = spec.annotations.labels
    for key, value in () if _CONNECTIVITY in labels else _ours(labels):
        if key in OPTIONS:
            yield _ignored(key, value, "set it with --opt, or driver_opts in a stack file")
        elif key != policy.MODE and not key.startswith(f"{policy.ALLOW}."):
            hint = advice(key, value, [policy.MODE])
            yield _ignored(key, value, f"networks have no such setting{hint}")
    for key, value in sorted(spec.driver_config.options.items()):
        if meant_restriction(key, value):
            yield _ignored(key, value, "a policy is set with labels", "the option")


def _why_ignored(key: str, labels: Mapping[str, str]) -> str:
    try:
        if key.startswith(addressing.FAMILIES):
            addressing.check_setting(key, labels[key])
    except InvalidArgumentError as error:
        return str(error).removeprefix(f"label {key[:80]}: ")
    return f"services have no such setting{advice(key, labels[key], _SERVICE_LABELS)}"


def _negative_values(task: specs_pb2.TaskSpec) -> Iterator[str]:
    reserved = task.resources.reservations
    counts = (each.discrete_resource_spec.value for each in reserved.generic)
    for name, value in (
        ("restart delay", task.restart.delay.ToNanoseconds()),
        ("restart window", task.restart.window.ToNanoseconds()),
        ("reservation", min(reserved.nano_cpus, reserved.memory_bytes, *counts)),
    ):
        if value < 0:
            yield f"a negative {name} counts as 0"


def _hidden_files(task: specs_pb2.TaskSpec) -> Iterator[str]:
    container = task.container
    for kind, references in (("secret", container.secrets), ("config", container.configs)):
        for target, count in Counter(each.file.name for each in references).items():
            if target and count > 1:
                yield f"{count} {kind}s have the target {target[:80]!r}: only the last one is used"


def _network_settings(spec: specs_pb2.NetworkSpec) -> Iterator[str]:
    yield from (label.warning for label in ignored_network_labels(spec))
    for key, value in sorted(spec.ipam.driver.options.items()):
        if (key, value) != (SERIAL_OPTION, "true"):
            yield f"the IPAM option {key[:80]} has no effect"
    if spec.driver_config.name not in {"", "overlay"}:
        return
    if spec.network:
        yield "--config-from has no effect on an overlay network: give its settings directly"
    options = spec.driver_config.options
    for key in sorted(options):
        if key == _IPV6_OPTION:
            yield f"the option {key} has no effect: --ipv6 decides"
        elif meant_restriction(key, options[key]):  # reported with the labels
            continue
        elif not is_overlay_option(key.lower()):
            yield f"the option {key[:80]} has no effect on an overlay network"
        elif options.get(key.lower(), options[key]) != options[key]:
            yield f"the option {key} has no effect: {key.lower()} decides"
