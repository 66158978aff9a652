"""The addresses of this host, for ports that are published on those in some prefixes."""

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
"""Seconds in which further notifications are collected."""
RETRY: Final = 1.0

log = structlog.get_logger(component="balancer")


class HostAddresses:
    """Reads the addresses when they are first needed, and follows their changes from then on."""

    def __init__(self) -> None:
        self._addresses: frozenset[IPAddress] | None = None
        self._outdated = asyncio.Event()
        self._watchers: list[Callable[[], None]] = []

    def watch(self, callback: Callable[[], None]) -> None:
        """Report that an address was added or removed."""
        self._watchers.append(callback)

    def within(self, prefixes: Iterable[IPNetwork]) -> list[IPAddress]:
        """Return the host's addresses in some prefixes, in order.

        Raises:
            HostError: they cannot be read.
        """
        if self._addresses is None:
            self._addresses = _read()
            self._outdated.set()
        return select(self._addresses, prefixes)

    async def run(self) -> None:
        """Follow the kernel until cancelled."""
        await self._outdated.wait()
        while True:
            try:
                with contextlib.closing(AddressMonitor(self._outdated.set, SETTLE, _is_usable)):
                    while True:
                        self._outdated.clear()
                        before, self._addresses = self._addresses, _read()
                        for callback in self._watchers if before != self._addresses else ():
                            callback()
                        await self._outdated.wait()
            except HostError as error:
                log.warning("host.addresses.failed", reason=str(error))
                await asyncio.sleep(RETRY)


def select(addresses: Iterable[IPAddress], prefixes: Iterable[IPNetwork]) -> list[IPAddress]:
    """Return those of a host's addresses that are in some prefixes, in order.

    Every loopback address is the host's, listed or not.
    """
    prefixes = tuple(prefixes)
    found = {
        each.network_address for each in prefixes if each.num_addresses == 1 and each.is_loopback
    }
    found.update(each for each in addresses if any(each in prefix for prefix in prefixes))
    return sorted(found, key=lambda address: (address.version, address))


def _is_usable(ip: IPAddress) -> bool:
    """A link-local IPv6 address means nothing without an interface."""
    return ip.version == 4 or not ip.is_link_local


def _read() -> frozenset[IPAddress]:
    try:
        with RouteSocket() as netlink:
            return frozenset(filter(_is_usable, (each.ip for _, each in netlink.addresses())))
    except OSError as error:
        raise HostError(f"cannot read the addresses of this host: {error}") from error
