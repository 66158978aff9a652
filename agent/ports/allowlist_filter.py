"""Enforces the allowlists of published ports on this host.

Allowlists come from the managers, but gossip and tasks open the ports. An allowlist must be in
place first. The mesh therefore publishes only ports that the managers have described, and a task
with a host-mode port starts only once its allowlist is in the kernel.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Container, Iterable, Iterator, Mapping
from itertools import chain
from pathlib import Path
from typing import Final, TypeAlias

import grpc

from agent.balancer.balancer import RETRY_DELAY
from agent.dataplane import Dataplane
from agent.keeper.guard import table_changed
from agent.keeper.keeper import SocketKeeper
from agent.keeper.protocol import GUARD, Held
from agent.lifecycle.supervision import RetryLoop, first_of
from agent.linux.netlink import NETLINK_NETFILTER
from agent.linux.subscription import NFTABLES_GROUP, subscribe
from agent.nft.table import Table, replace_commands
from agent.nft.writer import TableWriter
from agent.places import HOST
from agent.ports import allowlist_rules
from agent.ports.allowlist_rules import TABLE, Filter
from agent.ports.claims import Port, Prefixes
from agent.ports.directory import PortDirectory, host_ports
from agent.session.service import Session
from agent.watched import Watched
from swarm.api.overswarm.v1 import policy_pb2 as pb
from swarm.api.overswarm.v1.policy_pb2_grpc import PoliciesStub
from swarm.errors import HostError, SwarmError, UnimplementedError
from swarm.model import Task
from swarm.settings.allowlists import parse_lenient
from swarm.util.files import replace_file

FILES: Final = ("ports.json", "clients.nft")
"""Names of two files in the run directory: the saved ports, and the allowlists' nft script."""

LIST_TIMEOUT: Final = 10.0
"""Seconds that a new task waits for the managers' allowlists before using its own labels."""

Scopes: TypeAlias = dict[str, Prefixes | None]
"""The host addresses on which each service's allowlist applies to a port.

An empty tuple means all addresses, and None means none.
"""


class ClientFilter:
    """Restricts which client addresses can reach the published ports on this host.

    The managers send each port's allowlist, and this class keeps the nftables rules up to date.

    Attributes:
        update_mesh: updates the routing mesh, which then yields ports to tasks in host mode.
    """

    def __init__(
        self, dataplane: Dataplane, run_dir: Path, keeper: SocketKeeper | None = None
    ) -> None:
        self._dataplane = dataplane
        self._keeper = keeper
        saved, self._script = (run_dir / name for name in FILES)
        self.directory = PortDirectory(saved)
        self.updates = RetryLoop("allowlists", "clients.failed", RETRY_DELAY)
        self.update_mesh: Callable[[], Awaitable[object]] | None = None
        self._mesh: dict[Port, Scopes] = {}
        self._filters: dict[Port, list[Filter]] = {}
        self._watchers: list[Callable[[Collection[Port]], None]] = []
        self._is_current = Watched(value=False)
        self._has_table = Watched(value=False)
        self._is_written = False
        self._restored = asyncio.Event()
        self._lock = asyncio.Lock()

    def load(self) -> None:
        """Load the ports and allowlists that were saved before the agent restarted."""
        if not self.directory.load():
            self.directory.is_required = True
            self.directory.save()
        # The previous agent's rules may keep these ports open even if the mesh is not restored.
        for service_id, ports in self.directory.services.items():
            for port, described in ports.items():
                if described.in_mesh:
                    self._mesh.setdefault(port, {})[service_id] = described.prefixes
        self._refresh(self._mesh)
        for ports in self.directory.tasks.values():
            self._refresh(ports)

    @property
    def mesh_ports(self) -> Collection[Port]:
        """The ports that may be open in the routing mesh."""
        return self._mesh.keys()

    def restored(self) -> None:
        """Let :meth:`run` proceed, now that the routing mesh has restored its ports."""
        self._restored.set()

    def watch(self, callback: Callable[[Collection[Port]], None]) -> None:
        """Register a callback for changes to the directory.

        It receives the ports that a task has taken or released in host mode, if any.
        """
        self._watchers.append(callback)

    def keep_lists(self, service_id: str, ports: Iterable[Port]) -> None:
        """Retain the allowlists of ports that are about to open, even if managers remove them."""
        for port in ports:
            self._mesh.setdefault(port, {}).setdefault(service_id, None)

    def suspend_lists(self, port: Port) -> None:
        """Stop filtering a port that is known to be closed in the routing mesh."""
        self._mesh[port] = dict.fromkeys(self._mesh.get(port, ()))
        self._refresh([port])

    async def extend_lists(self, ports: Mapping[Port, Scopes]) -> None:
        """Install allowlists beside the present ones before ports open, or raise HostError."""
        for port, scopes in ports.items():
            for service_id, addresses in scopes.items():
                present = self._mesh.setdefault(port, {})
                present[service_id] = _union(present.get(service_id), addresses)
        self._refresh(ports)
        await self._write()

    async def replace_lists(self, ports: Mapping[Port, Scopes]) -> None:
        """Remove all other allowlists of these ports in the routing mesh, or raise HostError."""
        changed = [port for port, scopes in ports.items() if scopes != self._mesh.get(port)]
        for port, scopes in ports.items():
            self._mesh[port] = scopes
            if not scopes:
                del self._mesh[port]
        self._refresh(changed)
        await self._write()

    async def add_task(self, task: Task, *, is_running: bool = False) -> None:
        """Take a task's host-mode ports over from the routing mesh, and install their allowlists.

        For a task that is not running yet, wait until they are in the kernel, or raise HostError.
        """
        ports = host_ports(task)
        if not ports:
            return
        if not is_running:
            await self._is_current.until(lambda: self._is_current.value, LIST_TIMEOUT)
        self.directory.tasks[task.id] = ports
        self._task_changed(ports)
        if is_running:
            return
        await self._write()
        if self.update_mesh is not None and any(port in self._mesh for port in ports):
            await self.update_mesh()

    def remove_task(self, task_id: str) -> None:
        """Stop filtering the ports of a task whose container has ended."""
        if ports := self.directory.tasks.pop(task_id, None):
            self._task_changed(ports)

    def _task_changed(self, ports: Collection[Port]) -> None:
        self.directory.save()
        self._refresh(ports)
        for callback in self._watchers:
            callback(ports)

    def keep_tasks(self, task_ids: Container[str]) -> None:
        """Stop filtering for tasks not in ``task_ids``, which ended while the agent was down."""
        for task_id in [known for known in self.directory.tasks if known not in task_ids]:
            self.remove_task(task_id)

    async def run(self, session: Session) -> None:
        """Apply the managers' allowlists until cancelled. The table remains afterwards."""
        await self._restored.wait()
        async with asyncio.TaskGroup() as group:
            group.create_task(session.follow(self._read, self._ended))
            group.create_task(self._guard_table())
            await self.updates.run(self._write)

    async def destroy(self) -> None:
        """Remove the allowlist table when this node leaves the cluster."""
        self.directory.clear()
        await self.replace_lists({port: {} for port in (*self._mesh, *self._filters)})

    async def _read(self, channel: grpc.aio.Channel) -> None:
        async for message in PoliciesStub(channel).WatchPorts(pb.WatchPortsRequest()):
            self.received(message)

    def received(self, message: pb.WatchPortsResponse) -> None:
        """Apply an update of published ports from the managers."""
        self._refresh(self.directory.update(message, self._mesh))
        self._changed()

    def _ended(self, reason: SwarmError) -> None:
        self._is_current.set(False)
        if isinstance(reason, UnimplementedError):  # Docker's managers have no allowlists.
            self._refresh(self.directory.update(pb.WatchPortsResponse(complete=True), self._mesh))
            self.directory.is_required = False
            self.directory.save()
            self._changed()

    def _changed(self) -> None:
        self._is_current.set(True)
        self.updates.set()
        for callback in self._watchers:
            callback(())

    def _refresh(self, ports: Iterable[Port]) -> None:
        """Recompute the filters of some ports, and schedule a write if they have changed."""
        for port in ports:
            filters = list(self._filters_of(port))
            if filters != self._filters.pop(port, []):
                self._is_written = False
                self.updates.set()
            if filters:
                self._filters[port] = filters

    def _filters_of(self, port: Port) -> Iterator[Filter]:
        uses = []
        for service_id, addresses in self._mesh.get(port, {}).items():
            uses.append((self.directory.get(service_id, port), addresses))
        for own in self.directory.in_host_mode(port):
            uses.append((self.directory.get(own.service_id, port) or own, own.prefixes))
        for described, addresses in uses:
            if described is None or addresses is None:
                continue
            clients = parse_lenient(described.clients)
            if clients is not None:
                yield Filter(*port, addresses, clients)

    async def _write(self) -> None:
        async with self._lock:
            if self._is_written:
                return
            table = allowlist_rules.table(chain.from_iterable(self._filters.values()))
            self._save_script(table)  # Do this first: an earlier daemon's keeper may be using it.
            self._is_written = True  # a change during the write resets this
            try:
                if table is None:
                    await self._dataplane.tables(TableWriter.remove, HOST, TABLE)
                else:
                    await self._dataplane.tables(TableWriter.put, HOST, table, {})
            except BaseException:
                self._is_written = False
                raise
            self._has_table.set(table is not None)

    def _save_script(self, table: Table | None) -> None:
        """Save the nft script with which the keeper process restores the allowlists."""
        with contextlib.suppress(HostError):  # without the file, no keeper restores older lists
            if table is not None:
                replace_file(self._script, "\n".join(replace_commands(table, {})).encode())
                return
        self._script.unlink(missing_ok=True)

    async def _guard_table(self) -> None:
        """Restore the allowlist table immediately whenever another program changes it.

        The keeper process takes over this job while the agent is down.
        """
        with contextlib.suppress(SwarmError):  # the retry loop reports it
            await self._write()
        async for has_table in self._has_table:
            if not has_table:
                self._hold()
                continue
            with subscribe(NETLINK_NETFILTER, [NFTABLES_GROUP]) as subscription:
                self._hold(Held(GUARD, TABLE, str(self._script), (), (subscription,)))
                while self._has_table.value:
                    with contextlib.suppress(SwarmError):  # the regular repair reports it
                        await self._dataplane.tables(TableWriter.restore_guards, HOST)
                    removed = self._has_table.until(lambda: not self._has_table.value)
                    await first_of(table_changed(subscription, TABLE), removed)

    def _hold(self, *entries: Held) -> None:
        if self._keeper is not None:
            self._keeper.hold(GUARD, entries)


def _union(first: Prefixes | None, second: Prefixes | None) -> Prefixes | None:
    """Combine two sets of host addresses, in the notation of :data:`Scopes`."""
    if first is None:
        return second
    if second is None:
        return first
    if not first or not second:
        return ()
    return tuple(dict.fromkeys(first + second))
