"""Sockets from one daemon to the next, with the real keeper process."""

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
from support.lab.releases import LAST, PROJECT, Release
from support.waiting import eventually

from agent.keeper import protocol, standby
from agent.keeper.keeper import SocketKeeper
from agent.keeper.kept_socket import KeptSocket
from agent.keeper.parking import QUEUE_SIZE
from agent.keeper.protocol import API, DNS, PORT, Held
from swarm.net.sockets import listen_unix

pytestmark = [pytest.mark.long, pytest.mark.netns]


@pytest.fixture
def netns(tmp_path):
    (path := tmp_path / "netns").touch()
    yield path
    for name in ("netns", "docker.sock"):  # this ends every keeper
        (tmp_path / name).unlink(missing_ok=True)


def udp_socket():
    udp = socket.socket(type=socket.SOCK_DGRAM)
    udp.bind(("127.0.0.1", 0))
    return udp


def server(key, netns):
    sockets = udp_socket(), socket.create_server(("127.0.0.1", 0))
    return Held(DNS, key, str(netns), [["n1"], ["192.0.2.53"]], sockets)


def described(entries):
    return [(*held[:4], [sock.getsockname() for sock in held.sockets]) for held in entries]


def start(run_dir):
    """Start a daemon; return its keeper and what it has inherited."""
    keeper = SocketKeeper(run_dir)
    keeper.take_over()
    return keeper, [held for kind in keeper.inherited.values() for held in kind.values()]


def leave(keeper, entries):
    """End a daemon; return the process of its keeper."""
    keeper.leave()
    for held in entries:
        held.close()
    return keeper._process


def test_the_next_daemon_gets_the_last_sockets_even_after_failed_starts(
    tmp_path, netns, monkeypatch
):
    monkeypatch.setattr(protocol, "KINDS", (*protocol.KINDS, "future"))
    (keeper, inherited), servers = start(tmp_path), [server(str(n), netns) for n in range(70)]
    assert inherited == []
    others = [Held("future", str(n), str(netns), [], [udp_socket()]) for n in range(3)]
    keeper.hold(DNS, servers)
    servers.pop().close()
    keeper.hold("future", others)
    wanted = described(servers + others)
    first = leave(keeper, servers + others)

    leave(*start(tmp_path))  # it fails before it has a keeper
    keeper, inherited = start(tmp_path)
    assert described(inherited) == wanted
    keeper.hold("future", [keeper.inherited["future"].pop(key) for key in "012"])
    second = leave(keeper, inherited)  # it fails before it serves DNS
    eventually(first.poll, 0)

    monkeypatch.undo()  # a release that does not know the kind
    keeper, inherited = start(tmp_path)
    assert described(inherited) == wanted[:-3]
    keeper.hold(DNS, [])
    eventually(second.poll, 0)
    assert list(tmp_path.iterdir()) == [netns]


@pytest.mark.parametrize("crashes", [False, True])
def test_a_change_sends_only_a_few_of_many_sockets_again(tmp_path, netns, crashes):
    keeper = SocketKeeper(tmp_path)
    ports = [Held(PORT, str(number), str(netns), [], [udp_socket()]) for number in range(100)]
    servers = {str(number): server(str(number), netns) for number in range(200)}
    keeper.hold(PORT, ports)
    keeper.hold(DNS, servers.values())
    gone = servers.pop("150")
    servers["new"] = server("new", netns)
    for changes in ({"150": None}, {"new": servers["new"]}):
        with mock.patch.object(socket, "send_fds", wraps=socket.send_fds) as send:
            keeper.change(DNS, changes)
        assert 0 < sum(len(call.args[2]) for call in send.call_args_list) <= 2 * QUEUE_SIZE
    address = gone.sockets[1].getsockname()
    gone.close()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(address)
    if crashes:
        keeper._disconnect()
    entries = [*servers.values(), *ports]
    wanted = described(entries)
    process = leave(keeper, entries)

    keeper, inherited = start(tmp_path)
    assert sorted(described(inherited)) == sorted(wanted)
    keeper.release(PORT)
    keeper.release(DNS)
    eventually(process.poll, 0)


def test_a_socket_that_is_no_longer_held_is_closed(tmp_path, netns):
    keeper, (gone, kept) = SocketKeeper(tmp_path), (server(key, netns) for key in "ab")
    keeper.hold(DNS, [gone, kept])
    keeper.hold(DNS, [kept])
    address = gone.sockets[1].getsockname()
    gone.close()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(address)
    process = leave(keeper, [kept])
    netns.unlink()
    eventually(process.poll, 0)


ECHO = """
import socket, sys
listener = socket.socket(fileno=int(sys.argv[-1]))
listener.settimeout(60)
client = listener.accept()[0]
client.send(b"served")
client.send(client.recv(1))
"""


async def test_the_keepers_api_process_outlives_a_daemon_that_fails_to_start(tmp_path, monkeypatch):
    monkeypatch.setattr(standby, "GRACE_SECONDS", 0)
    monkeypatch.setattr(standby, "POLL_SECONDS", 0.01)
    path, process = tmp_path / "docker.sock", standby.Standby(tmp_path)
    listener = listen_unix(path)
    held = Held(API, API, str(path), [[sys.executable, "-c", ECHO]], [listener])
    ended = await asyncio.create_subprocess_exec("true")
    await ended.wait()
    serve_api = partial(process.serve_api, daemon=ended.pid)
    with protocol.listen(tmp_path / protocol.CONTROL_SOCKET) as control:
        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            group.create_task(process.run([held], control, {API: serve_api}))
            for _ in range(2):
                reader, writer = await asyncio.open_unix_connection(path)
                with contextlib.closing(writer):
                    assert await reader.read(6) == b"served"
                    daemon = await asyncio.to_thread(start, tmp_path)
                    leave(*daemon)  # its start has failed
                    writer.write(b"?")
                    assert await reader.read() == b"?"
            path.unlink()


DAEMON = """
import pathlib, socket, sys
from agent.api.docker import DockerSocket
from agent.config import Options
from agent.keeper.keeper import SocketKeeper
from agent.keeper.protocol import Held
folder = pathlib.Path(sys.argv[1])
keeper = SocketKeeper(folder)
keeper.take_over()
api = DockerSocket(Options(run_dir=folder, engine=folder / "no.sock"), keeper)
api.open()
sockets = socket.socket(type=socket.SOCK_DGRAM), socket.create_server(("127.0.0.1", 0))
new_box = Held("dns", "box", str(folder / "netns"), ((), ()), sockets)
keeper.hold("dns", [box := keeper.inherited["dns"].pop("box", new_box)])
print(box.sockets[1].getsockname(), flush=True)
sys.stdin.read()
keeper.leave()
"""


def keepers(run_dir):
    commands = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            commands.append(path.read_text(errors="replace"))
    return sum(str(run_dir) in command and DAEMON not in command for command in commands)


def is_listening(path):
    with socket.socket(socket.AF_UNIX) as client:
        return client.connect_ex(str(path)) == 0


def test_sockets_survive_an_upgrade_and_a_downgrade(tmp_path, netns, capfd):
    """A package replaces the files in place, so a keeper runs the code of the other release."""
    trees = {"old": Release.extract(LAST, tmp_path / "old").source, "new": PROJECT}
    installed = tmp_path / "installed"
    capfd.readouterr()
    installed.symlink_to(trees["old"])
    path, mounted, addresses = tmp_path / "docker.sock", tmp_path / "mounted", set()
    for following in ("new", "old", "old"):
        with subprocess.Popen(
            [sys.executable, "-P", "-c", DAEMON, tmp_path],
            env=os.environ | {"PYTHONPATH": str(installed)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        ) as daemon:
            addresses.add(daemon.stdout.readline())
            if not mounted.exists():
                mounted.hardlink_to(path)  # holds on to the inode, as a bind mount does
            assert path.samefile(mounted)
            eventually(lambda: keepers(tmp_path), 1)
            installed.unlink()
            installed.symlink_to(trees[following])
        assert daemon.returncode == 0
    assert len(addresses) == 1
    assert is_listening(mounted)
    assert not capfd.readouterr().err


def test_a_kept_socket_passes_through_daemons_that_never_use_it(tmp_path):
    keeper = SocketKeeper(tmp_path)
    kept = KeptSocket(keeper, protocol.ESP, tmp_path)
    with udp_socket() as udp:
        address = udp.getsockname()
        kept.keep(udp)
    try:
        for _ in range(2):
            previous = keeper
            previous.leave()
            kept.socket.close()
            keeper = SocketKeeper(tmp_path)
            kept = KeptSocket(keeper, protocol.ESP, tmp_path)
            keeper.take_over()
            kept.take_over()
            assert kept.socket.getsockname() == address
            previous._process.wait(60)
    finally:
        kept.keep(None)
    with socket.socket(type=socket.SOCK_DGRAM) as again:
        again.bind(address)
