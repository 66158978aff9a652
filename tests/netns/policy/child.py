"""The balancer's child process, with policies and with functions that try many connections at once."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import importlib.util
import random
import selectors
import socket
import sys
import threading
import time
from pathlib import Path

from agent.endpoints import Member
from agent.nft.keeper import TableKeeper
from agent.places import HOST
from swarm.linux.netns import in_netns
from swarm.linux.nftables import Nftables

_spec = importlib.util.spec_from_file_location(
    "balancer_child", Path(__file__).parents[1] / "balancer" / "child.py"
)
_balancer = importlib.util.module_from_spec(_spec)
sys.modules["balancer_child"] = _balancer
_spec.loader.exec_module(_balancer)
base = _balancer.base

PATIENCE = 20.0
"""Seconds to wait for what must happen."""
AFTERMATH = 0.02
"""Seconds to wait for what must not happen, once everything else has."""


class GivenMembers:
    """The members of a network, as the test has set them."""

    def __init__(self, members):
        self.members, self.local = dict(members), {}
        self.member, self.addresses = self.members.get, self.members.keys

    def watch_members(self, changed):
        self.changed = changed


class NoSession:
    async def follow(self, read):
        await asyncio.Future()


_state = {}


def _in_loop(coroutine):
    return asyncio.run_coroutine_threadsafe(coroutine, base._planes[-1].loop).result(120)


def policy_start(path, network_id, members):
    """Start policies for the newest data plane, as a restarted agent would."""
    from agent.policy import Policies

    plane = base._planes[-1]

    async def start():
        policies = Policies(NoSession(), plane.plane, path)
        _state.update(policies=policies, members=GivenMembers(members), network=network_id)
        policies.add_network(network_id, _state["members"], adopted=True)
        policies.restored()
        task = asyncio.ensure_future(policies.run())
        plane.task.add_done_callback(lambda _: task.cancel())
        await policies.apply(network_id)
        await policies.apply(HOST)

    _in_loop(start())


def policy_update(message=None, members=None, limited=None):
    """Apply a message of the managers, changed members and limited containers; return the seconds it took."""
    from swarm.api.overswarm.v1.policy_pb2 import WatchPoliciesResponse

    async def update():
        start, given, policies = time.perf_counter(), _state["members"], _state["policies"]
        given.members |= members or {}
        if limited is not None:
            given.local = {
                interface: Member(owner=owner, local=True, outbound=(interface, rules))
                for interface, (owner, rules) in limited.items()
            }
        given.changed(members or ())
        if message is not None:
            await policies.received(WatchPoliciesResponse.FromString(message))
        await policies.apply(_state["network"])
        await policies.apply(HOST)
        return time.perf_counter() - start

    return _in_loop(update())


def policy_call(name, *args):
    found = getattr(_state["policies"], name)
    return found(*args) if callable(found) else found


def policy_admit(interface, answer):
    return _in_loop(_state["policies"].gate.admit(interface, answer))


def set_constants(module, **values):
    vars(importlib.import_module(module)).update(values)


def policy_check():
    """Compare the tables with the kernel now; return how often they have differed so far."""

    async def check():
        for scope in (_state["network"], HOST):
            await base._planes[-1].plane.tables(TableKeeper.check, scope)
        return base._planes[-1].plane.table_repairs["policy"]

    return _in_loop(check())


def dns_start(netns):
    """Serve DNS in a container, with a redirect that the newest data plane keeps."""
    from agent.dns.names import NameTable
    from agent.dns.service import DnsService

    async def start():
        dns, plane = DnsService(NameTable(), rng=random.Random(1)), base._planes[-1]
        dns.dataplane = plane.plane
        task = asyncio.ensure_future(dns.run())
        plane.task.add_done_callback(lambda _: task.cancel())
        await dns.ready.wait()
        await dns.serve("box", netns, networks=())

    _in_loop(start())


def assume_esp():
    """Accept encrypted networks in a kernel without ESP, which they need only once there are keys."""
    from agent.dataplane.drivers import ipsec

    ipsec.check_support = lambda _: None


@functools.cache
def _nftables(netns):
    with in_netns(netns):
        return Nftables()


def nft(netns, command):
    """Run a command as another program would; return what it prints, with handles."""
    return _nftables(netns).text(command)


# Traffic

_accepted = []


def echo(ports):
    """Echo on these TCP and UDP ports of all addresses."""
    selector = selectors.DefaultSelector()
    for port in ports:
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            server = socket.socket(socket.AF_INET6, kind)
            server.bind(("::", port))
            if kind == socket.SOCK_STREAM:
                server.listen(512)
            selector.register(server, selectors.EVENT_READ, kind == socket.SOCK_STREAM)

    def answer(sock, listens):
        if listens:
            _accepted.append(sock.accept()[0])
            selector.register(_accepted[-1], selectors.EVENT_READ, None)
        elif sock.type == socket.SOCK_DGRAM:
            sock.sendto(*sock.recvfrom(99))
        elif data := sock.recv(99):
            sock.send(data)
        else:
            raise ConnectionResetError

    def work():
        while True:
            for key, _ in selector.select():
                try:
                    answer(key.fileobj, key.data)
                except OSError:
                    if key.data is None:
                        selector.unregister(key.fileobj)
                        _accepted.remove(key.fileobj)
                        key.fileobj.close()

    threading.Thread(target=work, daemon=True).start()


def speak_first():
    """Send something on the latest accepted connection."""
    _accepted[-1].send(b"first")


_open = {}


def connect(targets, expected, *, reuse=False, silent=()):
    """Try (address, protocol, port) targets; return those that answer, and those that are refused with a reset.

    It waits for every TCP target except the ``silent`` ones, and for the ``expected`` answers of other protocols. With
    ``reuse``, it tries the connections that answered the last time instead of new ones.
    """
    selector, answered, reset = selectors.DefaultSelector(), set(), set()
    for target in targets:
        if reuse:
            sock = _open.pop(target)
            with contextlib.suppress(OSError):
                sock.send(_request(target))
        else:
            with contextlib.suppress(KeyError):
                _open.pop(target).close()
            sock = _socket(target)
        connecting = target[1] == "tcp" and not reuse
        selector.register(
            sock, selectors.EVENT_WRITE if connecting else selectors.EVENT_READ, target
        )
    awaited = {each for each in targets if each[1] == "tcp" or each in expected} - set(silent)
    deadline = time.monotonic() + PATIENCE
    while events := selector.select(
        deadline - time.monotonic() if awaited - answered - reset else AFTERMATH
    ):
        for key, event in events:
            sock, target = key.fileobj, key.data
            try:
                if event == selectors.EVENT_WRITE:
                    sock.send(b"x")
                    selector.modify(sock, selectors.EVENT_READ, target)
                    continue
                data = sock.recv(999)
                if not data:  # an earlier call has taken the error
                    raise ConnectionResetError
                if target[1] == "icmp" and data[20 if "." in target[0] else 0] not in {0, 129}:
                    continue
                answered.add(target)
                _open[target] = sock
                selector.unregister(sock)
            except OSError as error:
                if target[1] == "tcp" and isinstance(error, ConnectionError):
                    reset.add(target)
                selector.unregister(sock)
                sock.close()
    for key in list(selector.get_map().values()):
        key.fileobj.close()
    selector.close()
    return answered, reset


def _request(target):
    if target[1] != "icmp":
        return b"x"
    identifier = time.monotonic_ns().to_bytes(8, "big")[-2:]
    packet = bytes([8 if "." in target[0] else 128, 0, 0, 0]) + identifier + bytes(2)
    return packet[:2] + base.checksum(packet).to_bytes(2, "big") + packet[4:]


def _socket(target):
    address, protocol, port = target
    if protocol == "icmp":
        sock = socket.socket(base.family(address), socket.SOCK_RAW, 1 if "." in address else 58)
    else:
        kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
        sock = socket.socket(base.family(address), kind)
    sock.setblocking(False)
    sock.connect_ex((address, port))
    if protocol != "tcp":
        sock.send(_request(target))
    return sock


def hear(target):
    """Return what the server has sent on an open connection."""
    _open[target].settimeout(PATIENCE)
    try:
        return _open[target].recv(99)
    finally:
        _open[target].setblocking(False)


for _name, _function in list(globals().items()):
    if callable(_function) and getattr(_function, "__module__", "") == __name__:
        setattr(base, _name, _function)

if __name__ == "__main__":
    base.main(sys.argv[1])
