"""The DNS servers of all containers on this node."""

from __future__ import annotations

import asyncio
import importlib
import socket
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

import structlog

from agent.dns import redirect
from agent.dns.bypass import Bypass, FindBypass
from agent.dns.names import NO_LINKS, Links, NameTable
from agent.keeper.keeper import SocketKeeper
from agent.keeper.protocol import DNS, Held
from agent.nft import Table
from agent.nft.writer import TableWriter
from agent.places import ContainerNetns
from agent.watched import Wakeup
from swarm.errors import PreconditionError, SwarmError
from swarm.reports.traffic import RECENT_SECONDS, ContainerFailures, UnknownName

if TYPE_CHECKING:
    from agent.dataplane import Dataplane
    from agent.dns.forwarder import Forwarder
    from agent.dns.server import Admit, Server

PARK_DELAY: Final = 0.2
"""Delay for batching the sockets sent to the keeper process, in seconds.

No attach has to wait for the keeper.
"""

MAX_ENDED: Final = 32
"""Maximum number of ended containers whose failed lookups are kept. They may explain a crash."""

_redirecting = ThreadPoolExecutor(2, "dns-redirect")
"""The threads that call nftables. If such calls hang, queries still get a default thread."""

log = structlog.get_logger(component="dns")


@dataclass(slots=True)
class _Served:
    """A container's DNS server and redirect table, and the data plane that repairs the table."""

    held: Held
    server: Server
    table: Table | None  # None until the redirect to inherited sockets has been checked
    dataplane: Dataplane | None = None


class DnsService:
    """Runs a DNS server for every container.

    When :meth:`run` is cancelled, the redirects stay in the containers and the keeper process takes
    over the sockets. If the keeper dies, the next agent reuses the same ports, so that clients with
    a long-lived socket keep working.

    Args:
        names: the name table; the caller keeps it up to date.
        rng: must be :class:`random.SystemRandom` except in tests.
        keeper: holds the sockets and answers queries while the daemon restarts.
    """

    def __init__(
        self, names: NameTable, *, rng: Random, keeper: SocketKeeper | None = None
    ) -> None:
        self.names = names
        self.ready = asyncio.Event()
        """Set while :meth:`serve` may be called."""
        self._rng = rng
        self._keeper = keeper
        self._forwarder: Forwarder | None = None
        self._group: asyncio.TaskGroup | None = None
        self._served: dict[str, _Served] = {}
        self._inherited = {} if keeper is None else keeper.inherited[DNS]
        self._ended: deque[tuple[str, float, tuple[UnknownName, ...]]] = deque(maxlen=MAX_ENDED)
        self._restored = False
        self._changed = Wakeup()
        self._unparked: set[str] = set()  # the keys whose change the keeper does not have yet
        self.dataplane: Dataplane | None = None
        """The data plane that repairs the redirect tables of servers started or updated later."""
        self.find_bypass: FindBypass | None = None
        """Called when a container first has a query for its engine's DNS server."""
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def run(self) -> None:
        """Run the servers until cancelled."""
        async with asyncio.TaskGroup() as group:
            self._group = group
            self.ready.set()
            try:
                while True:
                    await self._changed.take()
                    await asyncio.sleep(PARK_DELAY)
                    self._park()
            finally:
                self.ready.clear()
                self._group = None
                self._park()
                await self._yield_to_keeper()

    async def _yield_to_keeper(self) -> None:
        """Answer until the keeper process does, finish the queries in progress, and close."""
        try:
            if self._keeper is not None:
                await self._keeper.leave_when_ready()
                await asyncio.gather(*(served.server.drain() for served in self._served.values()))
        finally:
            for served in self._served.values():
                served.server.close()
            self._served.clear()

    def restored(self) -> None:
        """Take over from the previous daemon's keeper, once all containers are served again."""
        self._restored = True
        if self._keeper is not None:
            self._keeper.hold(DNS, (served.held for served in self._served.values()))

    def _park_soon(self, *keys: str) -> None:
        self._unparked.update(keys)
        self._changed.set()

    def _park(self) -> None:
        keys, self._unparked = self._unparked, set()
        if self._keeper is not None and self._restored:
            current = {key: self._served[key].held for key in keys if key in self._served}
            self._keeper.change(DNS, dict.fromkeys(keys) | current)

    async def serve(
        self,
        key: str,
        netns_path: str,
        *,
        networks: tuple[str, ...],
        upstreams: tuple[str, ...] = (),
        replaces: tuple[str, ...] = (),
        admit: Admit | None = None,
        service_id: str = "",
        links: Links = NO_LINKS,
        awaits_links: bool = False,
    ) -> None:
        """Start the DNS server of a container, or change its networks and upstreams.

        A server with inherited sockets starts without entering the container. The next call checks
        its redirect.

        Args:
            key: identifies the container.
            netns_path: its network namespace, which is kept alive until :meth:`stop`.
            networks: the ids of its networks, in order of preference.
            upstreams: servers for all names that are not in the table, as ``ADDRESS`` or
                ``ADDRESS:PORT``. A container that has only internal networks gets none. 127.0.0.11
                is the server of the container's engine, which also knows names of a single label.
            replaces: IPv4 addresses of other name servers whose queries are redirected to this one.
                Only used when the server starts.
            admit: called with forwarded answers, if the container has outbound rules.
            service_id: the service of a task, whose stack's names take precedence.
            links: the container's private aliases.
            awaits_links: the engine may report further links. A new server briefly holds its
                queries until a later call has them all.

        Raises:
            PreconditionError: :meth:`run` is not running.
            InvalidArgumentError: an upstream or the path is invalid.
            NotFoundError: the namespace does not exist.
            HostError: the host cannot create the sockets or the nftables rules.
        """
        async with self._lock(key):
            # dnspython takes 4 MiB, which a node without containers does not need.
            if self._forwarder is None:
                await asyncio.to_thread(importlib.import_module, "agent.dns.server")
            from agent.dns.forwarder import Forwarder, parse_upstreams
            from agent.dns.server import Server

            self._forwarder = self._forwarder or Forwarder(rng=self._rng)
            parsed = parse_upstreams(upstreams, netns_path)
            self._require_group()
            served = self._served.get(key)
            if served is not None and await _is_reachable(served, netns_path, replaces):
                served.server.configure(networks, parsed, links, service_id)
                served.server.admit = admit
                if not awaits_links:
                    served.server.release()
                served.held = served.held._replace(settings=(networks, upstreams))
                self._keep(served)
                return
            await self._close(key)
            inherited = self._inherited.pop(key, None)
            sockets = () if inherited is None else inherited.sockets
            if inherited is not None and inherited.path == netns_path:
                (udp, tcp), table = sockets, None
            else:
                udp, tcp, table = await _open_sockets(netns_path, replaces, sockets)
            try:
                server = Server(
                    names=self.names,
                    networks=networks,
                    upstreams=parsed,
                    forwarder=self._forwarder,
                    rng=self._rng,
                    group=self._require_group(),
                    admit=admit,
                    find_bypass=partial(self._bypass_of, key),
                    links=links,
                    service_id=service_id,
                    awaits_links=awaits_links,
                )
                await server.listen(udp, tcp)
            except BaseException:
                udp.close()
                tcp.close()
                raise
            held = Held(DNS, key, netns_path, (networks, upstreams), (udp, tcp))
            served = self._served[key] = _Served(held, server, table)
            self._keep(served)
        if table is not None:  # An inherited server has never stopped.
            log.info("dns.started", container=key, networks=networks, upstreams=upstreams)

    async def stop(self, key: str) -> None:
        """Stop the DNS server of a container, if there is one."""
        async with self._lock(key):
            if key in self._served and (names := self._served[key].server.unknown_names()):
                self._ended.append((key, time.monotonic(), names))
            netns_path = await self._close(key)
            if netns_path is not None:
                with suppress(SwarmError):  # the namespace may be gone, and the redirect with it
                    loop = asyncio.get_running_loop()
                    await loop.run_in_executor(_redirecting, redirect.remove, netns_path)
                log.info("dns.stopped", container=key)

    async def rename(self, old: str, new: str) -> None:
        """Move a container's server to another key. Call :meth:`serve` for that key afterwards."""
        async with self._lock(old), self._lock(new):
            if old in self._inherited and new not in self._inherited:
                self._inherited[new] = self._inherited.pop(old)
            if old in self._served and new in self._served:  # Only one can have the redirect.
                await self._close(old)
                await self._close(new)
            elif served := self._served.pop(old, None):
                self._served[new] = served
                served.held = served.held._replace(key=new)
                served.server.find_bypass = partial(self._bypass_of, new)
                self._park_soon(old, new)

    def failures(self) -> dict[str, ContainerFailures]:
        """Return the recent failed lookups of running and ended containers, by key."""
        found = {}
        for key, end, names in self._ended:
            aged = (replace(name, age=name.age + time.monotonic() - end) for name in names)
            recent = tuple(name for name in aged if name.age < RECENT_SECONDS)
            found[key] = ContainerFailures(container_id=key, has_ended=True, names=recent)
        for key, served in self._served.items():
            names = served.server.unknown_names()
            found[key] = ContainerFailures(
                container_id=key, names=names, outage=served.server.outage()
            )
        return {key: it for key, it in found.items() if it.names or it.outage}

    def forget_bypass(self, key: str | None = None) -> None:
        """Discard what :attr:`find_bypass` returned for one container, or for all of them."""
        if key is None:
            for served in self._served.values():
                served.server.forget_bypass()
        elif key in self._served:
            self._served[key].server.forget_bypass()

    async def _bypass_of(self, key: str) -> Bypass | None:
        return await self.find_bypass(key) if self.find_bypass else None

    def _lock(self, key: str) -> asyncio.Lock:
        """Return the lock that is held while a container's server starts or stops."""
        return self._locks.setdefault(key, asyncio.Lock())

    def _require_group(self) -> asyncio.TaskGroup:
        if self._group is None:
            raise PreconditionError("the DNS service is not running")
        return self._group

    def _keep(self, served: _Served) -> None:
        """Schedule sending the sockets to the keeper, and register the table for repair."""
        self._park_soon(served.held.key)
        if served.table and self.dataplane is not None and served.dataplane is not self.dataplane:
            served.dataplane = self.dataplane
            self.dataplane.keep_table(ContainerNetns(served.held.path), served.table)

    async def _close(self, key: str) -> str | None:
        """Close a container's server, if there is one, and return the namespace."""
        served = self._served.pop(key, None)
        if served is None:
            return None
        served.server.close()
        self._park_soon(key)
        if served.dataplane is not None:
            with suppress(PreconditionError):  # it has stopped
                await served.dataplane.tables(TableWriter.forget, ContainerNetns(served.held.path))
        return served.held.path


async def _is_reachable(served: _Served, netns_path: str, replaces: tuple[str, ...]) -> bool:
    """Return whether a namespace's queries reach a server. An inherited redirect is repaired."""
    if served.held.path != netns_path:
        return False
    if served.table is None:
        copies = [sock.dup() for sock in served.held.sockets]  # The check may close them.
        udp, tcp, table = await _open_sockets(netns_path, replaces, copies)
        with udp, tcp:
            served.table = table if udp in copies else None
    return served.table is not None


async def _open_sockets(
    netns_path: str, replaces: tuple[str, ...], sockets: Sequence[socket.socket]
) -> tuple[socket.socket, socket.socket, Table]:
    opening = asyncio.get_running_loop().run_in_executor(
        _redirecting, redirect.open_sockets, netns_path, replaces, sockets
    )
    try:
        return await asyncio.shield(opening)
    except asyncio.CancelledError:
        opening.add_done_callback(_close_sockets)  # the thread cannot be stopped
        raise


def _close_sockets(opening: asyncio.Future[tuple[socket.socket, socket.socket, Table]]) -> None:
    if not opening.cancelled() and opening.exception() is None:
        udp, tcp, _ = opening.result()
        udp.close()
        tcp.close()
