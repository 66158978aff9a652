"""The DNS servers of all containers on this node."""

from __future__ import annotations

import asyncio
import importlib
import socket
from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

import structlog

from agent.dns import redirect
from agent.dns.names import NameTable
from agent.nft import Table
from agent.nft.keeper import Keeper
from swarm.errors import PreconditionError, SwarmError

if TYPE_CHECKING:
    from agent.dataplane import Dataplane
    from agent.dns.forwarder import Forwarder
    from agent.dns.server import Server

log = structlog.get_logger(component="dns")


class DnsService:
    """Runs a DNS server for every container.

    Cancelling :meth:`run` closes all sockets, but leaves the redirects in the containers: the next agent
    uses the same ports again, so that clients with a long-lived socket keep working.

    Args:
        names: the name table; the caller keeps it up to date.
        rng: must be :class:`random.SystemRandom` except in tests.
    """

    def __init__(self, names: NameTable, *, rng: Random) -> None:
        self.names = names
        self.ready = asyncio.Event()
        """Set while :meth:`serve` may be called."""
        self._rng = rng
        self._forwarder: Forwarder | None = None
        self._group: asyncio.TaskGroup | None = None
        self._served: dict[str, tuple[str, Server, Table]] = {}
        """Network namespace, server and redirect of each container."""
        self.dataplane: Dataplane | None = None
        """Restores the redirects that are served after it was set, if another program changes them."""
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def run(self) -> None:
        """Run the servers until cancelled."""
        async with asyncio.TaskGroup() as group:
            self._group = group
            self.ready.set()
            try:
                await asyncio.get_running_loop().create_future()
            finally:
                self.ready.clear()
                self._group = None
                for _, server, _ in self._served.values():
                    server.close()
                self._served.clear()

    async def serve(
        self,
        key: str,
        netns_path: str,
        *,
        networks: tuple[str, ...],
        upstreams: tuple[str, ...] = (),
        replaces: tuple[str, ...] = (),
    ) -> None:
        """Start the DNS server of a container, or change its networks and upstreams.

        Args:
            key: identifies the container.
            netns_path: its network namespace, which is kept alive until :meth:`stop`.
            networks: the ids of its networks, in order of preference.
            upstreams: servers for all names that are not in the table, as ``ADDRESS`` or
                ``ADDRESS:PORT``. A container that has only internal networks gets none. 127.0.0.11 is the
                server of the container's engine, which also knows names of a single label.
            replaces: IPv4 addresses of other name servers that the container may ask; it gets this one's
                answers from them, too. Used when the server starts.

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
            from agent.dns.forwarder import Forwarder, Upstream
            from agent.dns.server import Server

            self._forwarder = self._forwarder or Forwarder(rng=self._rng)
            parsed = tuple(
                replace(upstream, netns=netns_path)
                if upstream.host == redirect.ADDRESS
                else upstream
                for upstream in map(Upstream.parse, upstreams)
            )
            self._require_group()
            known_path, server, table = self._served.get(key, (None, None, None))
            if server is not None and table is not None and known_path == netns_path:
                server.networks, server.upstreams = networks, parsed
                self._keep(netns_path, table)
                return
            await self._close(key)
            udp, tcp, table = await _open_sockets(netns_path, replaces)
            try:
                server = Server(
                    names=self.names,
                    networks=networks,
                    upstreams=parsed,
                    forwarder=self._forwarder,
                    rng=self._rng,
                    group=self._require_group(),
                )
                await server.listen(udp, tcp)
            except BaseException:
                udp.close()
                tcp.close()
                raise
            self._served[key] = netns_path, server, table
            self._keep(netns_path, table)
        log.info("dns.started", container=key, networks=networks, upstreams=upstreams)

    async def stop(self, key: str) -> None:
        """Stop the DNS server of a container, if there is one."""
        async with self._lock(key):
            netns_path = await self._close(key)
            if netns_path is not None:
                with suppress(SwarmError):  # the namespace may be gone, and the redirect with it
                    await asyncio.to_thread(redirect.remove, netns_path)
                log.info("dns.stopped", container=key)

    def _lock(self, key: str) -> asyncio.Lock:
        """Return the lock that is held while a container's server starts or stops."""
        return self._locks.setdefault(key, asyncio.Lock())

    def _require_group(self) -> asyncio.TaskGroup:
        if self._group is None:
            raise PreconditionError("the DNS service is not running")
        return self._group

    def _keep(self, netns_path: str, table: Table) -> None:
        if self.dataplane is not None:
            self.dataplane.keep_table(netns_path, table)

    async def _close(self, key: str) -> str | None:
        """Close a container's server, if there is one, and return the namespace."""
        netns_path, server, _ = self._served.pop(key, (None, None, None))
        if server is not None:
            server.close()
        if netns_path is not None and self.dataplane is not None:
            with suppress(PreconditionError):  # it has stopped
                await self.dataplane.tables(Keeper.forget, netns_path)
        return netns_path


async def _open_sockets(
    netns_path: str, replaces: tuple[str, ...]
) -> tuple[socket.socket, socket.socket, Table]:
    opening = asyncio.get_running_loop().run_in_executor(
        None, redirect.open_sockets, netns_path, replaces
    )
    try:
        return await asyncio.shield(opening)
    except asyncio.CancelledError:
        opening.add_done_callback(_close_sockets)  # the thread cannot be stopped
        raise


def _close_sockets(opening: asyncio.Future[tuple[socket.socket, socket.socket, Table]]) -> None:
    if not opening.cancelled() and opening.exception() is None:
        for sock in opening.result()[:2]:
            sock.close()
