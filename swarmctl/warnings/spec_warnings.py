"""Warnings about the parts of a spec that managers accept, but that have no effect.

These are the settings that Docker accepts too, and stored labels. Managers refuse the rest: see
:mod:`manager.cluster.new_settings`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Final

import structlog

from swarm.api.docker.swarmkit import specs_pb2
from swarm.docker.defaults import with_defaults
from swarm.docker.file_targets import file_path, mount_paths
from swarm.docker.jobs import job_size
from swarm.docker.network_options import SERIAL_OPTION, is_overlay_option
from swarmctl.warnings.label_warnings import (
    ignored_network_labels,
    ignored_service_labels,
)

log = structlog.get_logger(component="engineapi")

MAX_WARNINGS: Final = 20
"""Maximum number of warnings reported for one spec."""

_IPV6_OPTION: Final = "com.docker.network.enable_ipv6"


def service_warnings(spec: specs_pb2.ServiceSpec) -> list[str]:
    labels = (label.warning for label in ignored_service_labels(spec))
    messages = chain(labels, _hidden_files(spec.task))
    return _logged(spec.annotations.name, messages)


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


def network_warnings(spec: specs_pb2.NetworkSpec) -> list[str]:
    return _logged(spec.annotations.name, _network_settings(spec))


def _logged(name: str, messages: Iterable[str]) -> list[str]:
    """Log and return a spec's warnings, which the docker command does not always print."""
    warnings = list(islice(messages, MAX_WARNINGS))
    if warnings:
        log.warning("spec.settings.ignored", name=name[:80], warnings=warnings)
    return warnings


def _hidden_files(task: specs_pb2.TaskSpec) -> Iterator[str]:
    container = task.container
    mounted = mount_paths(container)
    for kind, references in (("secret", container.secrets), ("config", container.configs)):
        for target in dict.fromkeys(reference.file.name for reference in references):
            path = file_path(kind, target)
            if target and path in mounted:
                yield f"a {kind} and a mount have the target {path[:80]!r}: only the mount is used"


def _network_settings(spec: specs_pb2.NetworkSpec) -> Iterator[str]:
    ignored = list(ignored_network_labels(spec))
    yield from (label.warning for label in ignored)
    reported = {label.key for label in ignored}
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
        elif key.lower() in reported:
            continue
        elif not is_overlay_option(key.lower()):
            yield f"the option {key[:80]} has no effect on an overlay network"
        elif options.get(key.lower(), options[key]) != options[key]:
            yield f"the option {key} has no effect: {key.lower()} decides"
