"""Enforces the allowlists of published ports on this host.

Allowlists come from the managers, but gossip and tasks open the ports. An allowlist must be in
place first. The mesh therefore publishes only ports that the managers have described, and a task
with a host-mode port starts only once its allowlist is in the kernel.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

import grpc

from agent.balancer.balancer import RETRY_DELAY
from agent.dataplane import Dataplane
from agent.keeper.guard import table_changed
from agent.keeper.handover import GUARD, Held
from agent.keeper.keeper import SocketKeeper
from agent.linux.netlink import NETLINK_NETFILTER
from agent.linux.subscription import NFTABLES_GROUP, subscribe
from agent.nft.keeper import TableKeeper
from agent.nft.table import Table, replace_commands
from agent.places import HOST
from agent.ports import allowlist_rules
from agent.ports.allowlist_rules import TABLE, Filter
from agent.ports.directory import PortDirectory, PortId, host_ports
from agent.session.service import Session
from agent.supervision import RetryLoop, first_of
from agent.watched import Watched
from swarm.api.overswarm.v1 import policy_pb2 as pb
from swarm.api.overswarm.v1.policy_pb2_grpc import PoliciesStub
from swarm.errors import HostError, SwarmError, UnimplementedError
from swarm.model import Task
from swarm.settings.allowlists import parse_lenient
from swarm.util.files import replace_file
from swarm.util.ip import IPNetwork

FILES: Final = ("ports.json", "clients.nft")
"""Names of two files in the run directory: the saved ports, and the allowlists' nft script."""

LIST_TIMEOUT: Final = 10.0
"""Seconds that a new task waits for the managers' allowlists before using its own labels."""


class ClientFilter:
    """Keeps the host's nftables allowlists in sync with the managers' published ports."""

    def __init__(
        self, dataplane: Dataplane, run_dir: Path, keeper: SocketKeeper | None = None
    ) -> None:
        self._dataplane = dataplane
        self._keeper = keeper
        saved, self._script = (run_dir / name for name in FILES)
        self.directory = PortDirectory(saved)
        self.updates = RetryLoop("allowlists", "clients.failed", RETRY_DELAY)
        self._mesh: Mapping[PortId, tuple[IPNetwork, ...] | None] = {}
        self._watchers: list[Callable[[], None]] = []
        self._is_current = Watched(value=False)
        self._has_table = Watched(value=False)
        self._written: list[Filter] | None = None
        self._restored = asyncio.Event()
        self._lock = asyncio.Lock()

    def load(self, *, has_networks: bool) -> None:
        """Load the ports and allowlists that were saved before the agent restarted.

        Compatibility with 0.3 and earlier: these agents saved networks but no ports, and had no
        allowlists. Their ports stay open without waiting for the managers.
        """
        if not self.directory.load():
            self.directory.is_required = not has_networks or self._script.exists()
            self.directory.save()
        # The previous agent's rules may keep these ports open even if the mesh is not restored.
        ports = self.directory.ports.values()
        self._mesh = {port.id: port.prefixes for port in ports if port.in_mesh}

    def restored(self) -> None:
        """Let :meth:`run` proceed, now that the routing mesh has restored its ports."""
        self._restored.set()

    def watch(self, callback: Callable[[], None]) -> None:
        """Register a callback that runs when the managers' published ports change."""
        self._watchers.append(callback)

    def keep_lists(self, ports: Iterable[PortId]) -> None:
        """Retain the allowlists of ports that are about to open, even if managers remove them."""
        self._mesh = {**dict.fromkeys(ports), **self._mesh}

    async def filter_mesh(self, ports: Mapping[PortId, tuple[IPNetwork, ...] | None]) -> None:
        """Install the allowlists of the routing mesh's ports, or raise HostError.

        Call this before opening the ports. ``ports`` maps each port to its host addresses: an empty
        tuple for all addresses, or None if the port is unavailable.
        """
        self._mesh = ports
        await self._write()

    async def add_task(self, task: Task, *, is_running: bool = False) -> None:
        """Install the allowlists of a task's host-mode ports.

        For a task that is not running yet, wait until they are in the kernel, or raise HostError.
        """
        ports = host_ports(task)
        if not ports:
            return
        if not is_running:
            await self._is_current.until(lambda: self._is_current.value, LIST_TIMEOUT)
        self.directory.tasks[task.id] = ports
        self.directory.save()
        self.updates.set()
        if not is_running:
            await self._write()

    def remove_task(self, task_id: str) -> None:
        """Stop filtering the ports of a task whose container has ended."""
        if self.directory.tasks.pop(task_id, None):
            self.directory.save()
            self.updates.set()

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
        await self.filter_mesh({})

    async def _read(self, channel: grpc.aio.Channel) -> None:
        async for message in PoliciesStub(channel).WatchPorts(pb.WatchPortsRequest()):
            self.received(message)

    def received(self, message: pb.WatchPortsResponse) -> None:
        """Apply an update of published ports from the managers."""
        self.directory.update(message, self._mesh)
        self._changed()

    def _ended(self, reason: SwarmError) -> None:
        self._is_current.set(False)
        # Compatibility with 0.3 and earlier: these managers, like Docker's, have no allowlists.
        if isinstance(reason, UnimplementedError):
            self.directory.update(pb.WatchPortsResponse(complete=True), self._mesh)
            self.directory.is_required = False
            self.directory.save()
            self._changed()

    def _changed(self) -> None:
        self._is_current.set(True)
        self.updates.set()
        for callback in self._watchers:
            callback()

    def _filters(self) -> Iterator[Filter]:
        known = self.directory.ports
        ports = [(known[key], where) for key, where in self._mesh.items() if key in known]
        for task_ports in self.directory.tasks.values():
            ports += ((known.get(port.id, port), port.prefixes) for port in task_ports)
        for port, addresses in ports:
            clients = parse_lenient(port.clients)
            if addresses is not None and clients is not None:
                yield Filter(port.protocol, port.number, addresses, clients)

    async def _write(self) -> None:
        async with self._lock:
            filters = list(self._filters())
            if filters == self._written:
                return
            table = allowlist_rules.table(filters)
            self._written = None
            self._save_script(table)  # first, because an earlier daemon's keeper may be using it
            if table is None:
                await self._dataplane.tables(TableKeeper.remove, HOST, TABLE)
            else:
                await self._dataplane.tables(TableKeeper.put, HOST, table, {})
            self._written = filters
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
                        await self._dataplane.tables(TableKeeper.restore_guards, HOST)
                    removed = self._has_table.until(lambda: not self._has_table.value)
                    await first_of(table_changed(subscription, TABLE), removed)

    def _hold(self, *entries: Held) -> None:
        if self._keeper is not None:
            self._keeper.hold(GUARD, entries)
