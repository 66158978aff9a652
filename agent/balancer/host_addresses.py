"""Tracks this host's IP addresses, for ports that are published on only some of them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from typing import Final

import structlog

from agent.linux.addresses import AddressMonitor
from agent.linux.rtnetlink import RouteSocket
from swarm.errors import HostError
from swarm.util.ip import IPAddress, IPNetwork

SETTLE: Final = 0.05
"""Seconds for which the kernel's address notifications are batched."""
RETRY: Final = 1.0
"""Seconds to wait after a failure to read the host's addresses."""

log = structlog.get_logger(component="balancer")


class HostAddresses:
    """A cache of the host's IP addresses that is filled on first use and then kept current."""

    def __init__(self) -> None:
        self._addresses: frozenset[IPAddress] | None = None
        self._outdated = asyncio.Event()
        self._watchers: list[Callable[[], None]] = []

    def watch(self, callback: Callable[[], None]) -> None:
        """Register a callback that runs when the host gains or loses an address."""
        self._watchers.append(callback)

    def within(self, prefixes: Iterable[IPNetwork]) -> list[IPAddress]:
        """Return the host's addresses that are within ``prefixes``, sorted.

        Raises:
            HostError: the addresses cannot be read.
        """
        if self._addresses is None:
            self._addresses = _read()
            self._outdated.set()
        return select(self._addresses, prefixes)

    async def run(self) -> None:
        """Watch the kernel for address changes until cancelled."""
        await self._outdated.wait()
        while True:
            try:
                with contextlib.closing(AddressMonitor(self._outdated.set, SETTLE, _is_usable)):
                    while True:
                        self._outdated.clear()
                        self._refresh()
                        await self._outdated.wait()
            except HostError as error:
                log.warning("host.addresses.failed", reason=str(error))
                await asyncio.sleep(RETRY)

    def _refresh(self) -> None:
        addresses = _read()
        if addresses != self._addresses:
            self._addresses = addresses
            for callback in self._watchers:
                callback()


def select(addresses: Iterable[IPAddress], prefixes: Iterable[IPNetwork]) -> list[IPAddress]:
    """Return the ``addresses`` that are within ``prefixes``, sorted.

    A single loopback address in ``prefixes`` is always included, because every host has it.
    """
    prefixes = tuple(prefixes)
    selected: set[IPAddress] = set()
    for prefix in prefixes:
        if prefix.num_addresses == 1 and prefix.is_loopback:
            selected.add(prefix.network_address)
    for address in addresses:
        if any(address in prefix for prefix in prefixes):
            selected.add(address)
    return sorted(selected, key=lambda address: (address.version, address))


def _is_usable(ip: IPAddress) -> bool:
    """Return False for link-local IPv6 addresses, which are ambiguous without an interface."""
    return ip.version == 4 or not ip.is_link_local


def _read() -> frozenset[IPAddress]:
    try:
        with RouteSocket() as netlink:
            return frozenset(entry.ip for _, entry in netlink.addresses() if _is_usable(entry.ip))
    except OSError as error:
        raise HostError(f"cannot read the addresses of this host: {error}") from error
