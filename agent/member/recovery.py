"""Applies the options of ``init --force-new-cluster`` to the cluster that it has recovered.

As on Docker, settings that are not given keep their values. An option that cannot be applied gets a
warning, because it must not prevent a recovery.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Final, TypeVar

from agent.member.manager_client import ManagerClient
from agent.member.settings import ClusterOptions, InitOptions
from swarm.api.docker.swarmkit.objects_pb2 import Cluster
from swarm.api.docker.swarmkit.specs_pb2 import ClusterSpec
from swarm.errors import InvalidArgumentError, SwarmError, UnimplementedError
from swarm.util.backoff import Backoff

RETRY_SECONDS: Final = 30.0
"""How long a request is repeated while the recovered manager becomes the leader, in seconds."""

_REFUSALS: Final = (InvalidArgumentError, UnimplementedError)

T = TypeVar("T")


async def apply_options(manager: ManagerClient, node_id: str, options: InitOptions) -> list[str]:
    """Apply the settings and the availability in ``options``. Return warnings about the rest.

    Raises:
        SwarmError: the manager did not store a valid setting.
    """
    warnings = []
    try:
        for name, section in _sections(_given_spec(options)):
            try:
                await _retry(partial(manager.apply_settings, section.SerializeToString()))
            except _REFUSALS as error:
                warnings.append(f"the swarm keeps its {name} settings: {error}")
        if options.has_availability:
            await _retry(partial(manager.set_availability, node_id, options.availability))
        cluster = options.cluster
        if cluster.data_path_port or cluster.default_address_pools or cluster.subnet_size:
            warnings += _ignored_network_options(cluster, await _retry(manager.cluster))
    except SwarmError as error:
        raise type(error)(
            f"the swarm was recovered, but not all options were applied ({error}):"
            " set them with 'swarm update' and 'swarm node update'"
        ) from error
    if options.cluster.log or options.cluster.log_cert:
        warnings.append(
            "--log and --log-cert are ignored in a recovery: use them with 'swarm update'"
        )
    return warnings


def _given_spec(options: InitOptions) -> ClusterSpec:
    """Return a spec that has only the settings that the user gave."""
    cluster = options.cluster
    spec = ClusterSpec.FromString(options.spec)
    if cluster.autolock:
        spec.encryption_config.auto_lock_managers = True
    if cluster.cert_expiry_ns:
        spec.ca_config.node_cert_expiry.FromNanoseconds(cluster.cert_expiry_ns)
    if cluster.heartbeat_ns:
        spec.dispatcher.heartbeat_period.FromNanoseconds(cluster.heartbeat_ns)
    if cluster.task_history_limit:
        spec.orchestration.task_history_retention_limit = cluster.task_history_limit
    if cluster.snapshot_interval:
        spec.raft.snapshot_interval = cluster.snapshot_interval
    if cluster.max_snapshots:
        spec.raft.keep_old_snapshots = cluster.max_snapshots
    return spec


def _sections(spec: ClusterSpec) -> Iterator[tuple[str, ClusterSpec]]:
    """Split a spec into its named sections, so that an invalid one does not block the others."""
    for field, value in spec.ListFields():
        name = field.name.removesuffix("_config").replace("_", " ")
        yield "certificate" if name == "ca" else name, ClusterSpec(**{field.name: value})


def _ignored_network_options(options: ClusterOptions, cluster: Cluster) -> Iterator[str]:
    """Yield a warning for each option that differs from a setting that is fixed at init."""
    pools = ", ".join(cluster.default_address_pool)
    settings = (
        ("--data-path-port", options.data_path_port, cluster.vxlan_udp_port),
        ("--default-addr-pool", ", ".join(options.default_address_pools), pools),
        ("--default-addr-pool-mask-length", options.subnet_size, cluster.subnet_size),
    )
    for flag, given, actual in settings:
        if given and given != actual:
            yield f"{flag} is ignored: it cannot be changed after init, and remains {actual}"


async def _retry(request: Callable[[], Awaitable[T]]) -> T:
    """Retry a request unless it is refused. It may conflict with the new leader's own changes."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + RETRY_SECONDS
    backoff = Backoff(0.05, 1.0)
    while True:
        try:
            return await request()
        except SwarmError as error:
            if isinstance(error, _REFUSALS) or loop.time() >= deadline:
                raise
        await asyncio.sleep(backoff.failed())
