"""Plans the replacement of the root CA without downtime. This module does no I/O.

1. The cluster object gets a ``root_rotation``: the new root with its key, and the new root's
   certificate signed by the old root. Nodes still trust only the old root.
2. From then on, the new root signs certificates. The cross-signed certificate comes with them as an
   intermediate that leads to the old root. Nodes are asked to renew their certificates
   (``ROTATE``), one batch at a time.
3. When every node reports the new issuer, the new root replaces the old one. Join tokens are
   replaced too, because they contain the root's digest. Nodes learn the new root in their sessions.

A node that is down delays step 3; it can still return with its old certificate. Another rotation
may replace one in progress, because certificates of both lead to the old root.

Source: SwarmKit ``ca/reconciler.go`` and ``manager/controlapi/ca_rotation.go``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final

from manager.cluster.cluster import Entropy, new_root_ca
from swarm.errors import InvalidArgumentError, InvariantError
from swarm.identity.authority import SigningCA, import_root_untrusted, new_root
from swarm.identity.certs import CertificateError, is_issued_by, issuer_id, same_key
from swarm.model import CAConfig, IssuanceState, Node, RootCA, RootRotation

BATCH_SIZE: Final = 30
"""Number of nodes that renew their certificates per batch. Docker uses the same number."""

BATCH_INTERVAL: Final = 3_000_000_000
"""Interval between batches of certificate renewals, in nanoseconds."""

RENEWAL_TIMEOUT: Final = 10_000_000_000
"""Timeout for a node to report its renewed certificate, in nanoseconds.

After that, the renewal is requested again.
"""

_RENEWING: Final = frozenset({IssuanceState.RENEW, IssuanceState.PENDING, IssuanceState.ROTATE})


@dataclass(frozen=True, slots=True, kw_only=True)
class RotationStep:
    """The next actions in a root CA rotation.

    Attributes:
        renew: nodes to ask for a renewal, at most :data:`BATCH_SIZE`.
        remaining: number of nodes that do not report a certificate of the new root.
        check_at: the wall-clock time of the next check if nothing changes before, in nanoseconds,
            or None if no check is needed.
    """

    renew: tuple[str, ...] = ()
    remaining: int = 0
    check_at: int | None = None


def next_step(root: RootCA, nodes: Iterable[Node], now: int) -> RotationStep:
    """Plan the next step of the root CA rotation that is in progress."""
    rotation = root.root_rotation
    if rotation is None:
        raise InvariantError("no root rotation is in progress")
    issuer = issuer_id(rotation.ca_cert)
    remaining = [node for node in nodes if _reported_issuer(node) != issuer]
    renew: list[str] = []
    deadlines: list[int] = []
    for node in remaining:
        if node.certificate.status.state in _RENEWING:
            continue
        deadline = (node.meta.updated_at or 0) + RENEWAL_TIMEOUT
        if deadline > now and _issued_by(node, rotation.ca_cert):
            deadlines.append(deadline)
        else:
            renew.append(node.id)
    return RotationStep(
        renew=tuple(renew[:BATCH_SIZE]),
        remaining=len(remaining),
        check_at=min(deadlines, default=None),
    )


def _reported_issuer(node: Node) -> tuple[bytes, bytes] | None:
    if node.description is None or node.description.tls_info is None:
        return None
    info = node.description.tls_info
    return info.cert_issuer_subject, info.cert_issuer_public_key


def _issued_by(node: Node, root_pem: bytes) -> bool:
    """Return whether a root signed the last certificate issued to a node."""
    chain = node.certificate.certificate
    try:
        return bool(chain) and is_issued_by(chain, root_pem)
    except CertificateError:
        return False


def request_renewal(node: Node) -> Node:
    """Return a copy of ``node`` that is marked for certificate renewal."""
    status = replace(node.certificate.status, state=IssuanceState.ROTATE)
    return replace(node, certificate=replace(node.certificate, status=status))


def finish_rotation(root: RootCA, entropy: Entropy, *, fips: bool = False) -> RootCA:
    """Return the root CA that results from completing a rotation, with new join tokens."""
    rotation = root.root_rotation
    if rotation is None:
        raise InvariantError("no root rotation is in progress")
    new = SigningCA(cert_pem=rotation.ca_cert, key_pem=rotation.ca_key)
    return replace(
        new_root_ca(new, entropy, fips=fips), last_forced_rotation=root.last_forced_rotation
    )


def apply_ca_config(
    root: RootCA,
    config: CAConfig,
    *,
    now: datetime,
    make_root: Callable[[datetime], SigningCA] = new_root,
) -> RootCA:
    """Start, replace or cancel a rotation as the configuration requests.

    Args:
        root: the current root CA.
        config: the requested configuration. A certificate with its key becomes the new root; those
            of the current root cancel a rotation. Without them, a changed ``force_rotate`` requests
            a newly generated root.
        now: the current time, timezone-aware.
        make_root: generates a root.

    Returns:
        The updated root CA; ``root`` itself if nothing is requested.

    Raises:
        CertificateError: the given certificate cannot be a root.
        InvalidArgumentError: the given key is missing, or belongs to another certificate.
    """
    forced = config.force_rotate
    if not config.signing_ca_cert:
        if config.signing_ca_key:
            raise InvalidArgumentError(
                "if a signing CA key is provided, the signing CA cert must also be provided"
            )
        if forced == root.last_forced_rotation:
            return root
        return _start_rotation(root, make_root(now), forced)
    if not config.signing_ca_key:
        raise InvalidArgumentError(
            "the CA certificate needs its key: external certificate authorities are not supported"
        )
    new = import_root_untrusted(config.signing_ca_cert, config.signing_ca_key, now)
    if new.cert_pem == root.ca_cert:
        return replace(root, root_rotation=None, last_forced_rotation=forced)
    if same_key(new.cert_pem, root.ca_cert):
        raise InvalidArgumentError("Cannot update to a cert with an identical key")
    if root.root_rotation is not None and root.root_rotation.ca_cert == new.cert_pem:
        return replace(root, last_forced_rotation=forced)
    return _start_rotation(root, new, forced)


def _start_rotation(root: RootCA, new: SigningCA, forced: int) -> RootCA:
    # All nodes trust the current root, even if another rotation is in progress.
    current = SigningCA(cert_pem=root.ca_cert, key_pem=root.ca_key or None)
    rotation = RootRotation(
        ca_cert=new.cert_pem,
        ca_key=new.key_pem or b"",
        cross_signed_ca_cert=current.cross_sign(new.cert_pem),
    )
    return replace(root, root_rotation=rotation, last_forced_rotation=forced)
