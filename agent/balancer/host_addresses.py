"""The addresses of this host, for ports that are published on those in some prefixes."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Iterable
from typing import Final

import structlog

from agent.linux.descriptors import lifted
from agent.linux.netlink import DATAGRAM, NETLINK_ROUTE
from agent.linux.rtnetlink import RouteSocket
from swarm.errors import HostError
from swarm.ip import IPAddress, IPNetwork

SETTLE: Final = 0.05
"""Seconds in which further notifications are collected. Every new container causes some."""
RETRY: Final = 1.0

_GROUPS: Final = 0x10 | 0x100  # RTMGRP_IPV4_IFADDR, RTMGRP_IPV6_IFADDR
_MAX_DATAGRAMS: Final = 10_000

log = structlog.get_logger(component="balancer")


class HostAddresses:
    """Reads the addresses when they are first needed, and follows their changes from then on."""

    def __init__(self) -> None:
        self._addresses: frozenset[IPAddress] | None = None
        self._needed = asyncio.Event()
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
            self._needed.set()
        return select(self._addresses, prefixes)

    async def run(self) -> None:
        """Follow the kernel until cancelled."""
        await self._needed.wait()
        while True:
            try:
                await self._follow()
            except (HostError, OSError) as error:
                log.warning("host.addresses.failed", reason=str(error))
                await asyncio.sleep(RETRY)

    async def _follow(self) -> None:
        loop = asyncio.get_running_loop()
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
        with lifted(socket.socket(socket.AF_NETLINK, kind, NETLINK_ROUTE)) as sock:
            sock.bind((0, _GROUPS))
            while True:
                before, self._addresses = self._addresses, _read()
                for callback in self._watchers if before != self._addresses else ():
                    callback()
                with contextlib.suppress(OSError):  # ENOBUFS: there were many notifications
                    await loop.sock_recv(sock, DATAGRAM)
                await asyncio.sleep(SETTLE)
                with contextlib.suppress(OSError):
                    for _ in range(_MAX_DATAGRAMS):
                        sock.recv(DATAGRAM)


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


def _read() -> frozenset[IPAddress]:
    """Return the addresses without the link-local ones of IPv6, which mean nothing without an interface."""
    try:
        with RouteSocket() as netlink:
            found = (address.ip for _, address in netlink.addresses())
            return frozenset(ip for ip in found if ip.version == 4 or not ip.is_link_local)
    except OSError as error:
        raise HostError(f"cannot read the addresses of this host: {error}") from error
