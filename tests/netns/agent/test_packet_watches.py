"""The doctor's test packets, and the watches that follow them, in a real namespace."""

import asyncio
import socket
import subprocess

import pytest
from support.waiting import until

from agent.diagnostics import packet_sender, watches
from swarm.errors import ExhaustedError, InvalidArgumentError, NotFoundError
from swarm.linux.netns import in_netns
from swarm.reports.packets import (
    MAX_PACKETS,
    TOKEN_BITS,
    Hook,
    Namespace,
    Packet,
    Reply,
    SendQuestion,
    WatchedNamespace,
    WatchQuestion,
)

BOX = Namespace(container_id="box")
RUN = 0x12345 << TOKEN_BITS


@pytest.fixture
def box(netns):
    run(netns, "ip link set lo up")
    return netns


def run(netns, command):
    return subprocess.check_output(["nsenter", f"--net={netns}", "sh", "-c", command], text=True)


async def start(following, box, number=RUN):
    question = WatchQuestion(run=number, namespaces=(WatchedNamespace(namespace=BOX),))
    return await following.start(question, {BOX: box}, "")


async def send(box, protocol, address, port):
    packet = Packet(token=RUN, container_id="box", protocol=protocol, address=address, port=port)
    question = SendQuestion(packets=(packet,), seconds=packet_sender.MAX_SECONDS)
    (facts,) = await packet_sender.send(question, {"box": box})
    return facts


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
async def test_a_server_answers_without_seeing_a_connection(box, address):
    with in_netns(box):
        server = socket.create_server(("", 80), family=socket.AF_INET6, dualstack_ipv6=True)
    with server:
        server.setblocking(False)
        assert (await send(box, "tcp", address, 80)).reply == Reply.ACCEPTED
        assert (await send(box, "tcp", address, 81)).reply == Reply.REFUSED
        assert (await send(box, "icmp", address, 0)).reply == Reply.ACCEPTED
        with pytest.raises(BlockingIOError):
            server.accept()


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
async def test_only_the_watch_keeps_a_datagram_from_its_server(box, address):
    following = watches.Watches()
    with in_netns(box):
        server = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    with server:
        server.bind(("", 53))
        server.setblocking(False)
        await start(following, box)
        await send(box, "udp", address, 53)
        await following.stop(RUN)
        with pytest.raises(BlockingIOError):
            server.recv(99)
        await send(box, "udp", address, 53)
        assert await asyncio.get_running_loop().sock_recv(server, 99)


async def test_a_sighting_names_the_rule_that_rejects_a_packet(box):
    chain = "chain c { type filter hook input priority 0; tcp dport 80 reject with tcp reset; }"
    run(box, f"nft 'table inet mine {{ {chain}; }}'")
    following = watches.Watches()
    await start(following, box)
    await send(box, "tcp", "127.0.0.1", 80)
    sightings = (await following.read(RUN)).sightings
    await following.stop(RUN)
    (request,) = (it for it in sightings if not it.is_reply)
    assert request.hook == Hook.INPUT
    assert request.drop.startswith("the rule 'tcp dport 80 reject with tcp reset' in chain c")


async def test_watches_are_limited_and_end_by_themselves(box, monkeypatch):
    following = watches.Watches()
    for slot in range(watches.MAX_WATCHES):
        await start(following, box, slot << TOKEN_BITS)
    with pytest.raises(ExhaustedError):
        await start(following, box)
    for slot in range(watches.MAX_WATCHES):
        await following.stop(slot << TOKEN_BITS)
    assert not run(box, "nft list tables")

    monkeypatch.setattr(watches, "LEASE", 0.2)
    await start(following, box)
    await until(lambda: not run(box, "nft list tables"))
    with pytest.raises(NotFoundError):
        await following.read(RUN)


async def test_what_has_ended_is_reported(box):
    following = watches.Watches()
    facts = await start(following, "/nonexistent")
    await following.stop(RUN)
    assert [it.namespace for it in facts.unwatched] == [BOX]
    assert (await send("/nonexistent", "tcp", "127.0.0.1", 80)).error
    assert (await send(box, "tcp", "192.0.2.1", 80)).has_no_route


PING = Packet(protocol="icmp", address="127.0.0.1")


@pytest.mark.parametrize(
    "question",
    [
        SendQuestion(packets=(PING,) * (MAX_PACKETS + 1), seconds=1),
        SendQuestion(packets=(PING,), seconds=packet_sender.MAX_SECONDS + 1),
        SendQuestion(packets=(Packet(protocol="gre", address="127.0.0.1"),), seconds=1),
        SendQuestion(packets=(Packet(protocol="tcp", address="1; flush ruleset"),), seconds=1),
        SendQuestion(
            packets=(Packet(protocol="tcp", address="127.0.0.1", port=1 << 16),), seconds=1
        ),
    ],
)
async def test_a_bad_query_is_refused(question):
    with pytest.raises(InvalidArgumentError):
        await packet_sender.send(question, {})
