"""Stores dockerd's ``default-network-opts`` in a swarm's objects. This module does no I/O.

Each engine adds these options to its own copy of a network, so Docker's log lacks them.

Source: ``createNetwork`` in moby ``daemon/network.go``.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from manager.cluster.network_spec import OVERLAY, check_mtu
from manager.migrate.report import Finding
from swarm.api.docker.swarmkit import objects_pb2
from swarm.contract import ENCRYPT_NETWORKS_LABEL, ENCRYPTED_OPTION, MTU_OPTION
from swarm.errors import InvalidArgumentError
from swarm.reports.migration import Code


def apply_to_cluster(cluster: objects_pb2.Cluster, defaults: Mapping[str, str]) -> None:
    """Keep encrypting new networks, as the nodes that are still on Docker will."""
    if ENCRYPTED_OPTION in defaults:
        cluster.spec.annotations.labels[ENCRYPT_NETWORKS_LABEL] = "true"


def apply_to_network(
    network: objects_pb2.Network, defaults: Mapping[str, str]
) -> Iterator[Finding]:
    """Add the options that an overlay network lacks, and yield a warning for an unusable one."""
    has_config_from = bool(network.spec.network)
    if network.driver_state.name != OVERLAY or has_config_from:
        return
    stored = network.driver_state.options
    missing = {key: value for key, value in defaults.items() if key not in stored}
    try:
        check_mtu(missing, has_ipv6=network.spec.ipv6_enabled)
    except InvalidArgumentError as error:
        del missing[MTU_OPTION]
        yield Finding(
            code=Code.DIFFERENT,
            kind="network",
            id=network.id,
            name=network.spec.annotations.name,
            problem=f"it does not get the MTU from default-network-opts, because {error}",
            advice="run 'swarm doctor' afterwards, which tests the paths",
        )
    if missing:
        network.spec.driver_config.name = OVERLAY
        network.spec.driver_config.options.update(missing)
        stored.update(missing)
