"""Warnings about the parts of a spec that managers accept, but that have no effect.

Managers refuse only what cannot run, and restrictions that would protect nothing; see ``docs/compatibility.md``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice
from typing import Final

import structlog

from swarm import addressing, balancing, devices, policy
from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import SCHEDULER_LABEL, STICKY_LABEL
from swarm.docker.network_options import SERIAL_OPTION, is_overlay_option
from swarm.errors import InvalidArgumentError
from swarm.network_options import OPTIONS

log = structlog.get_logger(component="engineapi")

MAX_WARNINGS: Final = 20
"""For one spec."""

_FOR_SCHEDULER: Final = (STICKY_LABEL,)

_SERVICE_LABELS: Final = frozenset(
    {
        *_FOR_SCHEDULER,
        *(devices.DEVICES, devices.PRIVILEGED),
        *(balancing.AFFINITY, balancing.PREFER, balancing.WEIGHT, balancing.GRACE),
        *(policy.ALLOW, policy.OUTBOUND, SCHEDULER_LABEL),
        *("overswarm.connectivity", "overswarm.job.literal-zero"),  # set by our own programs
    }
)
_IPV6_OPTION: Final = "com.docker.network.enable_ipv6"


def service_warnings(spec: specs_pb2.ServiceSpec) -> list[str]:
    found = chain(_service_labels(spec), _negative_values(spec.task), _hidden_files(spec.task))
    return _logged(spec.annotations.name, found)


def network_warnings(spec: specs_pb2.NetworkSpec) -> list[str]:
    return _logged(spec.annotations.name, _network_settings(spec))


def _logged(name: str, found: Iterable[str]) -> list[str]:
    """Also log the warnings, because the docker command does not print those of a create."""
    warnings = list(islice(found, MAX_WARNINGS))
    if warnings:
        log.warning("spec.settings.ignored", name=name[:80], warnings=warnings)
    return warnings


def _ours(keys: Iterable[str]) -> list[str]:
    return sorted(key for key in keys if key.lower().startswith("overswarm."))


def _service_labels(spec: specs_pb2.ServiceSpec) -> Iterator[str]:
    labels = spec.annotations.labels
    settings = dict(addressing.own_labels(labels))
    for key in _ours(labels):
        if addressing.is_publish_key(key) and not spec.endpoint.ports:
            yield f"label {key} has no effect: the service publishes no port"
        elif key in _FOR_SCHEDULER and SCHEDULER_LABEL in labels:
            yield f"label {key} has no effect: the service has an external scheduler"
        elif key not in settings and key not in _SERVICE_LABELS:
            yield f"label {key[:80]} has no effect: {_why_ignored(key, labels)}"
    for key in _ours(spec.task.container.labels):
        yield (
            f"the container label {key[:80]} has no effect: set a label of the service with"
            " --label, or under deploy.labels in a stack file"
        )


def _why_ignored(key: str, labels: Mapping[str, str]) -> str:
    try:
        if key.startswith(addressing.FAMILIES):
            addressing.check_setting(key, labels[key])
    except InvalidArgumentError as error:
        return str(error).removeprefix(f"label {key[:80]}: ")
    return "services have no such setting"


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
    for key in _ours(spec.annotations.labels):
        if key in OPTIONS:
            yield f"label {key} has no effect: set it with --opt, or driver_opts in a stack file"
        elif key != policy.MODE and not key.startswith(f"{policy.ALLOW}."):
            yield f"label {key[:80]} has no effect: networks have no such setting"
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
        elif not is_overlay_option(key.lower()):
            yield f"the option {key[:80]} has no effect on an overlay network"
        elif options.get(key.lower(), options[key]) != options[key]:
            yield f"the option {key} has no effect: {key.lower()} decides"
