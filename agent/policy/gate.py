"""Enforces outbound rules that contain host names.

The addresses in a DNS answer are allowed before the container receives the answer.

The addresses are elements of the sets that :mod:`agent.policy.outbound` describes. The kernel
expires them and no agent replaces them, so they hold across restarts, and :mod:`agent.keeper_main`
can add more meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

import structlog

from agent.dataplane.plan.matches import IP
from agent.dataplane.watch.monitor import claim_thread
from agent.policy.outbound import resolved_set, used_set
from agent.policy.resolved import Journal, Lookup, Resolved
from agent.policy.rules import OUTBOUND_TABLE
from swarm.errors import HostError
from swarm.linux.nftables import Nftables, NftablesError
from swarm.settings.policy import OutboundRule, can_be_named, is_host_name, names_in
from swarm.util.ip import IPAddress

if TYPE_CHECKING:
    from agent.dns.messages import Answer

LOOKUPS: Final = "lookups"
"""File name of the journal of DNS lookups, in the run directory."""

MIN_TTL: Final = 30
"""Minimum time for which a resolved address is allowed, in seconds.

Java caches every answer for this long.
"""
MAX_TTL: Final = 7 * 86400
GRACE: Final = 5
"""Seconds added to each DNS answer's TTL.

A frequently resolved name then needs at most one kernel update in this interval.
"""
RULES_TIMEOUT: Final = 2.0
"""Maximum time that a DNS answer is held while a restarted agent loads its rules, in seconds."""

_SPARE_LINES: Final = 1024

log = structlog.get_logger(component="policy")


@dataclass(slots=True)
class _Container:
    """A container with outbound rules.

    Attributes:
        written: the addresses whose elements have been written after ``since``, and are up to date.
        evicted: the addresses whose elements may have to be deleted.
        lock: limits the container to one queued change, so that it cannot delay others.
    """

    resolved: Resolved = field(default_factory=Resolved)
    written: set[IPAddress] = field(default_factory=set)
    evicted: set[IPAddress] = field(default_factory=set)
    since: float = 0.0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class NameGate:
    """Adds the addresses that containers resolve to the nftables sets of their outbound rules.

    Containers are identified by the name of their outbound interface. The gate has its own thread,
    so that DNS answers do not wait for the data plane's worker.

    Args:
        path: the journal file.
        clock: returns monotonic seconds.
    """

    def __init__(self, path: Path, clock: Callable[[], float] = time.monotonic) -> None:
        self._journal = Journal(path)
        self._clock = clock
        self._containers: dict[str, _Container] = {}
        self._configured = asyncio.Event()
        self._thread = ThreadPoolExecutor(1, "names", initializer=claim_thread)
        self._nft: Nftables | None = None
        self._error = ""

    def close(self) -> None:
        if self._nft is not None:
            self._thread.submit(self._nft.close)
            self._nft = None

    def set_rules(self, limited: Mapping[str, Sequence[OutboundRule]]) -> list[str]:
        """Record the current rules, and return the interfaces whose host names have changed."""
        self._containers = {key: self._containers.get(key) or _Container() for key in limited}
        changed = []
        for interface, rules in limited.items():
            container = self._containers[interface]
            patterns = names_in(rules)
            if patterns != container.resolved.patterns:
                container.resolved.set_patterns(patterns)
                container.written.clear()
                changed.append(interface)
        self._catch_up()
        self._configured.set()
        return changed

    async def configure(
        self, limited: Mapping[str, Sequence[OutboundRule]], *, repaired: bool = False
    ) -> None:
        """Set the rules, and allow the matching addresses that containers resolved earlier.

        With ``repaired``, the kernel may have lost all addresses. Raises HostError.
        """
        gone = {
            interface: container.resolved.patterns
            for interface, container in self._containers.items()
            if interface not in limited and container.resolved.patterns
        }
        changed = self.set_rules(limited)
        outdated = list(limited) if repaired else changed
        for interface in outdated:
            container = self._containers[interface]
            async with container.lock:
                addresses = list(container.resolved.by_address)
                await self._write(interface, container, addresses)
                used = []
                for address in addresses:
                    for pattern, until in container.resolved.deadlines(address).items():
                        if until:
                            used.append(f"add {_element(used_set, pattern, interface, address)} }}")
                with contextlib.suppress(NftablesError):  # a set is full
                    await self._run(used)
        if gone and limited:
            await self._in_thread(lambda nft: _forget(nft, gone))

    async def admit(self, interface: str, answer: Answer) -> bool:
        """Allow the addresses in a DNS answer if a rule matches its name.

        Return False if the kernel rejects the update.
        """
        if not self._configured.is_set():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._configured.wait(), RULES_TIMEOUT)
        container = self._containers.get(interface)
        if container is None:
            return True
        addresses = self._remember(interface, container, answer)
        if not addresses:
            return True
        async with container.lock:
            if self._clock() > container.since + GRACE:  # another program may have deleted them
                container.written = set()
                container.since = self._clock()
            try:
                await self._write(interface, container, addresses - container.written)
            except HostError as error:
                if self._error != str(error):
                    log.warning("policy.name.failed", name=answer.name, reason=str(error))
                self._error = str(error)
                return False
        self._error = ""
        return True

    def names(self, interface: str, address: IPAddress, *, age: float = 0.0) -> list[str]:
        """Return the names that a container had resolved to ``address``, ``age`` seconds ago."""
        self._catch_up()
        container = self._containers.get(interface)
        return container.resolved.names(address, self._clock() - age) if container else []

    def _remember(self, interface: str, container: _Container, answer: Answer) -> set[IPAddress]:
        """Record a DNS answer, and return the addresses whose set elements it affects."""
        resolved = container.resolved
        now = self._clock()
        own = [answer.name] if is_host_name(answer.name) else []
        affected = set()
        outdated = set()
        new = []
        for name in (*own, *resolved.aliases(answer.name, now)):
            is_allowed = resolved.allows(name)
            if is_allowed:
                for target, ttl in answer.aliases:
                    resolved.put_alias(target, name, _expiry(now, ttl) + GRACE)
            for address, ttl in answer.addresses:
                if not can_be_named(address):
                    continue
                until = resolved.until(name, address)
                if until < _expiry(now, ttl):
                    until = _expiry(now, ttl) + GRACE
                    new.append(Lookup(interface, name, address, until))
                    outdated.add(address)
                evicted = resolved.put(name, address, until)
                if evicted is not None:
                    affected.add(evicted)
                    outdated.add(evicted)
                    container.evicted.add(evicted)
                if is_allowed:
                    affected.add(address)
        container.written -= outdated
        if new:
            self._save(new)
        return affected

    def _save(self, lookups: list[Lookup]) -> None:
        self._journal.append(lookups)
        count = sum(len(container.resolved) for container in self._containers.values())
        if self._journal.lines > 2 * count + _SPARE_LINES:
            self._catch_up()
            current = []
            for interface, container in self._containers.items():
                for name, address, until in container.resolved:
                    current.append(Lookup(interface, name, address, until))
            self._journal.replace(current)

    def _catch_up(self) -> None:
        """Load the lookups that other processes have appended to the journal."""
        if not self._containers:
            return
        for interface, name, address, until in self._journal.read():
            if interface in self._containers:
                self._containers[interface].resolved.put(name, address, until)

    async def _write(
        self, interface: str, container: _Container, addresses: Iterable[IPAddress]
    ) -> None:
        """Write the set elements for ``addresses`` with their current timeouts.

        Each is deleted and added again, because older kernels do not update an existing element.
        """
        commands: list[str] = []
        now = self._clock()
        written = {}
        for address in addresses:
            written[address] = container.resolved.deadlines(address)
            for pattern, until in written[address].items():
                element = _element(resolved_set, pattern, interface, address)
                if until > now:
                    add = f"add {element} timeout {math.ceil(until - now)}s }}"
                    commands += (add, f"delete {element} }}", add)
                elif address in container.evicted:
                    commands += (f"add {element} timeout {GRACE}s }}", f"delete {element} }}")
            container.evicted.discard(address)
        await self._run(commands)
        for address, deadlines in written.items():
            if deadlines == container.resolved.deadlines(address):  # unchanged while we waited
                container.written.add(address)

    async def _run(self, commands: Sequence[str]) -> None:
        if commands:
            await self._in_thread(lambda nft: nft.run("\n".join(commands)))

    async def _in_thread(self, step: Callable[[Nftables], None]) -> None:
        nft = self._nft = self._nft or Nftables()
        await asyncio.get_running_loop().run_in_executor(self._thread, step, nft)


def _expiry(now: float, ttl: int) -> int:
    return math.ceil(now) + min(max(ttl, MIN_TTL), MAX_TTL)


def _element(
    name: Callable[[str, int], str], pattern: str, interface: str, address: IPAddress
) -> str:
    """Return an nftables element command, without the leading verb and the closing brace."""
    return f'element {OUTBOUND_TABLE} {name(pattern, address.version)} {{ "{interface}" . {address}'


def _forget(nft: Nftables, gone: Mapping[str, frozenset[str]]) -> None:
    """Delete removed containers from the nftables sets that track the destinations in use.

    Their elements would otherwise take days to expire.
    """
    for pattern in frozenset().union(*gone.values()):
        for version in IP:
            name = used_set(pattern, version)
            with contextlib.suppress(NftablesError):  # no rule has the name any more
                listed = nft.query(f"list set {OUTBOUND_TABLE} {name}")[0]["set"]
                keys = (element["elem"]["val"]["concat"] for element in listed.get("elem", ()))
                commands = [
                    f'delete element {OUTBOUND_TABLE} {name} {{ "{interface}" . {address} }}'
                    for interface, address in keys
                    if interface in gone
                ]
                if commands:
                    nft.run("\n".join(commands))
