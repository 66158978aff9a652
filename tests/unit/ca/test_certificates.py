"""Who gets which node certificate."""

from __future__ import annotations

import hmac
import secrets
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from support.store.replicas import Replicas

from manager.ca.certificates import issue_node_certificate, role_of_token
from manager.cluster.cluster import new_root_ca
from swarm.errors import InvalidArgumentError, NotFoundError
from swarm.identity.authority import new_key_and_csr, new_root
from swarm.identity.certs import (
    Identity,
    PeerIdentity,
    Role,
    certificates_untrusted,
    identity_of,
)
from swarm.identity.token import JoinToken
from swarm.model import BlacklistedCertificate, Cluster, Node, NodeAvailability, NodeRole

NOW = datetime.now(UTC)
ROOT = new_root(NOW)
CA = new_root_ca(ROOT, secrets.token_bytes)
TOKENS = CA.join_tokens
CLUSTER = Cluster(id="c" * 25, root_ca=CA)
NODE = "n" * 25
CSR = new_key_and_csr()[1]
STRANGER = PeerIdentity(address="192.0.2.9:1234")


def member(role: Role = Role.WORKER, cluster_id: str = CLUSTER.id) -> PeerIdentity:
    identity = Identity(node_id=NODE, cluster_id=cluster_id, role=role)
    return PeerIdentity(address="192.0.2.9:1", identity=identity)


def issue(
    peer: PeerIdentity,
    token: str,
    stored: NodeRole | None = NodeRole.WORKER,
    *,
    removed: bool = False,
) -> tuple[str, Role]:
    """Request a certificate from a cluster with one node; return the id and role in it."""
    replicas = Replicas()
    replicas.now = int(NOW.timestamp()) * 10**9
    refused = {NODE: BlacklistedCertificate()} if removed else {}
    replicas.transact(lambda tx: tx.create(replace(CLUSTER, blacklisted_certificates=refused)))
    if stored is not None:
        replicas.transact(lambda tx: tx.create(Node(id=NODE, role=stored)))
    node_id = replicas.transact(
        lambda tx: issue_node_certificate(
            tx, peer, csr=CSR, token=token, availability=NodeAvailability.ACTIVE, new_id="new"
        )
    )
    chain = replicas.view.nodes.require(node_id).certificate.certificate
    identity = identity_of(certificates_untrusted(chain)[0])
    assert identity.node_id == node_id
    return node_id, identity.role


def test_tokens_grant_their_roles() -> None:
    assert role_of_token(CA, TOKENS.worker) is NodeRole.WORKER
    assert role_of_token(CA, TOKENS.manager) is NodeRole.MANAGER
    worker = TOKENS.worker
    for other in ("", worker[:-1], worker + " ", worker.upper(), "é", "\ud800"):
        assert role_of_token(CA, other) is None


def test_both_tokens_are_always_compared(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []

    def counted(left: bytes, right: bytes) -> bool:
        calls.append(right)
        return left == right

    monkeypatch.setattr(hmac, "compare_digest", counted)
    for token in (TOKENS.manager, TOKENS.worker, "x"):
        role_of_token(CA, token)
    assert len(calls) == 6


def test_new_tokens_have_the_same_digest_and_different_secrets() -> None:
    worker, manager = JoinToken.parse(TOKENS.worker), JoinToken.parse(TOKENS.manager)
    assert worker.digest == manager.digest
    assert worker.secret != manager.secret
    assert new_root_ca(ROOT, secrets.token_bytes).join_tokens != TOKENS
    fips = new_root_ca(ROOT, secrets.token_bytes, fips=True)
    assert JoinToken.parse(fips.join_tokens.worker).fips


def test_a_stranger_joins_with_a_token() -> None:
    assert issue(STRANGER, TOKENS.worker) == ("new", Role.WORKER)
    assert issue(STRANGER, TOKENS.manager) == ("new", Role.MANAGER)


@pytest.mark.parametrize(
    ("token", "message"),
    [
        ("", "invalid join token"),
        ("abc", "invalid join token"),
        (new_root_ca(new_root(NOW), secrets.token_bytes).join_tokens.worker, "another cluster"),
        (new_root_ca(ROOT, secrets.token_bytes).join_tokens.worker, "replaced by a newer token"),
    ],
    ids=["empty", "malformed", "foreign", "replaced"],
)
def test_an_invalid_token_is_explained(token: str, message: str) -> None:
    with pytest.raises(InvalidArgumentError, match=message):
        issue(STRANGER, token)


@pytest.mark.parametrize(
    ("stored", "role"), [(NodeRole.WORKER, Role.WORKER), (NodeRole.MANAGER, Role.MANAGER)]
)
@pytest.mark.parametrize("token", ["", TOKENS.manager], ids=["none", "manager"])
def test_a_member_renews_with_its_stored_role(stored: NodeRole, role: Role, token: str) -> None:
    """The token does not matter. This is how a promotion takes effect."""
    assert issue(member(), token, stored) == (NODE, role)


def test_a_deleted_member_cannot_renew() -> None:
    with pytest.raises(NotFoundError):
        issue(member(), "", None)


@pytest.mark.parametrize(
    ("peer", "removed"),
    [(member(cluster_id="d" * 25), False), (member(), True), (member(Role.SCHEDULER), False)],
)
def test_other_certificates_do_not_replace_a_token(peer: PeerIdentity, removed: bool) -> None:
    """Members of another cluster, removed nodes and schedulers."""
    with pytest.raises(InvalidArgumentError):
        issue(peer, "", removed=removed)
    assert issue(peer, TOKENS.worker, removed=removed) == ("new", Role.WORKER)
