"""The sockets of DNS servers from one daemon to the next, with the real keeper process."""

import os
import socket

import pytest
from support.waiting import eventually

from agent.dns.keeper import Keeper, Parked

pytestmark = [pytest.mark.long, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]


def server(key, netns):
    udp, tcp = socket.socket(type=socket.SOCK_DGRAM), socket.create_server(("127.0.0.1", 0))
    udp.bind(("127.0.0.1", 0))
    return Parked(key, str(netns), ("n1",), ("192.0.2.53",), udp, tcp)


def described(servers):
    return {(*each[:4], each.udp.getsockname(), each.tcp.getsockname()) for each in servers}


def leave(keeper, servers):
    """End a daemon; return the process of its keeper."""
    process = keeper._running[0]
    keeper.leave()
    for each in servers:
        each.close()
    return process


def test_the_next_daemon_gets_the_last_servers_even_after_a_failed_start(tmp_path):
    first, servers = Keeper(tmp_path), [server(str(n), tmp_path) for n in range(70)]
    assert first.take_over() == {}
    first.park(servers)
    servers.pop().close()
    first.park(servers)
    assert (tmp_path / "dns.sock").stat().st_mode & 0o777 == 0o600
    wanted = described(servers)
    process = leave(first, servers)
    for end in (Keeper.leave, Keeper.relieve):
        successor = Keeper(tmp_path)
        inherited = successor.take_over().values()
        assert described(inherited) == wanted
        end(successor)
        for each in inherited:
            each.close()
    eventually(process.poll, 0)


def test_the_keeper_ends_with_the_last_container(tmp_path):
    keeper, netns = Keeper(tmp_path), tmp_path / "netns"
    netns.touch()
    servers = [server("box", netns)]
    keeper.park(servers)
    process = leave(keeper, servers)
    netns.unlink()
    eventually(process.poll, 0)
