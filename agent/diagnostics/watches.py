"""Follows the doctor's test packets through this node's network namespaces."""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from agent.dataplane.drivers import nftrace
from agent.dataplane.drivers.trace_table import TraceTable
from agent.dataplane.names import WATCH_TABLE
from agent.diagnostics import client_selection, packet_format, watch_rules
from agent.diagnostics.packet_format import Identity
from agent.diagnostics.uplinks import Uplinks
from agent.linux import sysctl
from agent.linux.rtnetlink import RTN_LOCAL, RouteSocket
from swarm.errors import ExhaustedError, HostError, NotFoundError, SwarmError
from swarm.linux.netns import in_netns, open_netns, own_netns
from swarm.reports.packets import (
    Hook,
    Namespace,
    RoutingFault,
    Sighting,
    UnwatchedNamespace,
    WatchedNamespace,
    WatchFacts,
    WatchQuestion,
)
from swarm.util.ip import IPAddress

MAX_WATCHES: Final = 4
"""Maximum number of runs that a node follows at the same time."""

LEASE: Final = 60.0
"""Seconds after which a watch ends if its client has gone away."""

_HOOKS: Final = frozenset(map(str, Hook))


@dataclass(slots=True)
class _Progress:
    """The events of one packet in one namespace.

    Attributes:
        first, last: those of the hooks that it has passed first and last.
        drop: that of the rule which has dropped it after the last hook.
    """

    first: nftrace.Event
    last: nftrace.Event
    drop: nftrace.Event | None = None


class _Observer:
    """Follows a run's packets in one namespace. Its methods block.

    An empty ``path`` stands for the host's namespace.
    """

    def __init__(self, namespace: Namespace, path: str, run: int, table: TraceTable) -> None:
        self.namespace = namespace
        self.table = table
        self._run = run
        self._progress: dict[Identity, _Progress] = {}
        self._rules: dict[tuple[str, str, int | None], tuple[str, bool]] = {}
        self._interfaces: dict[int, str] = {}
        with contextlib.ExitStack() as stack:
            self._netns = open_netns(path) if path else own_netns()
            stack.callback(os.close, self._netns)
            with in_netns(self._netns):
                self._routes = stack.enter_context(RouteSocket())
                stack.callback(table.close)
                table.open()
            self._resources = stack.pop_all()
        self._uplinks = Uplinks(self._routes)

    def addresses(self) -> list[IPAddress]:
        return [address.ip for _, address in self._routes.addresses()]

    def close(self) -> None:
        self._resources.close()

    def read(self) -> list[Sighting]:
        """Return how far each packet has got by now."""
        for event in self.table.read():
            identity = packet_format.identify(event.packet.protocol, event.packet.transport)
            if identity is not None and packet_format.run_of(identity.token) == self._run:
                self._note(identity, event)
        return [self._sighting(*item) for item in self._progress.items()]

    def _note(self, identity: Identity, event: nftrace.Event) -> None:
        is_hook = event.table == self.table.name and event.chain in _HOOKS
        progress = self._progress.get(identity)
        if progress is None:
            if is_hook:
                self._progress[identity] = _Progress(event, event)
        elif not is_hook:
            if event.is_drop:
                progress.drop = event
        else:
            progress.last = event
            progress.drop = None

    def _sighting(self, identity: Identity, progress: _Progress) -> Sighting:
        packet = progress.last.packet
        hook = Hook(progress.last.chain)
        has_ports = packet.protocol in {packet_format.TCP, packet_format.UDP}
        sighting = Sighting(
            token=identity.token,
            is_reply=identity.is_reply,
            namespace=self.namespace,
            station=hook,
            arrived_on=self._interface(progress.first.packet.arrival),
            leaving_on=self._interface(packet.departure),
            source=str(packet.source),
            destination=str(packet.destination),
            port=int.from_bytes(packet.transport[2:4]) if has_ports else 0,
            is_translated=packet.source != progress.first.packet.source,
            is_held=progress.last.is_drop,
        )
        if progress.drop is not None:
            rule, may_select = self._describe(progress.drop)
            table = progress.drop.table
            return replace(sighting, drop=rule, drop_table=table, drop_may_select=may_select)
        is_outbound = self.namespace.is_host and packet.protocol == packet_format.TCP
        if is_outbound and sighting.is_held:
            return replace(sighting, uplink=self._uplinks.examine(progress.first.packet, packet))
        if hook is Hook.ROUTING:
            return replace(sighting, routing_fault=self._routing_fault(packet))
        if hook is Hook.DELIVERED:
            route = self._routes.route_to(packet.source, source=packet.destination)
            return replace(sighting, reply_on=self._interface(route.ifindex if route else 0))
        return sighting

    def _interface(self, index: int) -> str:
        if index not in self._interfaces:
            self._interfaces[index] = next((link.name for link in self._routes.links([index])), "")
        return self._interfaces[index]

    def _describe(self, drop: nftrace.Event) -> tuple[str, bool]:
        """Return a rule's description, and whether its table may admit other clients."""
        table = f"{drop.family} {drop.table}"
        key = table, drop.chain, drop.handle
        if key not in self._rules:
            rule, may_select = nftrace.describe(self.table.nft, drop), True
            with contextlib.suppress(HostError):  # The library cannot list every table.
                script = self.table.nft.script(table)
                may_select = client_selection.selects_clients(script) or (
                    self.namespace.is_host and client_selection.selects_paths(script, rule)
                )
            self._rules[key] = rule, may_select
        return self._rules[key]

    def _routing_fault(self, packet: nftrace.TracedPacket) -> str:
        """Ask the kernel why it does not route a packet. The result is empty if it does."""
        source, destination = packet.source, packet.destination
        interface = self._interface(packet.arrival)
        with in_netns(self._netns):
            # IPv6 has one switch for all interfaces.
            switch = f"ipv4/conf/{interface}" if source.version == 4 else "ipv6/conf/all"
            forwards = sysctl.read(f"net/{switch}/forwarding") != "0"
            modes = {sysctl.read(f"net/ipv4/conf/{name}/rp_filter") for name in ("all", interface)}
        own = self._routes.route_to(destination)
        if not forwards and (own is None or own.kind != RTN_LOCAL):
            return RoutingFault.FORWARDING_OFF
        route = self._routes.route_to(
            destination, source=source, arrival=packet.arrival, mark=packet.mark
        )
        if route is not None:
            return ""
        if source.version == 4 and modes & {"1", "2"}:
            back = self._routes.route_to(source)
            if back is None or ("2" not in modes and back.ifindex != packet.arrival):
                return RoutingFault.REVERSE_PATH
        return RoutingFault.NO_ROUTE


class _Watch:
    """Follows one run's packets in several namespaces. Its methods block."""

    def __init__(self, run: int, table: str) -> None:
        self.table = table
        self._run = run
        self._lock = threading.Lock()
        self._is_closed = False
        self._observers: dict[Namespace, _Observer] = {}
        self._unwatched: dict[Namespace, str] = {}

    def start(
        self, wanted: Iterable[WatchedNamespace], paths: Mapping[Namespace, str], ingress_id: str
    ) -> WatchFacts:
        guarded: list[IPAddress] = []
        with self._lock:
            # The host comes last, because its rules name the watched containers.
            for watched in sorted(wanted, key=lambda watched: watched.namespace.is_host):
                if self._is_closed or watched.namespace in self._observers:
                    continue
                try:
                    observer = self._start(watched, paths, ingress_id, guarded)
                    if watched.namespace.container_id:
                        guarded += observer.addresses()
                except (SwarmError, OSError) as error:
                    self._unwatched[watched.namespace] = str(error)
            return self._facts(())

    def _start(
        self,
        watched: WatchedNamespace,
        paths: Mapping[Namespace, str],
        ingress_id: str,
        guarded: Collection[IPAddress],
    ) -> _Observer:
        namespace = watched.namespace
        if namespace not in paths:
            raise NotFoundError("the container or network is no longer on this node")
        is_ingress = namespace.network_id == ingress_id
        rules, chains = watch_rules.build(
            self._run, watched, is_ingress=is_ingress, guarded=guarded
        )
        table = TraceTable(self.table, rules, chains)
        observer = _Observer(namespace, paths[namespace], self._run, table)
        self._observers[namespace] = observer
        return observer

    def read(self) -> WatchFacts:
        sightings = []
        with self._lock:
            for namespace, observer in self._observers.items():
                sightings += observer.read()
                if not observer.table.is_complete:
                    self._unwatched[namespace] = "the kernel has discarded trace events"
            return self._facts(sightings)

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            while self._observers:
                _, observer = self._observers.popitem()
                observer.close()

    def _facts(self, sightings: Iterable[Sighting]) -> WatchFacts:
        unwatched = (
            UnwatchedNamespace(namespace=namespace, error=error)
            for namespace, error in self._unwatched.items()
        )
        return WatchFacts(sightings=tuple(sightings), unwatched=tuple(unwatched))


class Watches:
    """The runs that this node is following. Nothing remains of one after it has stopped."""

    def __init__(self) -> None:
        self._watches: dict[int, tuple[_Watch, asyncio.TimerHandle]] = {}
        self._free = [f"{WATCH_TABLE}{slot}" for slot in range(MAX_WATCHES)]

    async def start(
        self, question: WatchQuestion, paths: Mapping[Namespace, str], ingress_id: str
    ) -> WatchFacts:
        """Begin to follow a run. ``paths`` has the namespaces that exist; the host's is empty.

        Raises:
            ExhaustedError: too many other runs are being followed.
        """
        self.stop(question.run)
        if not self._free:
            raise ExhaustedError(f"{MAX_WATCHES} other commands are testing it")
        watch = _Watch(question.run, self._free.pop(0))
        expiry = asyncio.get_running_loop().call_later(LEASE, self.stop, question.run)
        self._watches[question.run] = watch, expiry
        return await asyncio.to_thread(watch.start, question.namespaces, paths, ingress_id)

    async def read(self, run: int) -> WatchFacts:
        """Return what has been seen of a run, or raise NotFoundError if it is not followed."""
        if run not in self._watches:
            raise NotFoundError("the test has taken too long, or its daemon has restarted")
        watch, _ = self._watches[run]
        return await asyncio.to_thread(watch.read)

    def stop(self, run: int) -> asyncio.Future[None] | None:
        """Begin to remove a run's tables. Return a future for the end, if it has any."""
        if run not in self._watches:
            return None
        watch, expiry = self._watches.pop(run)
        expiry.cancel()

        def release(_: object) -> None:
            self._free = sorted((*self._free, watch.table))

        closed = asyncio.get_running_loop().run_in_executor(None, watch.close)
        closed.add_done_callback(release)
        return closed

    def stop_all(self) -> None:
        for run in tuple(self._watches):
            self.stop(run)
