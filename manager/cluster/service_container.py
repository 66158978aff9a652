"""Validation of the container in a service's spec.

Source: SwarmKit ``manager/controlapi/service.go``, also for the messages, and
``distribution/reference``.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final

from swarm.docker.task_templates import expand_sample
from swarm.errors import InvalidArgumentError, UnimplementedError
from swarm.images.reference import is_swarm_image, parse
from swarm.model import Annotations, TaskSpec
from swarm.specs import container_of

MIN_HEALTH_DURATION: Final = 1_000_000
"""Minimum for the intervals, timeout and start period of a health check, in nanoseconds."""
MAX_IMAGE_NAME: Final = 255

_CLUSTER_MOUNT: Final = 4
_HOST_PART: Final = r"[a-zA-Z0-9]++(?:-++[a-zA-Z0-9]++)*+"
_PATH_PART: Final = r"[a-z0-9]++(?:(?:\.|__?|-++)[a-z0-9]++)*+"
_REGISTRY: Final = re.compile(
    rf"(?:{_HOST_PART}(?:\.{_HOST_PART})*+|\[[a-fA-F0-9:]++\])(?::[0-9]++)?"
)
_REPOSITORY: Final = re.compile(
    rf"(?P<path>{_PATH_PART}(?:/{_PATH_PART})*+)(?::\w[\w.-]{{0,127}})?"
    r"(?:@(?:sha256:[a-f0-9]{64}|sha384:[a-f0-9]{96}|sha512:[a-f0-9]{128}))?",
    re.ASCII,
)
_IMAGE_ID: Final = re.compile(r"[a-f0-9]{64}")


def check_container(spec: TaskSpec, service: Annotations) -> None:
    """Validate a service's container spec, expanding its templates with sample values."""
    container = container_of(spec)
    _check_files("secret", container.secrets)
    _check_files("config", container.configs)
    _check_credential_spec(container)
    expanded = expand_sample(container, service)
    _check_image(container.image)
    _check_mounts(expanded.mounts)
    _check_health(container.healthcheck)


def _check_image(image: str) -> None:
    if not image:
        raise InvalidArgumentError("ContainerSpec: image reference must be provided")
    if is_swarm_image(image):
        parse(image)
    registry, slash, rest = image.partition("/")
    without_registry = rest if slash and _REGISTRY.fullmatch(registry) else image
    match = _REPOSITORY.fullmatch(without_registry)
    if match is None or len(match["path"]) > MAX_IMAGE_NAME or _IMAGE_ID.fullmatch(image):
        raise InvalidArgumentError(
            f"ContainerSpec: {json.dumps(image[:512])} is not a valid repository/tag"
        )


def _check_mounts(mounts: Any) -> None:
    targets = set()
    for mount in mounts:
        if mount.target in targets:
            raise InvalidArgumentError(f"ContainerSpec: duplicate mount point: {mount.target:.256}")
        targets.add(mount.target)
        if mount.type == _CLUSTER_MOUNT:
            raise UnimplementedError(
                "cluster volumes (CSI) are not supported: use a volume with a volume driver"
            )
        try:
            json.loads(mount.tmpfs_options.options or "null")
        except (ValueError, RecursionError) as error:  # clients could not list the service
            raise InvalidArgumentError(
                f"ContainerSpec: the options of the mount {mount.target[:256]!r} are not valid JSON"
            ) from error


def _check_health(health: Any) -> None:
    for name, duration in (
        ("Interval", health.interval),
        ("Timeout", health.timeout),
        ("StartPeriod", health.start_period),
        ("StartInterval", health.start_interval),
    ):
        nanoseconds = duration.ToNanoseconds()
        if nanoseconds != 0 and nanoseconds < MIN_HEALTH_DURATION:
            raise InvalidArgumentError(
                f"ContainerSpec: {name} in HealthConfig cannot be less than 1ms"
            )
    if health.retries < 0:
        raise InvalidArgumentError("ContainerSpec: Retries in HealthConfig cannot be negative")


def _check_files(kind: str, references: Any) -> None:
    """Check the references to secrets or configs."""
    for reference in references:
        if not getattr(reference, f"{kind}_id"):
            raise InvalidArgumentError(f"malformed {kind} reference")
        if reference.WhichOneof("target") is None:
            raise InvalidArgumentError(f"malformed {kind} reference, no target provided")
        if reference.HasField("file") and not reference.file.name:
            raise InvalidArgumentError(
                f"malformed file {kind} reference, invalid target file name provided"
            )


def _check_credential_spec(container: Any) -> None:
    wanted = container.privileges.credential_spec.config
    if wanted and not any(
        config.config_id == wanted and config.HasField("runtime") for config in container.configs
    ):
        raise InvalidArgumentError(
            f"CredentialSpec references config '{wanted:.256}', but that config isn't in config"
            " references with RuntimeTarget"
        )
