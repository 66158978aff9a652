"""A host with everything that publishes ports, wired as in the agent, and programs of its own."""

import asyncio
import contextlib
import itertools
import socket
import sys
from ipaddress import ip_interface
from unittest import mock

from agent.balancer import Balancer
from agent.endpoints import EndpointTable
from agent.keeper.keeper import SocketKeeper
from agent.lifecycle.supervision import cancel
from agent.nft import compare
from agent.ports import host_listeners
from agent.ports.allowlist_filter import ClientFilter
from agent.ports.held_ports import HeldPorts
from agent.ports.hostports import HostPort, HostPorts
from agent.ports.mesh import RoutingMesh
from support.namespaces.dataplanes import planes
from support.namespaces.packets import PATIENCE
from swarm.api.overswarm.v1.policy_pb2 import WatchPortsResponse
from swarm.errors import ConflictError

REFUSED, SILENT = "refused", "silent"

_hosts = []
_source_ports = itertools.count(21000)  # a reused port would continue an earlier UDP flow


def create(settings, network):
    host_listeners.MEMORY = 0.0
    _hosts.append(PortHost(settings, network))
    call("start")


def call(name, *args):
    """Call a method of the :class:`PortHost` in the data plane's event loop."""
    work = getattr(_hosts[-1], name)(*args)
    return asyncio.run_coroutine_threadsafe(work, planes[-1].loop).result(200)


def probe(protocol, address, number, source="", expected=None):
    """Return the name of the server that answers, or REFUSED or SILENT."""
    with _socket(protocol, address) as sock:
        sock.settimeout(0.02 if expected == SILENT else PATIENCE)
        sock.bind((source, next(_source_ports)))
        try:
            sock.connect((address, number))
            if protocol == "udp":
                sock.send(b"?")
            return sock.recv(99).decode().partition(" ")[0]
        except ConnectionError:
            return REFUSED
        except TimeoutError:
            return SILENT


def _socket(protocol, address):
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    return socket.socket(family, socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM)


class PortHost:
    def __init__(self, settings, network):
        self.settings = settings
        self.endpoints = EndpointTable(network, settings.vtep)
        self.keeper = SocketKeeper(settings.run_dir)
        self.programs = {}
        self.containers = {}

    async def start(self):
        plane, run_dir = planes[-1].plane, self.settings.run_dir
        self.balancer = Balancer(plane)
        self.held = HeldPorts(self.keeper, run_dir)
        self.clients = ClientFilter(plane, run_dir)
        self.clients.load()
        self.ports = HostPorts(plane, self.balancer, self.held)
        self.mesh = RoutingMesh(
            plane,
            self.balancer,
            routers=run_dir / "netns",
            vtep=self.settings.vtep,
            taken=self.ports.holds,
            held=self.held,
            clients=self.clients,
        )
        self.running = [asyncio.create_task(part.run()) for part in (self.mesh, self.balancer)]
        with self.balancer.restoring_ports():
            for key, arguments in self.containers.items():
                self.ports.publish(key, *arguments)
            self.mesh.join(self.endpoints, [ip_interface("10.0.1.3/24")])
            await self.mesh.update()
        self.held.restored()

    async def stop(self):
        async with self.mesh._lock:
            for task in self.running:
                await cancel(task)
        self.held.close()

    async def close(self):
        await self.stop()
        self.keeper.stop()

    async def settle(self):
        """Do now what the agent's loops and polls would do within a second."""
        self.mesh._next_poll = 0.0
        await self.mesh.update()
        await self.clients._write()
        assert await self.balancer.flush_ports()
        assert not self.mesh.updates.error
        assert not any(task.done() for task in self.running)

    async def describe(self, services, complete=True):
        self.clients.received(WatchPortsResponse(complete=complete, services=services))

    async def set_task(self, key, record):
        if record is None:
            self.endpoints.remove(key, local=True)
        else:
            self.endpoints.put(key, record, local=True)

    async def count_calls(self, key, records):
        """Return how many functions the event loop calls while a task goes through ``records``."""
        events = []
        sys.setprofile(lambda _frame, event, _arg: events.append(event))
        try:
            for record in records:
                await self.set_task(key, record)
                self.mesh._next_poll = asyncio.get_running_loop().time() + 3600
                await self.mesh.update()
        finally:
            sys.setprofile(None)
        return events.count("call") + events.count("c_call")

    async def listed_tables(self):
        """Run the periodic check, and return the names of the tables that it had to list."""
        with mock.patch.object(compare, "read", wraps=compare.read) as read:
            await planes[-1].plane.check()
        return {call.args[1].name for call in read.call_args_list}

    async def start_engine_task(self, task, protocol, number):
        """Start a task in host mode, whose port an engine binds at once."""
        await self.describe({}, complete=False)
        await self.clients.add_task(task)
        return await self.listen("engine", protocol, "::", number)

    async def stop_engine_task(self, task_id):
        await self.hang_up("engine")
        self.clients.remove_task(task_id)

    async def publish(self, key, port, address):
        arguments = [HostPort.parse(port)], [address]
        with contextlib.suppress(ConflictError):
            self.ports.publish(key, *arguments)
            self.containers[key] = arguments
        return key in self.containers

    async def withdraw(self, key):
        del self.containers[key]
        self.ports.withdraw(key)

    async def listen(self, name, protocol, address, number):
        """Start a program that answers with its name, and return whether it got the port."""
        sock = _socket(protocol, address)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, protocol == "tcp")
        try:
            sock.bind((address, number))
            if protocol == "tcp":
                sock.listen()
        except OSError:
            sock.close()
            return False

        def answer():
            if protocol == "udp":
                sock.sendto(name.encode(), sock.recvfrom(99)[1])
                return
            with sock.accept()[0] as connection:
                connection.send(name.encode())

        asyncio.get_running_loop().add_reader(sock, answer)
        self.programs[name] = sock
        return True

    async def hang_up(self, name):
        with self.programs.pop(name) as sock:
            asyncio.get_running_loop().remove_reader(sock)
