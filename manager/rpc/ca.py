"""The certificate APIs: root CA, unlock key, node and client certificates, network keys.

Source: SwarmKit ``api/ca.proto`` and ``ca/server.go``.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Final

import structlog

from manager.ca.certificates import issue_node_certificate, trusted_roots
from manager.ca.client_certificates import (
    DEFAULT_VALIDITY,
    issue_client_certificate,
    issue_server_certificate,
    names_with_replaced_root,
    renew_client_certificate,
    revoke_client_certificate,
)
from manager.clock import Clock
from manager.cluster.changes import ChangeFeed
from manager.cluster.cluster import unlock_key
from manager.cluster.network_keys import GENERATION_PAUSE, rotate_network_keys
from manager.rpc.access import Caller
from manager.rpc.requests import StoreClient, required
from manager.store import RepeatedError, Transaction
from swarm.api import codec
from swarm.api.docker.swarmkit import ca_pb2 as pb
from swarm.api.overswarm.v1 import keys_pb2, scheduler_pb2
from swarm.errors import (
    ConflictError,
    InvalidArgumentError,
    PermissionDeniedError,
    PreconditionError,
    StaleError,
    UnavailableError,
)
from swarm.model import (
    ClientCertificate,
    IssuanceState,
    ManagerStatus,
    Node,
    NodeAvailability,
    NodeRole,
)
from swarm.util.durations import SECOND

MIN_ROTATION_INTERVAL: Final = GENERATION_PAUSE.seconds * SECOND
"""Minimum time between requested key rotations, in nanoseconds.

Nodes must receive every generation of keys.
"""

_COMPLETED: Final = frozenset({IssuanceState.ISSUED, IssuanceState.FAILED, IssuanceState.ROTATE})

log = structlog.get_logger(__name__)


class CA:
    """Serves the root certificate and the unlock key (``docker.swarmkit.v1.CA``).

    ``root`` is the root certificate to serve while the store is still empty.
    """

    def __init__(self, client: StoreClient, root: bytes) -> None:
        self._client = client
        self._root = root

    async def GetRootCACertificate(
        self, request: pb.GetRootCACertificateRequest, caller: Caller
    ) -> pb.GetRootCACertificateResponse:
        """Return the root certificate as the exact bytes whose digest is in the join tokens."""
        clusters = self._client.store.view.clusters.all()
        root = clusters[0].root_ca.ca_cert if clusters else self._root
        return pb.GetRootCACertificateResponse(certificate=root)

    async def GetUnlockKey(
        self, request: pb.GetUnlockKeyRequest, caller: Caller
    ) -> pb.GetUnlockKeyResponse:
        """Return the key that unlocks managers; empty while autolock is disabled."""
        try:
            await self._client.read()
        except (UnavailableError, StaleError):
            # The local agent needs the key for its own certificate, even without a quorum.
            if not caller.local:
                raise
        view = self._client.store.view
        clusters = view.clusters.all()
        if not clusters:
            raise UnavailableError("this manager has not received the cluster's state yet")
        node = view.nodes.get(caller.node_id)
        if node is not None and node.role is NodeRole.WORKER and not caller.local:
            raise PermissionDeniedError("this node is no longer a manager")
        response = pb.GetUnlockKeyResponse(unlock_key=unlock_key(clusters[0]) or b"")
        response.version.index = clusters[0].meta.version.index
        return response


class NodeCA:
    """Issues and renews node certificates (``docker.swarmkit.v1.NodeCA``)."""

    def __init__(self, client: StoreClient) -> None:
        self._client = client

    async def IssueNodeCertificate(
        self, request: pb.IssueNodeCertificateRequest, caller: Caller
    ) -> pb.IssueNodeCertificateResponse:
        """Issue a certificate to a node with a join token, or renew a member's certificate."""
        if request.token:
            caller.check_release()
        if not request.csr:
            raise InvalidArgumentError("the certificate request is empty")
        try:
            availability = NodeAvailability(request.availability)
        except ValueError as error:
            raise InvalidArgumentError(f"invalid availability {request.availability}") from error
        new_id = caller.new_id()

        def build(tx: Transaction) -> None:
            issue_node_certificate(
                tx,
                caller.peer,
                csr=request.csr,
                token=request.token,
                availability=availability,
                new_id=new_id,
            )

        view = await self._client.write(caller, build)
        node = view.nodes.get(new_id) or view.nodes.require(caller.node_id)
        log.info(
            "certificate.issued",
            node=node.id,
            role=node.certificate.role.name.lower(),
            renewal=node.id != new_id,
            address=caller.peer.address,
        )
        return pb.IssueNodeCertificateResponse(
            node_id=node.id, node_membership=codec.encode(node).spec.membership
        )

    async def NodeCertificateStatus(
        self, request: pb.NodeCertificateStatusRequest, caller: Caller
    ) -> pb.NodeCertificateStatusResponse:
        """Return the certificate of a node as soon as it is issued."""
        node_id = required(request.node_id, "node ID")
        await self._client.read()  # another leader may have issued it a moment ago
        changes = ChangeFeed(self._client.store, Node)
        while True:
            certificate = self._client.store.view.nodes.require(node_id).certificate
            if certificate.status.state in _COMPLETED:
                return pb.NodeCertificateStatusResponse(
                    status=codec.encode(certificate.status), certificate=codec.encode(certificate)
                )
            await changes.next()


class ClientCertificates:
    """Manages the certificates of API clients (``overswarm.v1.ClientCertificates``)."""

    def __init__(
        self, client: StoreClient, managers: Callable[[], Mapping[str, ManagerStatus]]
    ) -> None:
        self._client = client
        self._managers = managers

    async def CreateClientCertificate(
        self, request: scheduler_pb2.CreateClientCertificateRequest, caller: Caller
    ) -> scheduler_pb2.CreateClientCertificateResponse:
        name = required(request.name, "name")
        cn = caller.new_id()
        seconds = min(max(request.validity_ns // SECOND, 0), 1 << 40)
        validity = timedelta(seconds=seconds) if request.validity_ns else DEFAULT_VALIDITY

        def build(tx: Transaction) -> tuple[ClientCertificate, bytes]:
            return issue_client_certificate(
                tx,
                name=name,
                cn=cn,
                csr=request.csr,
                deploy=request.deploy,
                docker=request.docker,
                no_renew=request.no_renew,
                validity=validity,
            )

        try:
            certificate, chain = await self._client.transact(caller, build)
        except RepeatedError as error:
            raise ConflictError(
                f"client certificate {name} was issued, but the response was lost; "
                "revoke it and create another one"
            ) from error
        log.info("client_certificate.issued", name=name, cn=cn)
        return scheduler_pb2.CreateClientCertificateResponse(
            root=trusted_roots(self._client.store.view.clusters.only()),
            certificate=chain,
            managers=sorted(status.addr for status in self._managers().values()),
            client=codec.encode(certificate),
        )

    async def RenewClientCertificate(
        self, request: scheduler_pb2.RenewClientCertificateRequest, caller: Caller
    ) -> scheduler_pb2.RenewClientCertificateResponse:
        chain = await self._client.transact(
            caller,
            lambda tx: renew_client_certificate(tx, caller.peer.identity, request.certificate),
            request_key=secrets.token_hex(16),  # a retry gets another certificate
        )
        return scheduler_pb2.RenewClientCertificateResponse(certificate=chain)

    async def ListClientCertificates(
        self, request: scheduler_pb2.ListClientCertificatesRequest, caller: Caller
    ) -> scheduler_pb2.ListClientCertificatesResponse:
        cluster = (await self._client.read()).clusters.only()
        return scheduler_pb2.ListClientCertificatesResponse(
            clients=map(codec.encode, cluster.client_certificates),
            with_replaced_root=names_with_replaced_root(cluster),
        )

    async def RevokeClientCertificate(
        self, request: scheduler_pb2.RevokeClientCertificateRequest, caller: Caller
    ) -> scheduler_pb2.RevokeClientCertificateResponse:
        name = required(request.name, "name")
        await self._client.write(caller, lambda tx: revoke_client_certificate(tx, name))
        log.info("client_certificate.revoked", name=name)
        return scheduler_pb2.RevokeClientCertificateResponse()

    async def IssueServerCertificate(
        self, request: scheduler_pb2.IssueServerCertificateRequest, caller: Caller
    ) -> scheduler_pb2.IssueServerCertificateResponse:
        view = await self._client.read()
        cluster = view.clusters.only()
        certificate = issue_server_certificate(
            cluster, cn=caller.new_id(), csr=request.csr, names=request.names, now=datetime.now(UTC)
        )
        return scheduler_pb2.IssueServerCertificateResponse(
            root=trusted_roots(cluster), certificate=certificate
        )


class Keys:
    """Rotates the network encryption keys on request (``overswarm.v1.Keys``)."""

    def __init__(self, client: StoreClient, clock: Clock) -> None:
        self._client = client
        self._clock = clock
        self._last_rotation: int | None = None

    async def RotateKeys(
        self, request: keys_pb2.RotateKeysRequest, caller: Caller
    ) -> keys_pb2.RotateKeysResponse:
        """Replace the oldest generation of network keys now."""
        now = self._clock.monotonic()
        previous = self._last_rotation
        if previous is not None and now - previous < MIN_ROTATION_INTERVAL:
            raise PreconditionError(
                "the keys were rotated a moment ago, and nodes learn one generation at a time; "
                f"try again in {MIN_ROTATION_INTERVAL // SECOND} seconds"
            )
        self._last_rotation = now
        try:
            clock = (await self._client.read()).clusters.only().encryption_key_lamport_clock
            view = await self._client.write(caller, lambda tx: rotate_network_keys(tx, clock))
        except BaseException:
            self._last_rotation = previous
            raise
        lamport_time = view.clusters.only().encryption_key_lamport_clock
        return keys_pb2.RotateKeysResponse(lamport_time=lamport_time)
