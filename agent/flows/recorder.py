"""Reads the kernel's connection counts, and attributes them to services and containers."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import time
from collections import Counter
from collections.abc import AsyncIterator, Collection
from dataclasses import replace
from typing import Final

import structlog

from agent.dataplane import Dataplane
from agent.dataplane.names import outbound_name
from agent.flows import state
from agent.flows.cursor import Count, Cursor, Element
from agent.flows.kernel import protocol_name, read_table
from agent.flows.ledger import Loss
from agent.flows.refusals import Refusals, Refused
from agent.lifecycle.side_jobs import SIDE_JOBS, SideJob
from agent.networks import Attachment, LocalNetworks
from agent.places import HOST, RouterOrHost
from agent.policy.rules import OUTBOUND_TABLE, TABLE
from swarm.errors import NotFoundError, SwarmError
from swarm.reports.facts import Facts, ServerAddress
from swarm.reports.flows import (
    CONTAINER,
    OUTSIDE,
    REFUSED,
    SERVICE,
    UNKNOWN,
    FlowFacts,
    FlowKey,
    FlowsQuestion,
    RecordingFacts,
)
from swarm.reports.traffic import RefusedFlow
from swarm.settings.policy import Identity, Mode

READ_INTERVAL: Final = 5.0
"""Minimum interval between readings of the kernel's counters, in seconds."""
SAVE_INTERVAL: Final = 60.0
"""Interval between writes of the flows to disk, in seconds."""

MAX_READING_SHARE: Final = 0.05
"""Maximum fraction of time spent reading flows, which occupies the data plane's worker."""

MAX_NAMES: Final = 8
"""Maximum number of host names recorded for a flow's external server.

If the server has more names, the flow shows only its address.
"""

_HOST: Final = ""
"""The placeholder network ID under which outbound connections are saved and reported."""

log = structlog.get_logger(component="flows")


class FlowRecorder:
    """Records the connections of this node's containers, if a network policy applies to them.

    Attributes:
        totals: connections since the agent started, by network id and verdict.
    """

    def __init__(
        self,
        networks: LocalNetworks,
        dataplane: Dataplane,
        saved: state.State,
        file: state.FlowsFile,
    ) -> None:
        self.totals: Counter[tuple[str, str]] = Counter()
        self._networks = networks
        self._dataplane = dataplane
        self._file = file
        self._state = saved
        self._unsaved = False
        self._errors: dict[str, str] = {}
        self._refusals = Refusals()
        self._testing: list[set[str]] = []  # addresses and outbound interfaces
        self._reading = asyncio.Lock()
        networks.policy.before_change(self._read_before_change)

    @property
    def size(self) -> int:
        """The number of recorded flows."""
        return len(self._state.ledger)

    async def run(self) -> None:
        await self._networks.restored.wait()
        next_save = time.monotonic() + SAVE_INTERVAL
        try:
            while True:
                start = time.monotonic()
                await self.refresh()
                pause = max(READ_INTERVAL, (time.monotonic() - start) / MAX_READING_SHARE)
                if time.monotonic() >= next_save:
                    next_save = time.monotonic() + SAVE_INTERVAL
                    self._save()
                await asyncio.sleep(min(pause, SAVE_INTERVAL))
        finally:
            self._save()

    async def refresh(self) -> None:
        """Read the connection counters of all policy tables."""
        recorded = self._recorded()
        self._state.names |= recorded
        for network_id in recorded:
            scope = HOST if network_id == _HOST else network_id
            await self._read(scope)

    async def answer(self, question: FlowsQuestion) -> Facts:
        await self.refresh()
        start = time.time_ns() - question.within * 1e9 if question.within else 0
        flows = tuple(
            flow
            for flow in self._state.ledger
            if flow.last_seen >= start and question.network_id in {"", flow.key.network_id}
        )
        recordings = tuple(
            recording
            for recording in self.recordings()
            if question.network_id in {"", recording.network_id}
        )
        return Facts(flows=flows, recordings=recordings)

    async def refusals(self) -> tuple[RefusedFlow, ...]:
        """Return the recently refused connections that the policy would still refuse."""
        await self.refresh()
        now = time.time()
        return tuple(filter(None, (self._judge(it, now) for it in self._refusals.recent(now))))

    def _judge(self, refused: Refused, now: float) -> RefusedFlow | None:
        key, element, client, when = refused
        policy = self._networks.policy
        server = ServerAddress(address=element.server, protocol=key.protocol, port=key.port)
        refusal = RefusedFlow(key=replace(key, server_names=()), age=max(now - when, 0))
        if not key.network_id:
            if policy.outbound_identity(element.client) is None:
                return replace(refusal, has_ended=True)
            is_refused = policy.refuses_outbound(element.client, server, key.server_names)
            return refusal if is_refused else None
        if self._owner(key.network_id, element.server) != (key.server_kind, key.server):
            return None
        source = ipaddress.ip_address(element.client)
        has_ended = self._owner(key.network_id, element.client) != (key.client_kind, key.client)
        if not has_ended:  # Its labels may have changed.
            client = policy.identity(key.network_id, source) or client
        rules = policy.refusing_rules(key.network_id, client, source, server)
        if rules is None:
            return None
        network = self._state.names.get(key.network_id, "")
        return replace(refusal, network=network, has_ended=has_ended, server_rules=rules)

    @contextlib.asynccontextmanager
    async def testing(self, attachments: Collection[Attachment]) -> AsyncIterator[None]:
        """Keep the connections of a container out of :meth:`refusals` while it is being tested."""
        clients = {str(ip) for own in attachments for ip in own.ips}
        clients.update(outbound_name(own.endpoint_id) for own in attachments)
        places: list[RouterOrHost] = [HOST, *(own.network_id for own in attachments)]
        for place in places:
            await self._read(place)
        self._testing.append(clients)
        try:
            yield
            for place in places:
                await self._read(place)
        finally:
            self._testing.remove(clients)

    def recordings(self) -> list[RecordingFacts]:
        """Return the recording status of each network that has a policy or recorded flows."""
        losses = self._state.ledger.losses
        names = self._state.names | self._recorded()
        recordings = []
        for network_id, name in names.items():
            loss = losses.get(network_id, Loss())
            recording = RecordingFacts(
                network_id=network_id,
                network=name,
                lost=loss.connections,
                last_lost=max(loss.last, self._state.damaged),
                error=self._errors.get(network_id, ""),
            )
            recordings.append(recording)
        return recordings

    def _recorded(self) -> dict[str, str]:
        """Return the names of the networks that have a policy now, by id."""
        names = {network.id: network.name for network in self._networks.in_use()} | {_HOST: ""}
        return {key: name for key, name in names.items() if self._has_policy(key)}

    def _has_policy(self, network_id: str) -> bool:
        """Return whether a network, or the host, has an active policy table.

        After a restart, a table only counts once the owners of its addresses are known again.
        """
        policy = self._networks.policy
        return policy.mode(network_id) is not Mode.OPEN if network_id else policy.has_outbound

    async def _read_before_change(self, place: RouterOrHost) -> None:
        try:
            await self._read(place)
        except Exception as error:  # noqa: BLE001  # The policy must change in any case.
            SIDE_JOBS.record(SideJob.FLOWS, error)

    async def _read(self, place: RouterOrHost) -> None:
        """Add a table's new connections to the flows.

        Errors are stored for :meth:`recordings` instead of being raised.
        """
        network_id, name = (_HOST, OUTBOUND_TABLE) if place is HOST else (place, TABLE)
        async with self._reading:
            if not self._has_policy(network_id):
                return
            table = self._state.tables.get(network_id, state.TableCursors())
            try:
                marker, readings = await self._dataplane.run_in(
                    place, lambda nft: read_table(nft, name, table.marker, table.cursors)
                )
            except NotFoundError:  # this node has left the network
                marker = ""
                readings = {}
            except SwarmError as error:
                if self._errors.get(network_id) != str(error):
                    log.warning("flows.unreadable", network=network_id, reason=str(error))
                self._errors[network_id] = str(error)
                return
            self._errors.pop(network_id, None)
            if not marker:
                self._state.tables.pop(network_id, None)
                return
            if marker != table.marker:
                table = self._state.tables[network_id] = state.TableCursors(marker)
            now = time.time()
            for verdict, reading in readings.items():
                cursor = table.cursors.setdefault(verdict, Cursor())
                if reading.counts is None:
                    cursor.checked = now
                    continue
                new, lost = cursor.advance(reading.total, reading.counts, now)
                cursor.forget(reading.pruned)
                self._record(network_id, verdict, new, lost)

    def _record(self, network_id: str, verdict: str, new: dict[Element, Count], lost: int) -> None:
        ledger = self._state.ledger
        self._state.names |= self._recorded()
        for element, count in sorted(new.items(), key=lambda item: item[1].last):
            seen = round(count.last * 1e9)
            key = self._key(network_id, verdict, element, count.last)
            ledger.add(
                FlowFacts(key=key, connections=count.connections, first_seen=seen, last_seen=seen)
            )
            if verdict == REFUSED:
                self._note_refusal(key, element, count.last)
        if lost:
            ledger.lose(network_id, lost, time.time_ns())
        self.totals[network_id, verdict] += lost + sum(count.connections for count in new.values())
        self._unsaved = True

    def _note_refusal(self, key: FlowKey, element: Element, when: float) -> None:
        is_test = any(element.client in clients for clients in self._testing)
        if is_test or UNKNOWN in {key.client_kind, key.server_kind}:
            return
        client = None
        if key.network_id:
            source = ipaddress.ip_address(element.client)
            client = self._networks.policy.identity(key.network_id, source)
        self._refusals.add(Refused(key, element, client or Identity(), when))

    def _key(self, network_id: str, verdict: str, element: Element, last: float) -> FlowKey:
        names: list[str] = []
        if network_id:
            client_kind, client = self._owner(network_id, element.client)
            server_kind, server = self._owner(network_id, element.server)
        else:
            identity = self._networks.policy.outbound_identity(element.client)
            client_kind, client = _named(identity) or (UNKNOWN, element.client)
            server_kind = OUTSIDE
            server = element.server
            address = ipaddress.ip_address(element.server)
            age = time.time() - last
            names = self._networks.policy.gate.names(element.client, address, age=age)
        server_names = tuple(names) if len(names) <= MAX_NAMES else ()
        return FlowKey(
            network_id=network_id,
            client_kind=client_kind,
            client=client,
            server_kind=server_kind,
            server=server,
            protocol=protocol_name(element),
            port=element.port,
            verdict=verdict,
            server_names=server_names,
        )

    def _owner(self, network_id: str, address: str) -> tuple[str, str]:
        """Return the kind and name of an address's current owner."""
        ip = ipaddress.ip_address(address)
        identity = self._networks.policy.identity(network_id, ip)
        if identity is not None and not _named(identity):  # its node announces only DNS names
            identity = self._identity_from_dns(network_id, address)
        return _named(identity) or (UNKNOWN, address)

    def _identity_from_dns(self, network_id: str, address: str) -> Identity | None:
        for network in self._networks.in_use():
            if network.id != network_id:
                continue
            for endpoint in network.endpoints.rows.values():
                record = endpoint.record
                if record.endpoint_ip == address:
                    return Identity(service=record.service_name, container=record.name)
        return None

    def _save(self) -> None:
        if not self._unsaved and not self._file.has_failed:
            return
        ledger = self._state.ledger
        used = {flow.key.network_id for flow in ledger} | ledger.losses.keys()
        self._state.names = {key: name for key, name in self._state.names.items() if key in used}
        present = {_HOST, *(network.id for network in self._networks.in_use())}
        self._state.tables = {
            key: table for key, table in self._state.tables.items() if key in present
        }
        self._file.save(self._state)
        self._unsaved = False


def _named(identity: Identity | None) -> tuple[str, str] | None:
    if identity is None or not (identity.service or identity.container):
        return None
    return (SERVICE, identity.service) if identity.service else (CONTAINER, identity.container)
