"""Counts the work of a node's balancer and routing mesh while gossip changes remote tasks."""

import asyncio
import sys
from ipaddress import ip_address
from typing import NamedTuple
from unittest import mock

from agent.balancer import stale_connections
from agent.dataplane import RemoteEndpoint
from agent.gossip.records import EndpointRecord, PeerRecord
from agent.linux import conntrack
from agent.linux.netlink import NetlinkSocket
from agent.nft import direct
from support.namespaces import balancers, peers
from support.namespaces.dataplanes import planes
from swarm.linux.nftables import Nftables
from swarm.model import PortConfig, PortProtocol

PEER = "192.0.2.2"


class Work(NamedTuple):
    """``scripts`` counts transactions through libnftables, and ``calls`` the loop's functions."""

    scripts: int
    direct_transactions: int
    keys_and_values: int
    conntrack_searches: int
    calls: int


def start(number, service):
    """Return the changes to the endpoint table when task 10.0.1.NUMBER starts on the other node."""
    ip = f"10.0.1.{number}"
    peer = PeerRecord(endpoint_ip=f"{ip}/24", endpoint_mac=_mac(number), tunnel_endpoint_ip=PEER)
    return [("put_peer", ip, peer), ("put", ip, _record(ip, service))]


def stop(number, service):
    ip = f"10.0.1.{number}"
    draining = _record(ip, service, service_disabled=True)
    return [("put", ip, draining), ("remove", ip), ("put_peer", ip, None)]


def add_route(network_id, number):
    ip = ip_address(f"10.0.1.{number}")
    peer = RemoteEndpoint(
        network_id=network_id, ip=ip, prefixlen=24, mac=_mac(number), vtep=ip_address(PEER)
    )
    planes[-1].call("_call", peers.put_peer, peer)


def _mac(number):
    return f"02:42:0a:00:01:{number:02x}"


def _record(ip, service, **fields):
    port = PortConfig(protocol=PortProtocol.UDP, target_port=8000, published_port=30000 + service)
    return EndpointRecord(
        name=ip,
        service_id=f"service{service}",
        endpoint_ip=ip,
        virtual_ip=f"10.0.1.{200 + service}",
        ingress_ports=(port,),
        **fields,
    )


def measure(batches):
    """Apply batches of changes to the endpoint table, with an update after each."""
    return asyncio.run_coroutine_threadsafe(_measure(batches), planes[-1].loop).result(120)


async def _measure(batches):
    events = []
    transact = NetlinkSocket.transact
    with (
        mock.patch.object(Nftables, "run", autospec=True, side_effect=Nftables.run) as run,
        mock.patch.object(NetlinkSocket, "transact", autospec=True, side_effect=transact) as sent,
        mock.patch.object(direct, "_data", wraps=direct._data) as encoded,
        mock.patch.object(stale_connections, "conntrack", wraps=conntrack) as searches,
    ):
        sys.setprofile(lambda _frame, event, _arg: events.append(event))
        try:
            for batch in batches:
                for name, *arguments in batch:
                    getattr(balancers._tables[-1], name)(*arguments)
                await balancers._meshes[-1].update()
                await balancers._balancers[-1].flush_ports()
        finally:
            sys.setprofile(None)
    return Work(
        scripts=run.call_count,
        direct_transactions=sent.call_count,
        keys_and_values=encoded.call_count,
        conntrack_searches=searches.find.call_count + searches.find_to.call_count,
        calls=events.count("call") + events.count("c_call"),
    )


def found_entries(network_id, address):
    """Return the backends of the conntrack entries that a search for one address yields."""
    backends = [ip_address(address)]
    entries = planes[-1].call("run_in", network_id, lambda _: list(conntrack.find_to(backends)))
    return [str(entry.backend) for entry in entries]
