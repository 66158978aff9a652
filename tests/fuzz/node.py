"""What other machines send to port 7946 of a node, and containers to their name server."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final
from unittest import mock

from support.gossip.peer import NET, Peer, start_peer
from support.gossip.simulation import decode_frame
from support.samples.networks import local_network, network
from unit.gossip.test_hostile_input import PACKETS, STREAMS

from agent.balancer import Balancer
from agent.balancer.planner import ServiceTable, Update
from agent.balancer.rules import MESH_PORTS, PUBLISHED_PORTS, VIRTUAL_ADDRESSES
from agent.dns import messages, records
from agent.dns.names import NameTable
from agent.gossip.records import ENDPOINT_TABLE, PEER_TABLE, EndpointRecord, PeerRecord
from agent.gossip.swim import wire
from agent.keeper.orders import Briefing, StopOrders, StoppableTask, TaskProcesses
from agent.networks.files import GossipCache
from agent.networks.network import LocalNetwork
from agent.nft.table import replace_commands
from agent.places import HOST
from agent.ports import mesh_rules
from agent.ports.claims import MeshService, MeshTask
from agent.ports.lifecycle import HostUse, Status, advance
from agent.ports.mesh import RoutingMesh
from swarm import keeper_protocol
from swarm.errors import WireError
from swarm.model import PortConfig

_NFT: Final = re.compile(r"[\w\s.:/{},;@&=!<>()*\"|-]*")
"""What our nft commands consist of."""


def datagram(data: bytes) -> None:
    """Port 7946, UDP: a decrypted datagram, and what follows from it in the next seconds."""
    peer = start_peer()
    peer.node.db.join_network(NET)
    peer.add_members("n1", "n2")
    peer.receive(peer.keyring.encrypt(data, peer.nonce()))
    _let_time_pass(peer)
    assert peer.node.swim.me in peer.node.swim.members


def stream(data: bytes) -> None:
    """Port 7946, TCP: a decrypted frame."""
    peer = start_peer()
    peer.add_members("n1")
    try:
        frame = decode_frame(peer.node, peer.keyring.encrypt_frame(data, peer.nonce()))
    except WireError:
        return
    peer.node.serve_stream(frame, peer.now)
    _let_time_pass(peer)


def _let_time_pass(peer: Peer) -> None:
    for _ in range(2):
        while peer.node.work(peer.now):
            pass
        peer.now += 6
        peer.node.tick(peer.now)


def encrypted_datagram(data: bytes) -> None:
    """Port 7946, UDP: a datagram of anybody."""
    start_peer().receive(data)


def record(data: bytes) -> None:
    """A record in one of the two tables, from gossip to names and nft commands."""
    asyncio.run(_apply(data))  # the balancer asks the event loop for the time


async def _apply(data: bytes) -> None:
    table = (ENDPOINT_TABLE, PEER_TABLE)[data[0] & 1] if data else PEER_TABLE
    local, balancer, _ = _node()
    local.put_entry(table, "key", data[1:], "owner")
    services = balancer._networks[local.id].backends
    slots = {frontend: services.slots(frontend) for frontend in services.changed}
    texts = [_commands(ServiceTable(VIRTUAL_ADDRESSES).update(slots, services.gateways))]
    service = MeshService("", list(map(MeshTask, local.endpoints.rows.values())), {})
    texts.append(str(mesh_rules.task_elements(service).values()))
    for port, claim in service.claims().items():
        status = advance(Status(port=port), [claim], HostUse(), lambda _: ())
        backends = status.host_backends()
        for task in service.tasks:
            backends += status.router_backends("", service.backends_of(task).ports.get(port, ()))
        for backend in backends:
            balancer.put_backend(HOST, str(backend), backend)
    ports = balancer._networks[HOST].backends
    slots = {frontend: ports.slots(frontend) for frontend in ports.changed}
    texts.append(_commands(ServiceTable(PUBLISHED_PORTS).update(slots, {})))
    by_address = {port: targets for port, targets in slots.items() if port.address is not None}
    texts.append(_commands(ServiceTable(MESH_PORTS).update(by_address, {})))
    assert all(_NFT.fullmatch(text) for text in (texts[0], *texts[2:])), texts
    assert "%" not in texts[1]


def _commands(update: Update | None) -> str:
    if update is None or update.table is None:
        return ""
    return "\n".join(replace_commands(update.table, update.elements))


def _node() -> tuple[LocalNetwork, Balancer, RoutingMesh]:
    """Return a network with everything that its records reach, except for the kernel."""
    nothing: Any = None
    balancer = Balancer(nothing)
    vtep = ip_address("192.0.2.1")
    mesh = RoutingMesh(
        nothing, balancer, routers=Path("/nowhere"), vtep=vtep, taken=lambda _, __: False
    )
    cache = GossipCache(Path("/dev/null"))
    local = local_network(network(1), vtep=vtep, cache=cache)
    records.follow(NameTable(), local.endpoints)
    balancer.follow(local.endpoints)
    mesh.join(local.endpoints, ())
    balancer.add_network(local.id)
    return local, balancer, mesh


def query(data: bytes) -> None:
    """Port 53 in a container: a query, and a server's reply with the same bytes."""
    try:
        query = messages.parse_query_untrusted(data)
    except messages.BadQueryError:
        return
    addresses = [ip_address("10.0.1.2")] * 90
    answers = messages.address_records(query, addresses, 5)
    assert len(messages.reply_addresses(query, answers, query.udp_limit)) <= query.udp_limit
    messages.reply_pointer(query, query.name, 5, query.udp_limit)
    NameTable().lookup((NET,), query.name, "A")
    with suppress(WireError):
        messages.parse_reply_untrusted(data[:2] + b"\x80" + data[3:], query)


def stop_order(data: bytes) -> None:
    """Port 7946 without a daemon: anybody's request, and then one made with the key."""
    briefing = Briefing(node_id="n1", key=_KEEPER_KEY, host="", tasks={"t1": _STOPPABLE})
    processes = mock.Mock(spec=TaskProcesses)
    orders = StopOrders(briefing, {}, processes)
    assert orders.answer_untrusted(data, 0) is None
    assert not processes.mock_calls
    order = data + keeper_protocol._mac(_KEEPER_KEY, b"order", data)
    if answer := orders.answer_untrusted(order, 0):
        assert len(answer) < len(order)
        keeper_protocol.answer_untrusted(_KEEPER_KEY, order, answer)


_KEEPER_KEY: Final = bytes(range(keeper_protocol.KEY_SIZE))
_STOPPABLE: Final = StoppableTask(container_id="c", directory="", stop_signal="", grace=1)

TARGETS: Final = (datagram, stream, encrypted_datagram, record, query, stop_order)

_ENDPOINT: Final = EndpointRecord(
    name="a",
    service_name="s",
    virtual_ip="10.0.1.9",
    endpoint_ip="10.0.1.2",
    ingress_ports=(PortConfig(target_port=80, published_port=8080),),
)
_PEER: Final = PeerRecord(
    endpoint_ip="10.0.1.2/24", endpoint_mac="02:42:0a:00:01:02", tunnel_endpoint_ip="192.0.2.2"
)

EXAMPLES: Final = {
    "stop_order": [
        encode(b"", bytes(16), ["t1", "t2"])[:-32]
        for encode in (keeper_protocol.encode_order, keeper_protocol.encode_query)
    ],
    "datagram": [wire.encode_packet(each) for each in PACKETS],
    "stream": [wire.encode_stream(each) for each in STREAMS],
    "record": [b"\0" + _ENDPOINT.encode(), b"\1" + _PEER.encode()],
    "query": [bytes.fromhex("1234010000010000000000000161076261636b656e640000010001")],
}
"""Valid inputs, from which the fuzzer starts."""
