"""A new leader decides with everything that the previous leader committed."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from manager.rpc.access import Caller
from manager.rpc.ca import NodeCA
from manager.rpc.membership import NEW_MEMBER, RAFT_ID_KEY, RaftMembership
from manager.rpc.requests import StoreClient
from manager.store import Store, TableId
from manager.store.log_format import StoreAction, StoreChange, StoreTransaction, encode_entry
from swarm.api import codec
from swarm.api.docker.swarmkit import ca_pb2, membership_pb2
from swarm.identity.certs import Identity, PeerIdentity, Role
from swarm.model import Certificate, IssuanceState, IssuanceStatus, Node, NodeRole, NodeSpec

CALLER = Caller(
    peer=PeerIdentity(
        address="192.0.2.9:1",
        identity=Identity(node_id="n1", cluster_id="c", role=Role.MANAGER),
    ),
    metadata={RAFT_ID_KEY: NEW_MEMBER},
)


class ReachedError(Exception):
    """The checks of the call have passed."""


@pytest.fixture
def client() -> StoreClient:
    """A store that only contains node n1, a manager, after the read barrier."""
    store = Store(clock_ns=lambda: 1)
    certificate = Certificate(
        role=NodeRole.MANAGER,
        status=IssuanceStatus(state=IssuanceState.ISSUED),
        certificate=b"chain",
        cn="n1",
    )
    node = Node(
        id="n1",
        spec=NodeSpec(desired_role=NodeRole.MANAGER),
        role=NodeRole.MANAGER,
        certificate=certificate,
    )
    change = StoreChange(
        action=StoreAction.CREATE, table=TableId.NODE, id="n1", object=codec.dumps(node)
    )
    transaction = StoreTransaction(id=b"earlier leader", time=1, changes=(change,))
    entry = encode_entry([codec.encode(transaction)])

    async def barrier() -> None:
        if store.index == 0:
            store.apply(1, entry)

    return StoreClient(store=store, read_barrier=barrier)


async def test_a_certificate_issued_by_another_leader_is_found(client: StoreClient) -> None:
    request = ca_pb2.NodeCertificateStatusRequest(node_id="n1")
    response = await NodeCA(client).NodeCertificateStatus(request, CALLER)
    assert response.certificate.certificate == b"chain"


async def test_a_manager_promoted_by_another_leader_can_join(client: StoreClient) -> None:
    class Raft:
        @property
        def status(self) -> Any:
            raise ReachedError

    async def check_health(_: str, __: str) -> None:
        raise AssertionError("too late")

    request = membership_pb2.JoinRequest(addr="192.0.2.9:2377")
    raft: Any = Raft()
    with pytest.raises(ReachedError):
        await RaftMembership(client, raft, dict, check_health, asyncio.Lock()).Join(request, CALLER)
