"""Manages the cluster object: settings, root CA, join tokens, keys and revoked certificates.

Source: SwarmKit ``manager/manager.go`` (defaults) and ``manager/controlapi/cluster.go``.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from typing import Final, TypeAlias

from manager.cluster.annotations import check_labels
from manager.cluster.default_encryption import keep_encryption_setting
from manager.cluster.network_keys import with_first_keys
from manager.cluster.subnets import DEFAULT_POOL, DEFAULT_SUBNET_SIZE
from manager.config import ManagerConfig
from manager.store import Transaction, View
from swarm.contract import ENCRYPT_NETWORKS_LABEL, VXLAN_PORT
from swarm.errors import InvalidArgumentError, UnimplementedError
from swarm.identity.authority import SigningCA
from swarm.identity.certs import certificates_untrusted
from swarm.identity.token import new_token
from swarm.identity.unlock import new_unlock_key
from swarm.model import (
    Annotations,
    BlacklistedCertificate,
    CAConfig,
    Cluster,
    ClusterSpec,
    DispatcherConfig,
    EncryptionConfig,
    EncryptionKey,
    JoinTokens,
    Node,
    OrchestrationConfig,
    RaftConfig,
    RootCA,
)
from swarm.util.durations import DAY, HOUR, SECOND

NAME: Final = "default"
"""The only name a cluster may have."""

UNLOCK_KEY: Final = "swarm-manager"
"""Subsystem name of the key that unlocks managers."""

REFUSE_AFTER_EXPIRY: Final = 7 * DAY
"""How long a removed node's certificate stays refused after it expires, in nanoseconds."""

TELL_REMOVED: Final = HOUR
"""How long managers keep announcing a removed node's address, in nanoseconds.

Gossip forgets a dead member after half of this time anyway.
"""

MIN_CERTIFICATE_EXPIRY: Final = HOUR
LOG_ENTRIES_FOR_SLOW_FOLLOWERS: Final = 500

Entropy: TypeAlias = Callable[[int], bytes]


def new_cluster(
    config: ManagerConfig, *, cluster_id: str, root: SigningCA, entropy: Entropy
) -> Cluster:
    """Return the cluster object of a new swarm, with Swarm's defaults."""
    labels = {ENCRYPT_NETWORKS_LABEL: "true"} if config.encrypt_networks else {}
    cluster = Cluster(
        id=cluster_id,
        spec=ClusterSpec(
            annotations=Annotations(name=NAME, labels=labels),
            orchestration=OrchestrationConfig(
                task_history_retention_limit=config.task_history_limit
            ),
            raft=RaftConfig(
                snapshot_interval=config.snapshot_interval,
                keep_old_snapshots=config.max_snapshots,
                log_entries_for_slow_followers=LOG_ENTRIES_FOR_SLOW_FOLLOWERS,
                heartbeat_tick=1,
                election_tick=10,
            ),
            dispatcher=DispatcherConfig(heartbeat_period=config.heartbeat_ns),
            ca_config=CAConfig(node_cert_expiry=config.cert_expiry_ns),
            encryption_config=EncryptionConfig(auto_lock_managers=config.autolock),
        ),
        root_ca=new_root_ca(root, entropy),
        default_address_pool=config.default_address_pools or (DEFAULT_POOL,),
        subnet_size=config.subnet_size,
        vxlan_udp_port=config.data_path_port,
    )
    return _with_unlock_key(with_first_keys(cluster, entropy), entropy)


def new_root_ca(root: SigningCA, entropy: Entropy, *, fips: bool = False) -> RootCA:
    """Build the stored record of a root CA, including newly generated join tokens."""
    worker = str(new_token(root.cert_pem, entropy, fips=fips))
    manager = str(new_token(root.cert_pem, entropy, fips=fips))
    return RootCA(
        ca_key=root.key_pem or b"",
        ca_cert=root.cert_pem,
        ca_cert_hash="sha256:" + hashlib.sha256(root.cert_pem).hexdigest(),
        join_tokens=JoinTokens(worker=worker, manager=manager),
    )


def check_cluster_spec(spec: ClusterSpec) -> None:
    """Check the settings of a cluster."""
    check_labels(spec.annotations.labels)
    if spec.annotations.name != NAME:
        raise InvalidArgumentError("modification of cluster name is not allowed")
    expiry = spec.ca_config.node_cert_expiry
    if expiry is not None and expiry < MIN_CERTIFICATE_EXPIRY:
        raise InvalidArgumentError("minimum certificate expiry time is: 1h0m0s")
    if spec.ca_config.external_cas:
        raise UnimplementedError("external certificate authorities are not supported")
    if (spec.dispatcher.heartbeat_period or 0) < 0:
        raise InvalidArgumentError("heartbeat time period cannot be a negative duration")


def update_cluster(
    tx: Transaction,
    cluster: Cluster,
    spec: ClusterSpec,
    *,
    new_worker_token: bool = False,
    new_manager_token: bool = False,
    rotate_unlock_key: bool = False,
) -> None:
    """Update the cluster's spec, and optionally rotate its join tokens and unlock key.

    The unlock key exists only while autolock is enabled. New join tokens do not affect members.
    """
    # The root CA and its key are stored in ``root_ca`` only.
    ca_config = replace(spec.ca_config, signing_ca_cert=b"", signing_ca_key=b"")
    spec = keep_encryption_setting(cluster.spec, spec)
    root = cluster.root_ca
    worker = str(new_token(root.ca_cert, secrets.token_bytes, fips=cluster.fips))
    manager = str(new_token(root.ca_cert, secrets.token_bytes, fips=cluster.fips))
    tokens = JoinTokens(
        worker=worker if new_worker_token else root.join_tokens.worker,
        manager=manager if new_manager_token else root.join_tokens.manager,
    )
    kept_unlock_keys = () if rotate_unlock_key else cluster.unlock_keys
    updated = replace(
        cluster,
        spec=replace(spec, ca_config=ca_config),
        root_ca=replace(root, join_tokens=tokens),
        unlock_keys=kept_unlock_keys,
    )
    tx.update(_with_unlock_key(updated, secrets.token_bytes))


def unlock_key(cluster: Cluster) -> bytes | None:
    """Return the key that unlocks managers, or None if autolock is off."""
    for entry in cluster.unlock_keys:
        if entry.subsystem == UNLOCK_KEY:
            return entry.key
    return None


def _with_unlock_key(cluster: Cluster, entropy: Entropy) -> Cluster:
    """Return the cluster with an unlock key if autolock is on, and without one if it is off."""
    if not cluster.spec.encryption_config.auto_lock_managers:
        return replace(cluster, unlock_keys=())
    if unlock_key(cluster) is not None:
        return cluster
    key = EncryptionKey(subsystem=UNLOCK_KEY, key=new_unlock_key(entropy))
    return replace(cluster, unlock_keys=(key,))


def certificate_validity(cluster: Cluster) -> timedelta:
    """Return how long node certificates are valid."""
    return timedelta(microseconds=(cluster.spec.ca_config.node_cert_expiry or 0) / 1000)


def refuse_certificate(cluster: Cluster, node: Node, now: int) -> Cluster:
    """Return a copy of the cluster with a removed node's certificate blacklisted.

    The entry is kept until a week after the certificate expires.
    """
    expiry = now + (cluster.spec.ca_config.node_cert_expiry or 0)
    if node.certificate.certificate:
        expiry = expiry_of(node.certificate.certificate)
    entry = BlacklistedCertificate(
        expiry=expiry + REFUSE_AFTER_EXPIRY, address=node.status.addr, removed_at=now
    )
    return replace(
        cluster, blacklisted_certificates={**cluster.blacklisted_certificates, node.id: entry}
    )


def removed_addresses(view: View, now: int) -> tuple[str, ...]:
    """Return the addresses of recently removed nodes, except any that a current node has."""
    since = now - TELL_REMOVED
    addresses = {
        entry.address
        for entry in view.clusters.only().blacklisted_certificates.values()
        if entry.address and (entry.removed_at or 0) > since
    }
    return tuple(sorted(address for address in addresses if not view.nodes.has_address(address)))


def expiry_of(chain_pem: bytes) -> int:
    """Return when a certificate expires, in nanoseconds since the epoch."""
    leaf = certificates_untrusted(chain_pem)[0]
    return int(leaf.not_valid_after_utc.timestamp()) * SECOND


def forget_expired_certificates(tx: Transaction) -> None:
    """Drop expired certificates from the list of revoked ones."""
    cluster = tx.clusters.only()
    kept = {
        node_id: entry
        for node_id, entry in cluster.blacklisted_certificates.items()
        if entry.expiry is None or entry.expiry > tx.now
    }
    tx.update(replace(cluster, blacklisted_certificates=kept))


def redacted(cluster: Cluster) -> Cluster:
    """Return a copy of the cluster for clients, without its CA, network and unlock keys.

    The join tokens are kept.
    """
    rotation = cluster.root_ca.root_rotation
    ca_config = replace(cluster.spec.ca_config, signing_ca_cert=b"", signing_ca_key=b"")
    redacted_rotation = None if rotation is None else replace(rotation, ca_key=b"")
    return replace(
        cluster,
        spec=replace(cluster.spec, ca_config=ca_config),
        root_ca=replace(
            cluster.root_ca,
            ca_key=b"",
            root_rotation=redacted_rotation,
        ),
        network_bootstrap_keys=(),
        encryption_key_lamport_clock=0,
        unlock_keys=(),
        log_move=None,
        default_address_pool=cluster.default_address_pool or (DEFAULT_POOL,),
        subnet_size=cluster.subnet_size or DEFAULT_SUBNET_SIZE,
        vxlan_udp_port=cluster.vxlan_udp_port or VXLAN_PORT,
    )
