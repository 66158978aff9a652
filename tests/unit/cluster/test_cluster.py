"""The cluster object: defaults, keys, refused certificates, and what clients see."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.store.replicas import Replicas

from manager.cluster.cluster import (
    forget_expired_certificates,
    new_cluster,
    redacted,
    refuse_certificate,
    removed_addresses,
    unlock_key,
)
from manager.cluster.network_keys import with_first_keys, with_rotated_keys
from manager.cluster.nodes import create_node, issued_certificate
from manager.config import ManagerConfig
from manager.store import Transaction
from swarm.api import codec
from swarm.contract import KEY_SUBSYSTEMS, KEYS_PER_SUBSYSTEM
from swarm.identity.authority import SigningCA, new_key_and_csr, new_root
from swarm.identity.certs import Role
from swarm.identity.token import JoinToken, matches_root
from swarm.model import Cluster, Node, NodeAvailability, NodeMembership, NodeRole, NodeStatus

NOW = datetime(2026, 1, 1, tzinfo=UTC)
CONFIG = ManagerConfig(advertise_addr="192.0.2.1:2377")


def entropy() -> Callable[[int], bytes]:
    """Return bytes that count up, so that all keys differ."""
    numbers = itertools.count(1)
    return lambda size: next(numbers).to_bytes(size, "big")


@pytest.fixture(scope="module")
def root() -> SigningCA:
    return new_root(NOW)


def make(root: SigningCA, config: ManagerConfig = CONFIG) -> Cluster:
    return new_cluster(config, cluster_id="c" * 25, root=root, entropy=entropy())


class TestDefaults:
    def test_a_new_cluster_has_swarms_defaults(self, root: SigningCA) -> None:
        cluster = make(root)
        spec = cluster.spec
        assert spec.annotations.name == "default"
        assert spec.orchestration.task_history_retention_limit == 5
        assert spec.dispatcher.heartbeat_period == 5 * 10**9
        assert spec.ca_config.node_cert_expiry == 90 * 86400 * 10**9
        raft = spec.raft
        assert (raft.snapshot_interval, raft.keep_old_snapshots) == (10_000, 0)
        assert (raft.log_entries_for_slow_followers, raft.heartbeat_tick, raft.election_tick) == (
            500,
            1,
            10,
        )
        assert cluster.default_address_pool == ("10.0.0.0/8",)
        assert (cluster.subnet_size, cluster.vxlan_udp_port) == (24, 4789)
        assert unlock_key(cluster) is None
        assert cluster.root_ca.ca_cert_hash.startswith("sha256:")

    def test_the_tokens_pin_the_root_and_differ(self, root: SigningCA) -> None:
        tokens = make(root).root_ca.join_tokens
        assert tokens.worker != tokens.manager
        for text in (tokens.worker, tokens.manager):
            assert matches_root(JoinToken.parse(text), root.cert_pem)

    def test_autolock_makes_a_key(self, root: SigningCA) -> None:
        key = unlock_key(make(root, replace(CONFIG, autolock=True)))
        assert key is not None
        assert len(key) == 32

    def test_a_node_copies_the_clusters_port(self, replicas: Replicas, root: SigningCA) -> None:
        cluster = make(root, replace(CONFIG, data_path_port=4790))
        certificate = issued_certificate("n", NodeRole.WORKER, b"csr", b"cert")

        def build(tx: Transaction) -> Node:
            tx.create(cluster)
            return create_node(tx, certificate, NodeAvailability.PAUSE)

        node = replicas.transact(build)
        assert node.vxlan_udp_port == 4790
        assert node.spec.membership is NodeMembership.ACCEPTED
        assert node.certificate.csr == b"csr"


class TestKeys:
    def test_each_subsystem_has_three_keys_with_distinct_lamport_times(self) -> None:
        cluster = with_first_keys(Cluster(id="c"), entropy())
        keys = cluster.network_bootstrap_keys
        times = [key.lamport_time for key in keys]
        assert len(set(times)) == 6
        assert cluster.encryption_key_lamport_clock == max(times) + 1
        assert {len(key.key) for key in keys} == {16}
        assert len({key.key for key in keys}) == 6

    @given(st.binary(min_size=2, max_size=2))
    def test_the_clock_starts_below_65536(self, start: bytes) -> None:
        cluster = with_first_keys(Cluster(id="c"), lambda size: start if size == 2 else bytes(size))
        assert cluster.network_bootstrap_keys[0].lamport_time == int.from_bytes(start, "big")

    def test_a_rotation_replaces_the_oldest_key(self) -> None:
        cluster, source = with_first_keys(Cluster(id="c"), entropy()), entropy()
        for _ in range(5):
            rotated = with_rotated_keys(cluster, source)
            for subsystem in KEY_SUBSYSTEMS:
                old, new = _times(cluster, subsystem), _times(rotated, subsystem)
                # The middle key encrypts. It was the newest one before, so every node has it.
                assert new[:2] == old[1:]
                assert new[2] > old[2]
                assert len(new) == KEYS_PER_SUBSYSTEM
            cluster = rotated


def _times(cluster: Cluster, subsystem: str) -> list[int]:
    keys = cluster.network_bootstrap_keys
    return sorted(key.lamport_time for key in keys if key.subsystem == subsystem)


def test_a_removed_nodes_certificate_is_refused_until_a_week_after_it_expires(
    replicas: Replicas, root: SigningCA
) -> None:
    _, csr = new_key_and_csr()
    chain = root.issue(csr, node_id="n", cluster_id="c", role=Role.WORKER, now=NOW)
    node = Node(id="n", certificate=issued_certificate("n", NodeRole.WORKER, csr, chain))
    replicas.transact(lambda tx: tx.create(refuse_certificate(make(root), node, 0)))
    expiry = int((NOW + timedelta(days=90) + timedelta(days=7)).timestamp()) * 10**9
    assert replicas.view.clusters.only().blacklisted_certificates["n"].expiry == expiry
    for now, refused in ((expiry - 1, 1), (expiry, 0)):
        replicas.now = now
        replicas.transact(forget_expired_certificates)
        assert len(replicas.view.clusters.only().blacklisted_certificates) == refused


def test_nodes_are_told_of_removals_for_an_hour(replicas: Replicas, root: SigningCA) -> None:
    """Unless the address has been given to another node."""
    status = NodeStatus(addr="192.0.2.7")
    cluster = refuse_certificate(make(root), Node(id="n", status=status), replicas.now)
    replicas.transact(lambda tx: tx.create(cluster))
    assert removed_addresses(replicas.view, 0) == ("192.0.2.7",)
    assert removed_addresses(replicas.view, 3600 * 10**9) == ()
    replicas.transact(lambda tx: tx.create(Node(id="m", status=status)))
    assert removed_addresses(replicas.view, 0) == ()


def test_a_redacted_cluster_holds_no_secret_but_the_tokens(root: SigningCA) -> None:
    cluster = make(root, replace(CONFIG, autolock=True))
    assert root.key_pem is not None
    key = unlock_key(cluster)
    assert key is not None
    raw = codec.dumps(redacted(cluster))
    secrets = [root.key_pem, key, *(each.key for each in cluster.network_bootstrap_keys)]
    assert all(secret in codec.dumps(cluster) for secret in secrets)
    assert not any(secret in raw for secret in secrets)
    assert cluster.root_ca.join_tokens.worker.encode() in raw


def test_a_redacted_cluster_shows_the_defaults_in_force() -> None:
    shown = redacted(Cluster(id="c"))
    assert shown.default_address_pool == ("10.0.0.0/8",)
    assert (shown.subnet_size, shown.vxlan_udp_port) == (24, 4789)
