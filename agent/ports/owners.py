"""Runs the state machine of each port (:mod:`agent.ports.lifecycle`), and applies its results.

Only ports whose inputs have changed are visited, so the cost of an update does not depend on how
many other ports are published. Most changes of tasks leave their service's claims as they are, and
only update those tasks' backends.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import ip_address
from typing import Final

import structlog

from agent.balancer.backends import Backend
from agent.balancer.balancer import Balancer, MeshPorts, Scope
from agent.dataplane import Dataplane
from agent.linux.sockets import listeners
from agent.places import HOST
from agent.ports import lifecycle
from agent.ports.allowlist_filter import ClientFilter
from agent.ports.claims import Claim, Port, TaskBackends
from agent.ports.held_ports import HeldPorts
from agent.ports.host_listeners import HostListeners
from agent.ports.ipv6_relay import Ipv6Relay
from agent.ports.lifecycle import HostUse, State, Status
from agent.ports.mesh_rules import LOOPBACK
from agent.watched import Watched
from swarm.util.ip import IPAddress

_BATCH: Final = 512
"""Maximum number of ports that change in one step, which blocks the event loop."""

log = structlog.get_logger(component="mesh")


@dataclass(slots=True)
class _Entry:
    """A port's status and inputs, and the resources that it uses.

    Attributes:
        claims: the latest claims, by service ID.
        tasks: the gossip keys of the tasks that have the port.
        backends: what the balancer has, by table and task key. The host's have an empty key.
    """

    status: Status
    claims: dict[str, Claim] = field(default_factory=dict)
    sockets: dict[IPAddress, socket.socket | None] = field(default_factory=dict)
    tasks: set[str] = field(default_factory=set)
    backends: dict[tuple[Scope, str], Sequence[Backend]] = field(default_factory=dict)


class PortOwners:
    """Gives each port that the routing mesh wants to one owner. Async calls must not overlap.

    ``has_container(protocol, number)`` returns whether the agent publishes a port in host mode.

    Attributes:
        relay: the IPv6 relay, which the caller must run.
        is_waiting: whether :meth:`update` must be called regularly, with ``poll``.
    """

    def __init__(
        self,
        dataplane: Dataplane,
        balancer: Balancer,
        held: HeldPorts,
        clients: ClientFilter,
        *,
        has_container: Callable[[str, int], bool],
        relay_address: str,
    ) -> None:
        self._dataplane = dataplane
        self._balancer = balancer
        self._held = held
        self._clients = clients
        self._has_container = has_container
        self._listeners = HostListeners()
        self._entries: dict[Port, _Entry] = {}
        self._claims: dict[str, Mapping[Port, Claim]] = {}
        self._tasks: dict[str, TaskBackends] = {}
        self._outdated: set[Port] = set()
        self._outdated_tasks: dict[Port, set[str]] = {}
        self._unconfirmed: set[Port] = set()  # the kernel may still have their earlier rules
        self._waiting: set[Port] = set()
        self._needs_scan = False
        self._is_restoring = bool(clients.mesh_ports)
        self.relay = Ipv6Relay(relay_address, self._socket_at)
        self.is_waiting = Watched(value=False)
        for port in clients.mesh_ports:  # the previous agent may have left rules for these
            self._edit(port)

    def contested(self) -> list[Port]:
        """Return the ports that a service cannot have because of another user."""
        return [port for port in self._waiting if self._entries[port].status.is_contested]

    def set_claims(self, service_id: str, claims: Mapping[Port, Claim]) -> None:
        """Replace a service's claims. They take effect with the next :meth:`update`."""
        before = self._claims.pop(service_id, {})
        if claims:
            self._claims[service_id] = claims
        self._clients.keep_lists(service_id, claims)
        for port in before.keys() - claims.keys():
            del self._edit(port).claims[service_id]
        for port, claim in claims.items():
            if claim != before.get(port):
                self._edit(port).claims[service_id] = claim

    def set_backends(self, key: str, task: TaskBackends) -> None:
        """Replace a task's backends, after its service's claims. See :meth:`set_claims`."""
        before = self._tasks.pop(key, TaskBackends("", {}))
        if task.ports:
            self._tasks[key] = task
        for port in before.ports.keys() | task.ports.keys():
            entry = self._entries.get(port)
            if entry is None:  # its last claim was withdrawn earlier
                continue
            if port in task.ports:
                entry.tasks.add(key)
            else:
                entry.tasks.discard(key)
            self._outdated_tasks.setdefault(port, set()).add(key)

    def users_changed(self, ports: Iterable[Port]) -> None:
        """Note that host programs or host-mode tasks have started or stopped using ports."""
        self._outdated.update(port for port in ports if port in self._entries)

    def addresses_changed(self) -> None:
        """Note that the host has gained or lost an address."""
        for port, entry in self._entries.items():
            status = entry.status
            if status.spares_loopback or any(claim.prefixes for claim in status.claims):
                self._outdated.add(port)
                self._needs_scan = True

    async def update(self, router: MeshPorts, *, poll: bool = False) -> None:
        """Advance all outdated ports, and with ``poll`` also those that wait for another user."""
        if poll:
            self._outdated.update(filter(self._needs_retry, self._waiting))
        if poll or self._needs_scan or any(map(self._is_acquiring, self._outdated)):
            await self._scan()
        await self._confirm()
        while self._outdated:
            batch = sorted(self._outdated)
            # The first step replaces the previous agent's allowlists, so it must cover all ports.
            if not self._is_restoring:
                del batch[_BATCH:]
            self._outdated.difference_update(batch)
            try:
                await self._apply([self._advance(port) for port in batch], router)
            except BaseException:
                self._outdated.update(batch)
                raise
            self._is_restoring = False
            await self._confirm()
            await asyncio.sleep(0)
        await self._update_remaining_tasks(router)
        if poll:
            self.relay.retry()
        self.is_waiting.set(bool(self._waiting or self._unconfirmed))

    async def release(self) -> None:
        """Give up all ports. The host must already be disconnected from the ingress router."""
        await self.relay.close(self._entries)
        entries = self._entries
        self._entries = {}
        for ports in (self._outdated, self._unconfirmed, self._waiting):
            ports.clear()
        for mapping in (self._claims, self._tasks, self._outdated_tasks):
            mapping.clear()
        self.is_waiting.set(False)
        for port, entry in entries.items():
            entry.status = Status(port=port)
            for scope, key in tuple(entry.backends):
                self._set_backends(entry, scope, key, ())
        self._update_sockets(entries.values())
        await self._clients.replace_lists({port: {} for port in entries})

    def _edit(self, port: Port) -> _Entry:
        self._outdated.add(port)
        if port not in self._entries:
            was_spared = self._held.is_inherited(port.protocol, LOOPBACK[4], port.number)
            self._entries[port] = _Entry(Status(port=port, spares_loopback=was_spared))
        return self._entries[port]

    def _needs_retry(self, port: Port) -> bool:
        """Return whether a port waits for something that a scan of the listeners does not show."""
        entry = self._entries[port]
        status = entry.status
        if status.state is State.FREE:  # no service wants it, whoever else has it
            return False
        if status.owner is None and not status.task_services:
            return self._has_container(*port) != (status.state is State.HOST_MODE)
        return len(entry.sockets) < len(status.sockets())

    def _is_acquiring(self, port: Port) -> bool:
        """Return whether a service wants a port on addresses that the mesh does not hold yet."""
        entry = self._entries[port]
        if not entry.claims:
            return False
        claim = lifecycle.strongest(entry.claims.values())
        return not (entry.status.is_bound and lifecycle.has_same_addresses(entry.status, claim))

    async def _scan(self) -> None:
        """Find the ports on which host programs listen."""
        self._needs_scan = False
        sockets = await self._dataplane.run_in(HOST, lambda _: tuple(listeners()))
        own = self._held.inodes | self.relay.inodes
        programs = []
        for sock in sockets:
            if sock.inode not in own:
                use = self._use(Port(sock.protocol, sock.port))
                if sock.ip.is_loopback or not (use.has_container or use.task_services):
                    programs.append(sock)
        self.users_changed(self._listeners.update(programs, asyncio.get_running_loop().time()))

    def _use(self, port: Port) -> HostUse:
        return HostUse(
            programs=self._listeners.addresses(port),
            has_container=self._has_container(*port),
            task_services=self._clients.directory.services_in_host_mode(port),
        )

    def _advance(self, port: Port) -> Status:
        entry = self._entries[port]
        claims = tuple(entry.claims.values())
        within = self._balancer.host_addresses.within
        return lifecycle.advance(entry.status, claims, self._use(port), within)

    async def _apply(self, statuses: Sequence[Status], router: MeshPorts) -> None:
        """Move ports to their new statuses.

        A new allowlist is installed before anything opens. The previous one stays in force until
        :meth:`_confirm` knows that the previous rules are gone.
        """
        moved = []
        for status in statuses:
            entry = self._entries[status.port]
            has_new_sockets = entry.sockets.keys() != set(status.sockets())
            # The UDP relay shares the held socket, because two would each get half of the clients.
            shares_socket = has_new_sockets and status.port.protocol == "udp"
            if shares_socket or entry.status.relays() != status.relays():
                moved.append(status.port)
            if entry.status.state is State.FREE and _was_never_open(status):
                self._clients.suspend_lists(status.port)
        await self._clients.extend_lists({status.port: status.allowlists() for status in statuses})
        await self.relay.close(moved)
        entries = []
        for status in statuses:
            entry = self._entries[status.port]
            if status.is_contested and not entry.status.is_contested:
                log.warning(
                    "mesh.port.in_use", port=status.port.number, protocol=status.port.protocol
                )
            entry.status = status
            entries.append(entry)
        self._update_sockets(entries)
        for entry in entries:
            status = entry.status
            self._set_backends(entry, HOST, "", status.host_backends())
            keys = entry.tasks.union(self._outdated_tasks.pop(status.port, ()))
            self._update_tasks(entry, router, keys)
            self.relay.open(status.port, status.relays())
            self._unconfirmed.add(status.port)
            if status.is_waiting or self._needs_retry(status.port):
                self._waiting.add(status.port)
            else:
                self._waiting.discard(status.port)

    async def _confirm(self) -> None:
        """Write the changed ports to the kernel, and then remove their outdated allowlists."""
        if not self._unconfirmed or not await self._balancer.flush_ports():
            return
        allowlists = {}
        # An outdated port may have new claims, whose allowlists must be kept.
        for port in self._unconfirmed - self._outdated:
            status = self._entries[port].status
            allowlists[port] = status.allowlists()
            if status.is_changing_owner:
                self._outdated.add(port)
            elif status.state is State.FREE:
                del self._entries[port]
                self._outdated_tasks.pop(port, None)
        self._unconfirmed.clear()
        await self._clients.replace_lists(allowlists)

    async def _update_remaining_tasks(self, router: MeshPorts) -> None:
        """Pass on the changed tasks of the ports whose status stays the same."""
        count = 0
        while self._outdated_tasks:
            if count >= _BATCH:
                count = 0
                await asyncio.sleep(0)
            port, keys = self._outdated_tasks.popitem()
            self._update_tasks(self._entries[port], router, keys)
            count += len(keys)

    def _update_tasks(self, entry: _Entry, router: MeshPorts, keys: Iterable[str]) -> None:
        status = entry.status
        for key in keys:
            backends = []
            if key in entry.tasks:
                service_id, ports = self._tasks[key]
                backends = status.router_backends(service_id, ports[status.port])
            self._set_backends(entry, router, key, backends)

    def _set_backends(
        self, entry: _Entry, scope: Scope, key: str, backends: Sequence[Backend]
    ) -> None:
        before = entry.backends.pop((scope, key), ())
        if backends:
            entry.backends[scope, key] = backends
        if backends == before:
            return
        protocol, number = entry.status.port
        prefix = f"mesh {protocol} {number} {key}"
        for index in range(len(before)):
            # A lingering reject rule would refuse the clients of the port's next owner.
            self._balancer.remove_backend(scope, f"{prefix} {index}", linger=0.0)
        for index, backend in enumerate(backends):
            self._balancer.put_backend(scope, f"{prefix} {index}", backend)

    def _update_sockets(self, entries: Collection[_Entry]) -> None:
        for entry in entries:
            for address in entry.sockets.keys() - entry.status.sockets():
                sock = entry.sockets.pop(address)
                if sock is not None:
                    self._held.release(sock)
        self._held.park()  # the keeper's copies would block the new sockets
        for entry in entries:
            self._bind(entry)
        self._held.park()

    def _bind(self, entry: _Entry) -> None:
        status = entry.status
        if status.owner is None:
            return
        protocol, number = status.port
        for address in status.sockets() - entry.sockets.keys():
            try:
                entry.sockets[address] = self._held.bind(
                    protocol, address, number, free=True, shared=address.version == 6
                )
            except OSError as error:  # for example, an outgoing connection has the port for now
                log.debug("mesh.port.not_held", port=number, reason=str(error))
        if not status.is_bound and len(entry.sockets) == len(status.sockets()):
            entry.status = replace(status, is_bound=True)

    def _socket_at(self, protocol: str, address: str, number: int) -> socket.socket | None:
        return self._entries[Port(protocol, number)].sockets.get(ip_address(address))


def _was_never_open(status: Status) -> bool:
    """Return whether a program has a port that the previous agent would have held if it could."""
    is_kept = all(claim.has_sockets for claim in status.claims)
    return status.state is State.PROGRAM and status.is_contested and is_kept
