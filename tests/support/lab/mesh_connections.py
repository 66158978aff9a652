"""Connections to a published port that must survive an upgrade."""

import socket
from contextlib import ExitStack, contextmanager
from functools import partial

from support.waiting import eventually
from swarm.linux.netns import in_netns


@contextmanager
def open_connections(lab, hosts, port):
    """Begin a request through each node's routing mesh, and finish it after the block."""
    with ExitStack() as stack:
        clients = []
        for host in hosts:
            address = lab.state.require(host).address
            fetch = partial(
                lab.run, "m1", "curl", "-sf", "-m5", "--noproxy", "*", f"{address}:{port}"
            )
            eventually(fetch, lambda result: result.returncode == 0)
            with in_netns(lab.state.netns("m1")):
                clients.append(stack.enter_context(socket.create_connection((address, port), 30)))
            clients[-1].sendall(b"GET / HTTP/1.0\r\n")
        yield
        for client in clients:
            client.sendall(b"\r\n")
            assert b" 200 " in client.recv(64)
