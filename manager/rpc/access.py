"""Authorizes RPCs by the role in the caller's certificate.

Every RPC declares an access rule in its definition (see ``proto/overswarm/v1/options.proto``). The
server does not start if a rule is missing.

Source: SwarmKit ``ca/auth.go``.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final, TypeAlias

from google.protobuf.descriptor import MethodDescriptor

from manager.store import Store
from swarm.api.overswarm.v1 import options_pb2
from swarm.contract import REQUEST_ID_KEY, VERSION_KEY
from swarm.errors import Denial, InvariantError, PermissionDeniedError
from swarm.identity.certs import Identity, PeerIdentity, Role
from swarm.identity.ids import ID_LENGTH
from swarm.model import NodeRole
from swarm.net.listener import peer_of
from swarm.release import require_compatible
from swarm.util.durations import SECOND

FORWARDED: Final = "forwarded_cert"
FORWARDED_NODE: Final = "forwarded_cert_cn"
FORWARDED_CLUSTER: Final = "forwarded_cert_org"
FORWARDED_ROLE: Final = "forwarded_cert_ou"
FORWARDED_ADDRESS: Final = "remote_addr"
_FORWARDED_KEYS: Final = (
    FORWARDED,
    FORWARDED_NODE,
    FORWARDED_CLUSTER,
    FORWARDED_ROLE,
    FORWARDED_ADDRESS,
)
MAY_NOT_FORWARD: Final = (
    "this node is not a swarm manager, so it may not forward calls: use a manager"
)
"""The refusal by which a manager recognises that it was demoted. It must not change."""

MAX_FORWARDED_VALUE: Final = 256

MAX_REQUEST_ID: Final = 64

CLOCK_SKEW: Final = 60
"""Tolerated difference between the managers' clocks, in seconds."""

_ROLES: Final = frozenset(role.value for role in Role)

Metadata: TypeAlias = Iterable[tuple[str, str | bytes]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Access:
    """The access rule of one RPC.

    Attributes:
        roles: certificate roles that may call it.
        open: everyone may call it, even without a certificate.
        leader: only the leader answers it.
    """

    roles: frozenset[Role]
    open: bool
    leader: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Caller:
    """The identity and metadata of the client that made an RPC.

    Attributes:
        peer: address (``ip:port``), and verified identity if there is one.
        local: the call came over this host's private socket, from root.
        forwarded: another manager forwarded the call.
        call: name of the RPC, for the audit log.
        request_id: the same in every attempt of a request; chosen by the client, or random.
        metadata: the call's gRPC metadata.
    """

    peer: PeerIdentity
    local: bool = False
    forwarded: bool = False
    call: str = ""
    request_id: str = field(default_factory=lambda: secrets.token_hex(12))
    metadata: Mapping[str, str | bytes] = field(default_factory=dict)

    @classmethod
    def of(
        cls, peer: PeerIdentity, metadata: Metadata, *, local: bool = False, forwarded: bool = False
    ) -> Caller:
        """Build a caller from a call's peer and metadata.

        The request ID in the metadata is used only if the peer is authenticated or a manager
        forwarded the call.
        """
        caller = cls(peer=peer, local=local, forwarded=forwarded, metadata=dict(metadata))
        request_id = caller.metadata.get(REQUEST_ID_KEY)
        may_choose = peer.identity is not None or forwarded
        if may_choose and isinstance(request_id, str) and 0 < len(request_id) <= MAX_REQUEST_ID:
            return replace(caller, request_id=request_id)
        return caller

    @property
    def node_id(self) -> str:
        """The ID of the calling node."""
        if self.peer.identity is None:
            raise InvariantError("the caller of an open RPC has no node id")
        return self.peer.identity.node_id

    @property
    def address(self) -> str:
        """The caller's IP address."""
        return self.peer.address.rpartition(":")[0].removeprefix("[").removesuffix("]")

    @property
    def request_key(self) -> str:
        """The idempotency key by which the store recognizes a retry of this request."""
        node_id = "" if self.peer.identity is None else self.peer.identity.node_id
        return f"{node_id}/{self.request_id}"

    def check_release(self) -> None:
        """Raise PreconditionError if the caller runs an incompatible release of Overswarm."""
        release = self.metadata.get(VERSION_KEY)
        if release is not None:
            require_compatible("this node", str(release))

    def new_id(self) -> str:
        """Return the ID for an object that this request creates. Retries get the same ID."""
        return derived_id(self.request_key)


def derived_id(text: str) -> str:
    """Derive an object ID from a hash of ``text``."""
    return hashlib.sha256(text.encode()).hexdigest()[:ID_LENGTH]


Authorize: TypeAlias = Callable[[Access, str, Metadata], Caller]
"""A function that authorizes a call and returns its caller.

The arguments are the access rule, ``context.peer()`` and the metadata.
"""


def access_of(method: MethodDescriptor) -> Access:
    """Read an RPC's access rule from its protobuf options."""
    options = method.GetOptions()
    if not options.HasExtension(options_pb2.access):
        raise InvariantError(f"{method.full_name} does not declare who may call it")
    declared = options.Extensions[options_pb2.access]
    unknown_roles = set(declared.roles) - _ROLES
    has_exactly_one_rule = bool(declared.roles) != declared.open
    if unknown_roles or not has_exactly_one_rule:
        raise InvariantError(
            f"{method.full_name} must either list roles or be open: {sorted(declared.roles)}"
        )
    return Access(
        roles=frozenset(map(Role, declared.roles)), open=declared.open, leader=declared.leader
    )


def authorize_by_certificate(
    store: Store, cluster_id: str, identify: Callable[[str], PeerIdentity] = peer_of
) -> Authorize:
    """Return the function that authorizes calls on port 2377.

    ``cluster_id`` is passed in because a newly joined manager's store does not contain it yet.
    ``identify`` turns gRPC's name for a client into its address and identity.
    """

    def authorize(access: Access, peer: str, metadata: Metadata) -> Caller:
        cluster = next(iter(store.view.clusters.all()), None)
        removed = cluster.blacklisted_certificates if cluster is not None else ()
        return check_access(
            access,
            identify(peer),
            metadata,
            cluster_id=cluster_id,
            removed=removed,
            demoted=demoted,
        )

    def demoted(node_id: str, issued: int | None) -> bool:
        node = store.view.nodes.get(node_id)
        if node is None or node.role is NodeRole.MANAGER:
            return False
        if issued is None:
            return True
        latest_change = max(member.meta.updated_at or 0 for member in store.view.nodes.all())
        return latest_change > (issued + CLOCK_SKEW) * SECOND

    return authorize


def authorize_locally(manager: PeerIdentity) -> Authorize:
    """Return the function that authorizes calls on the private socket.

    Only root can open the socket, so every call is accepted with this manager's identity.
    """
    return lambda _access, _peer, metadata: Caller.of(manager, metadata, local=True)


def check_access(
    access: Access,
    peer: PeerIdentity,
    metadata: Metadata,
    *,
    cluster_id: str,
    removed: Container[str],
    demoted: Callable[[str, int | None], bool],
) -> Caller:
    """Authorize a call and return its caller, or raise PermissionDeniedError.

    ``removed`` contains the IDs of removed nodes, whose certificates may still be valid. A
    forwarded call is checked against the role of the original caller, whom the metadata names.

    ``demoted`` returns whether a node with a manager's certificate is now a worker. For calls to
    the leader, the store is authoritative. A follower's store may lag behind, which must not make
    it reject log entries from a newly promoted manager. For other calls, ``demoted`` therefore also
    receives the certificate's issue time, and relies on the store only if it has later changes.
    """

    def member_of(identity: Identity | None) -> Identity | None:
        verified = _member(identity, cluster_id, removed)
        if verified and verified.role is Role.MANAGER:
            issued = None if access.leader else peer.issued
            if demoted(verified.node_id, issued):
                return replace(verified, role=Role.WORKER)
        return verified

    member = member_of(peer.identity)
    original = _original_caller(metadata)
    if original is not None:
        if member is None or member.role is not Role.MANAGER:
            raise PermissionDeniedError(MAY_NOT_FORWARD, denial=Denial.MAY_NOT_FORWARD)
        peer = original
        member = member_of(peer.identity)
    if not access.open:
        if member is None:
            raise _not_a_member(peer.identity, cluster_id)
        if member.role not in access.roles:
            allowed = ", ".join(sorted(access.roles))
            raise PermissionDeniedError(
                f"role {member.role} may not make this call; allowed roles: {allowed}"
            )
    peer = PeerIdentity(address=peer.address, identity=member)
    return Caller.of(peer, metadata, forwarded=original is not None)


def forwarding_metadata(caller: Caller) -> tuple[tuple[str, str], ...]:
    """Return the metadata that names the original caller when a manager forwards a call."""
    identity = caller.peer.identity
    return (
        (FORWARDED, "true"),
        (FORWARDED_NODE, identity.node_id if identity else ""),
        (FORWARDED_CLUSTER, identity.cluster_id if identity else ""),
        (FORWARDED_ROLE, identity.role.value if identity else ""),
        (FORWARDED_ADDRESS, caller.peer.address),
    )


def _member(identity: Identity | None, cluster_id: str, removed: Container[str]) -> Identity | None:
    """Return ``identity`` if it belongs to a current member of this cluster, otherwise None."""
    if identity is None or identity.cluster_id != cluster_id or identity.node_id in removed:
        return None
    return identity


def _not_a_member(identity: Identity | None, cluster_id: str) -> PermissionDeniedError:
    if identity is None:
        return PermissionDeniedError("this call needs a client certificate of this cluster")
    if identity.cluster_id != cluster_id:
        return PermissionDeniedError(
            f"the client certificate belongs to another cluster ({identity.cluster_id})"
        )
    if identity.role not in {Role.WORKER, Role.MANAGER}:
        return PermissionDeniedError(f"client certificate {identity.node_id} was revoked")
    # Compatibility with 0.13: its nodes look for exactly these words.
    return PermissionDeniedError(
        f"node {identity.node_id} was removed from this cluster", denial=Denial.REMOVED_NODE
    )


def _original_caller(metadata: Metadata) -> PeerIdentity | None:
    """Return the original caller of a forwarded call, or None if it was not forwarded.

    Empty values mean that the caller had no certificate.
    """
    values: dict[str, str] = {}
    for key, value in metadata:
        if key in _FORWARDED_KEYS:
            text = value if isinstance(value, str) else value.decode("utf-8", "replace")
            if len(text) > MAX_FORWARDED_VALUE:
                raise PermissionDeniedError(f"the forwarded value of {key} is too long")
            if key == FORWARDED and (key in values or text != "true"):
                raise PermissionDeniedError("the forwarding metadata is invalid")
            values.setdefault(key, text)
    if FORWARDED not in values:
        return None
    address = values.get(FORWARDED_ADDRESS, "")
    node = values.get(FORWARDED_NODE, "")
    cluster = values.get(FORWARDED_CLUSTER, "")
    role = values.get(FORWARDED_ROLE, "")
    if not node or not cluster or role not in _ROLES:
        return PeerIdentity(address=address)
    return PeerIdentity(
        address=address, identity=Identity(node_id=node, cluster_id=cluster, role=Role(role))
    )
