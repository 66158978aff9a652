"""Maintains Docker's copies of the swarm networks that are attachable or used by local tasks."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import structlog

from agent.engines import stale_endpoints
from agent.engines.busy import skipping_busy
from agent.engines.docker import Docker, EngineNetwork
from agent.engines.plugin import NAME
from agent.engines.subnets import SharedSubnets
from agent.networks.network import is_overlay, overlay_network
from agent.watched import Watched, wait_for
from swarm.contract import PREDEFINED_LABEL
from swarm.docker.client import EngineError
from swarm.docker.containers import endpoints_of
from swarm.docker.network_copies import copy_name, original_name
from swarm.errors import ConflictError, HostError, SwarmError
from swarm.model import Annotations, Network, NetworkAttachment, NetworkSpec
from swarm.util.disk import on_disk
from swarm.util.ip import parse_interface

SYNC_RETRY: Final = 10.0
"""Retry interval after the engine has refused to create or remove a network, in seconds."""

REPLACE_SECONDS: Final = 10.0
"""Maximum time for which the removal of a copy waits for its replacement, in seconds."""

LAN_DRIVERS: Final = frozenset({"ipvlan", "macvlan"})
"""Drivers of node-local networks whose containers reach those on other nodes."""

log = structlog.get_logger(component="engines")


class _Listing(NamedTuple):
    """The engine's networks, and the numbers of changes that were known before their request."""

    networks: Sequence[EngineNetwork]
    changes: tuple[int, int]


class _Records:
    """The swarm's IDs of node-local networks by the engine's IDs, with one file for each."""

    def __init__(self, directory: Path) -> None:
        self.swarm_ids: dict[str, str] = {}
        self._directory = directory
        self._is_loaded = False
        self._loading = asyncio.Lock()

    async def load(self) -> None:
        """Read the files, unless that has been done."""
        async with self._loading:
            if not self._is_loaded:
                self.swarm_ids = await on_disk(self._read)
                self._is_loaded = True

    def _read(self) -> dict[str, str]:
        swarm_ids = {}
        for path in self._directory.glob("*"):
            with contextlib.suppress(OSError, ValueError):
                swarm_ids[path.name] = path.read_text(encoding="ascii")
        return swarm_ids

    async def add(self, engine_id: str, swarm_id: str) -> None:
        def write() -> None:
            self._directory.mkdir(parents=True, exist_ok=True)
            (self._directory / engine_id).write_text(swarm_id, encoding="ascii")

        self.swarm_ids[engine_id] = swarm_id
        try:
            # The engine has the network, so it needs its file even if the caller is cancelled.
            await asyncio.shield(on_disk(write))
        except OSError as error:
            del self.swarm_ids[engine_id]
            raise HostError(f"cannot write to {self._directory}: {error.strerror}") from error

    async def remove(self, engine_id: str) -> None:
        if self.swarm_ids.pop(engine_id, None) is not None:
            with contextlib.suppress(OSError):
                await on_disk((self._directory / engine_id).unlink)


class EngineNetworks:
    """Creates and removes networks in one Docker engine.

    Args:
        docker: the engine.
        records: a directory with one file for each node-local network that we created. The engine
            allows no label on a network that takes its configuration from another.
        subnets: is shown the engine's networks before any of them is created or used.

    Attributes:
        changed: set this event to trigger a reconciliation.
        attachable: the attachable networks, or None until a manager has listed them.
        applied: the value of ``attachable`` in the last reconciliation, even if that failed.
        copies: the engine's IDs of the attachable networks, by name. Containers that are not
            running have been pointed at them; clear it to have that checked again.
        reconnected: is called when a container can start again, which it may have tried in vain.
    """

    def __init__(self, docker: Docker, records: Path, subnets: SharedSubnets) -> None:
        self.changed = asyncio.Event()
        self._docker = docker
        self._records = _Records(records)
        self._subnets = subnets
        self.attachable: Sequence[Network] | None = None
        self.applied: Watched[Sequence[Network] | None] = Watched(None)
        self.copies: Mapping[str, str] = {}
        self.reconnected: Callable[[], None] = lambda: None
        self._provided: dict[str, Network] = {}  # the networks of tasks, by their copies' names
        self._removing = ""  # the ID of the copy that we are removing
        self._next_pass: asyncio.Event | None = None  # set when the next reconciliation has ended
        self._has_skipped = False  # whether a busy container still has an outdated ID
        self._withdrawn = False
        self._refusals: dict[str, str] = {}
        """The last creation error of each network, kept so that it is logged only once.

        An error can be permanent, for example if the node lacks the ``--config-from`` network.
        """
        self._lock = asyncio.Lock()
        self._changes = 0  # Counts what may have outdated the list, apart from events.
        self._listing: _Listing | None = None

    async def load(self) -> None:
        """Wait until the records have been read. This does not contact the engine."""
        await self._records.load()

    async def run(self, in_use: Callable[[], Collection[str]]) -> None:
        """Keep the engine's networks up to date until cancelled.

        ``in_use`` returns the IDs of the networks that tasks need.
        """
        self._withdrawn = False
        self._next_pass = asyncio.Event()
        try:
            while True:
                self.changed.clear()
                this_pass = self._next_pass
                self._next_pass = asyncio.Event()
                is_complete = False
                attachable = self.attachable
                try:
                    is_complete = await self._synchronize(in_use)
                except SwarmError as error:
                    log.info("engine.networks.delayed", reason=str(error))
                self.applied.set(attachable)
                this_pass.set()
                await wait_for(self.changed, None if is_complete else SYNC_RETRY)
        finally:
            self._next_pass = None

    async def replace(self, copy_id: str) -> None:
        """Create a copy again that dockerd is removing for a user, and wait for that.

        dockerd already hides the old copy. So when a prune returns, containers can start as before.
        """
        if self._next_pass is not None and copy_id != self._removing:
            self._changes += 1
            self.changed.set()
            await wait_for(self._next_pass, REPLACE_SECONDS)

    async def provide(self, assigned: NetworkAttachment) -> str:
        """Return the name of the Docker network for a task's attachment, creating it if needed.

        An overlay network gets a suffix if its name is taken: by a network of the user, or by a
        copy that lacks the subnet of the task's address. Docker cannot add subnets to a network.

        Raises:
            ConflictError: the name of a node-local network is taken.
        """
        network = assigned.network
        name = network.spec.annotations.name
        if PREDEFINED_LABEL in network.spec.annotations.labels:
            return name
        async with self._locked():
            known = self._last_list()
            copy = self._copy_for(assigned, known)
            if copy is None:  # The event of a new network may still be on its way.
                known = await self._list()
                await self._show_subnets(known)
                copy = self._copy_for(assigned, known)
            if copy is not None:
                self._provided[copy.name] = network
                return copy.name
            taken = next((existing for existing in known if existing.name == name), None)
            outdated = taken is not None and self._swarm_id(taken) not in {"", network.id}
            if taken is not None and not (outdated and await self._remove(taken)):
                if not is_overlay(network):
                    raise ConflictError(
                        f"Docker on this node already has a local network {name}: "
                        "remove it, or rename the swarm's"
                    )
                name = f"{name}.{secrets.token_hex(3)}"
            await self._create(network, name)
            self._provided[name] = network
        return name

    def _copy_for(
        self, assigned: NetworkAttachment, known: Sequence[EngineNetwork]
    ) -> EngineNetwork | None:
        """Return a copy that has the subnets of a task's addresses, preferably without a suffix."""
        network = assigned.network
        wanted = {parse_interface(address).network for address in assigned.addresses}
        copies = (copy for copy in known if self._swarm_id(copy) == network.id)
        suitable = (copy for copy in copies if wanted <= copy.subnets)
        name = network.spec.annotations.name
        return min(suitable, key=lambda copy: copy.name != name, default=None)

    async def refresh(self) -> None:
        """Read the engine's networks now, without waiting for its next event."""
        if self._docker.version.api and not self._docker.version.podman:
            self._changes += 1  # The next pass must not go back to an older list.
            await self._show_subnets(await self._docker.networks())

    async def _list(self) -> Sequence[EngineNetwork]:
        """Ask the engine for its networks. The caller holds the lock."""
        changes = self._changes, self._docker.network_changes
        self._listing = _Listing(await self._docker.networks(), changes)
        return self._listing.networks

    def _last_list(self) -> Sequence[EngineNetwork]:
        """Return the engine's networks as last listed, or none if they have changed since."""
        changes = self._changes, self._docker.network_changes
        if self._listing is None or self._listing.changes != changes:
            return ()
        return self._listing.networks

    async def _show_subnets(self, known: Sequence[EngineNetwork]) -> None:
        if not self._withdrawn:
            await self._subnets.follow_docker(self._docker, known)

    async def lans(self) -> dict[str, Network]:
        """Return the swarm's macvlan and ipvlan networks in the engine, by the IDs of their copies.

        They have only the ID, the name and the flag ``internal``.
        """
        async with self._locked():  # A copy that is being created has no record yet.
            if not self._records.swarm_ids:
                return {}
            known = await self._docker.networks()
        lans = {}
        for copy in known:
            if copy.driver in LAN_DRIVERS and (swarm_id := self._swarm_id(copy)):
                spec = NetworkSpec(annotations=Annotations(name=copy.name), internal=copy.internal)
                lans[copy.id] = Network(id=swarm_id, spec=spec)
        return lans

    async def withdraw(self) -> None:
        """Disconnect all containers from the swarm's networks, and remove those from Docker."""
        self._withdrawn = True
        async with self._locked():
            for copy in await self._docker.networks():
                if self._swarm_id(copy):
                    await self._docker.disconnect_all(copy.id)
                    await self._remove(copy)

    async def _synchronize(self, in_use: Callable[[], Collection[str]]) -> bool:
        """Create and remove Docker networks as needed. Return whether all changes succeeded."""
        if self.attachable is None or not await self._docker.can_have_networks():
            return True
        async with self._locked():
            if self._withdrawn:
                return True
            attachable: Mapping[str, Network] = {network.id: network for network in self.attachable}
            known = self._last_list() or await self._list()
            await self._show_subnets(known)
            needed = in_use()
            kept = {"", *attachable, *needed}
            accepted = [
                await self._remove(copy) for copy in known if self._swarm_id(copy) not in kept
            ]
            present = {(self._swarm_id(copy), copy.name): copy for copy in known}
            refusals = {}
            for network in attachable.values():
                name = network.spec.annotations.name
                try:
                    await self._offer(network, present, has_tasks=network.id in needed)
                except SwarmError as error:
                    accepted.append(False)
                    if self._refusals.get(network.id) != str(error):
                        log.warning("engine.network.refused", name=name, reason=str(error))
                    refusals[network.id] = str(error)
            self._refusals = refusals
            known = self._last_list() or await self._list()
            await self._restore_provided(known, needed)
            copies = {copy.name: copy.id for copy in known if self._swarm_id(copy) in attachable}
            if copies == self.copies and not self._has_skipped:
                return all(accepted)
            stale = await self._find_stale_containers(known, attachable, copies)
        # Tasks need the lock, so it is not held during calls about single containers.
        return await self._reconnect_containers(stale, copies) and all(accepted)

    async def _restore_provided(
        self, known: Sequence[EngineNetwork], needed: Collection[str]
    ) -> None:
        """Create the copies again that were removed before their tasks could start."""
        names = {copy.name for copy in known}
        for name, network in tuple(self._provided.items()):
            if network.id not in needed:
                del self._provided[name]
            elif name not in names:
                await self._create(network, name)

    async def _find_stale_containers(
        self,
        known: Sequence[EngineNetwork],
        attachable: Mapping[str, Network],
        copies: dict[str, str],
    ) -> list[str]:
        """Return the stopped containers with outdated IDs. Add any missing copy to ``copies``."""
        stale = []
        by_name = {network.spec.annotations.name: network for network in attachable.values()}
        taken = {copy.name for copy in known}
        for container in await self._docker.standalone_containers(stale_endpoints.NOT_RUNNING):
            for name in endpoints_of(container):
                # A container's network mode cannot change, so its additional copy must return.
                original = original_name(name)
                if name not in taken and name != original and original in by_name:
                    copies[name] = await self._create(by_name[original], name)
                    taken.add(name)
            if stale_endpoints.stale_networks(container, copies):
                stale.append(container["Id"])
        return stale

    async def _reconnect_containers(self, stale: Sequence[str], copies: Mapping[str, str]) -> bool:
        """Let stopped containers start on the current copies. Return False if one was busy."""

        async def reconnect(container_id: str) -> None:
            await stale_endpoints.reconnect(self._docker, container_id, copies)
            self.reconnected()

        is_complete = await skipping_busy(reconnect, stale)
        self.copies = copies
        self._has_skipped = not is_complete
        return is_complete

    async def _offer(
        self, network: Network, present: Mapping[tuple[str, str], EngineNetwork], *, has_tasks: bool
    ) -> None:
        """Make sure that standalone containers can use a network, with all of its subnets.

        ``present`` has the engine's networks by swarm ID and name.
        """
        name = network.spec.annotations.name
        if (copy := present.get((network.id, name))) is not None:
            if not is_overlay(network):
                return
            subnets = {subnet.cidr for subnet in overlay_network(network).subnets}
            additional = copy_name(name, len(subnets))
            if subnets <= copy.subnets or (network.id, additional) in present:
                return
            if has_tasks or await self._docker.endpoints(copy.id) or not await self._remove(copy):
                name = additional
        await self._create(network, name)

    @contextlib.asynccontextmanager
    async def _locked(self) -> AsyncIterator[None]:
        async with self._lock:
            await self._records.load()
            yield

    def _swarm_id(self, copy: EngineNetwork) -> str:
        """Return the swarm network ID for a Docker network, or "" if the user created it."""
        if copy.driver == NAME:
            return copy.swarm_id
        return self._records.swarm_ids.get(copy.id, "")

    async def _create(self, network: Network, name: str) -> str:
        self._changes += 1
        engine_id = await self._docker.create_network(network, name)
        if not is_overlay(network):
            try:
                await self._records.add(engine_id, network.id)
            except HostError:
                await self._docker.remove_network(engine_id)
                raise
        log.info("engine.network.created", network=network.id, name=name)
        return engine_id

    async def _remove(self, copy: EngineNetwork) -> bool:
        """Remove one of the engine's networks; return False if containers still use it."""
        self._changes += 1
        self._removing = copy.id
        try:
            await self._docker.remove_network(copy.id)
        except EngineError as error:
            log.warning("engine.network.kept", name=copy.name, reason=str(error))
            return False
        finally:
            self._removing = ""
        await self._records.remove(copy.id)
        log.info("engine.network.removed", name=copy.name)
        return True
