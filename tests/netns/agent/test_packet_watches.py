"""The doctor's test packets, and the watches that follow them, in a real namespace."""

import asyncio
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.waiting import eventually, until

from agent.dataplane.drivers import trace_table
from agent.diagnostics import connections, packet_sender, watches
from swarm.errors import ExhaustedError, InvalidArgumentError, NotFoundError
from swarm.linux.netns import in_netns
from swarm.linux.nftables import Nftables
from swarm.reports.facts import Target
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


async def test_a_watch_removes_its_table_before_its_socket_closes(box, monkeypatch):
    """The socket closes in the background, and the next watch may need the table's name at once."""
    unclosed = []
    following = watches.Watches()
    await start(following, box)
    with monkeypatch.context() as patch:
        patch.setattr(Nftables, "close", lambda nft: unclosed.append(nft))  # noqa: PLW0108
        await following.stop(RUN)
    assert run(box, "nft list tables") == ""
    for nft in unclosed:
        nft.close()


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


@pytest.mark.parametrize(("is_brief", "hook"), [(True, Hook.ARRIVED), (False, Hook.DELIVERED)])
async def test_a_brief_watch_reports_only_the_arrival(box, is_brief, hook):
    following = watches.Watches()
    watched = WatchedNamespace(namespace=BOX, is_brief=is_brief)
    await following.start(WatchQuestion(run=RUN, namespaces=(watched,)), {BOX: box}, "")
    assert (await send(box, "tcp", "127.0.0.1", 80)).reply == Reply.REFUSED
    sightings = (await following.read(RUN)).sightings
    await following.stop(RUN)
    assert [it.hook for it in sightings] == [hook, hook]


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


KILLED_DAEMON = """
import os
from agent.dataplane.drivers.trace_table import TraceTable
table = TraceTable("overswarm-watch0", [], {})
table.open()
print(table.nft.tables(), flush=True)
os.kill(os.getpid(), 9)
"""


def test_a_table_ends_with_a_daemon_that_is_killed(box):
    if subprocess.call(["nsenter", f"--net={box}", "nft", "table inet t { flags owner; }"]):
        pytest.skip("tables cannot have an owner")
    command = ["nsenter", f"--net={box}", sys.executable, "-c", KILLED_DAEMON]
    daemon = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    assert (daemon.returncode, daemon.stdout) == (-9, "[('inet', 'overswarm-watch0')]\n")
    eventually(lambda: run(box, "nft list tables"), lambda tables: not tables)


async def test_a_table_needs_no_owner_and_replaces_a_leftover(box, monkeypatch):
    real = Nftables.run  # An old nftables rejects the flag like any other unknown word.
    monkeypatch.setattr(Nftables, "run", lambda nft, text: real(nft, text.replace("owner", "odd")))
    run(box, "nft 'table inet overswarm-watch0 { chain stale {}; }'")
    following = watches.Watches()
    assert not (await start(following, box)).unwatched
    listing = run(box, "nft list ruleset")
    await following.stop(RUN)
    assert "nftrace" in listing
    assert "stale" not in listing
    assert not run(box, "nft list tables")


def test_only_our_leftovers_are_removed(box):
    for name in ("overswarm-watch3", "overswarm-watch-tunnels", "overswarm"):
        run(box, f"nft add table inet {name}")
    with in_netns(box), Nftables() as nft:
        trace_table.remove_leftovers(nft)
        assert nft.tables() == [("inet", "overswarm")]


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
async def test_a_full_size_ping_has_the_size_of_the_mtu(box, address):
    chain = "chain c { type filter hook output priority 0; meta length != 1401 drop; }"
    run(box, f"ip link set lo mtu 1401; nft 'table inet mine {{ {chain}; }}'")
    place = connections.Place(netns=box, interface="lo")
    full = await connections.connect(place, Target(protocol="icmp", host=address, full_size=True))
    small = await connections.connect(place, Target(protocol="icmp", host=address))
    assert (full.error, small.error) == ("", "Operation not permitted")


@pytest.mark.parametrize("protocol", ["tcp", "udp", "icmp"])
async def test_a_silent_target_gives_no_answer(box, protocol, monkeypatch):
    monkeypatch.setattr(connections, "TIMEOUT", 0.1)
    run(box, "nft 'table inet mine { chain c { type filter hook input priority 0; drop; }; }'")
    target = Target(protocol=protocol, host="127.0.0.1", port=80)
    assert (await connections.connect(connections.Place(netns=box), target)).error == "no answer"


@pytest.mark.parametrize("protocol", ["tcp", "udp", "icmp", "dns"])
async def test_waiting_for_a_thread_does_not_use_up_the_timeout(box, protocol, monkeypatch):
    loop = asyncio.get_running_loop()
    now, late = loop.time, 0

    class BusyPool(ThreadPoolExecutor):
        def submit(self, *args):
            nonlocal late
            late += 10 * connections.TIMEOUT
            return super().submit(*args)

    monkeypatch.setattr(loop, "time", lambda: now() + late)
    loop.set_default_executor(BusyPool())
    target = Target(protocol=protocol, host="web" if protocol == "dns" else "127.0.0.1", port=80)
    facts = await connections.connect(connections.Place(netns=box), target)
    assert facts.error == ("" if protocol == "icmp" else "Connection refused")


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
