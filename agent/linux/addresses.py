"""Watches for IP addresses being added to or removed from interfaces."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator

from agent.linux import subscription
from agent.linux.netlink import NETLINK_ROUTE, split
from agent.linux.rtnetlink import NEWADDR, RouteSocket, parse_address
from swarm.errors import HostError
from swarm.linux.netns import in_netns
from swarm.util.ip import IPAddress


class AddressEvents:
    """Receives address notifications from the calling thread's network namespace.

    Raises HostError if the subscription fails.
    """

    def __init__(self) -> None:
        try:
            self.socket = subscription.subscribe(NETLINK_ROUTE, subscription.ADDRESS_GROUPS)
        except OSError as error:
            raise HostError(f"cannot watch the addresses: {error.strerror}") from error

    def read(self) -> Iterator[tuple[bool, int, IPAddress | None]]:
        """Yield (was added, interface index, address) for each change.

        The address is None if notifications were lost.
        """
        for data, _ in subscription.receive(self.socket):
            if data is None:
                yield False, 0, None
            for kind, _, _, body in split(data or b""):
                index, address = parse_address(body)
                yield kind == NEWADDR, index, address.ip


class InterfaceWatch(AddressEvents):
    """Watches the addresses of an interface in another network namespace.

    The socket keeps that namespace alive. Use it in a worker thread.
    """

    def __init__(self, netns: str, interface: str) -> None:
        self.place = netns, interface
        with in_netns(netns):
            super().__init__()

    def addresses(self) -> tuple[set[IPAddress], set[IPAddress]]:
        """Return the interface's current addresses, and the ones added since the last call."""
        changes = list(self.read())
        netns, interface = self.place
        with in_netns(netns), RouteSocket() as netlink:
            index = netlink.index(interface)
            present = netlink.addresses()
        added = {ip for is_new, link, ip in changes if is_new and link == index and ip is not None}
        return {address.ip for link, address in present if link == index}, added


class AddressMonitor(AddressEvents):
    """Watches IP addresses, and calls ``changed`` shortly after one is added or removed.

    ``matters`` selects the addresses to watch, and ``seconds`` is the delay.
    """

    def __init__(
        self, changed: Callable[[], None], seconds: float, matters: Callable[[IPAddress], bool]
    ) -> None:
        super().__init__()
        self._changed = changed
        self._seconds = seconds
        self._matters = matters
        self._timer: asyncio.TimerHandle | None = None
        asyncio.get_running_loop().add_reader(self.socket, self._receive)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        asyncio.get_running_loop().remove_reader(self.socket)
        self.socket.close()

    def _receive(self) -> None:
        addresses = [address for _, _, address in self.read()]
        if self._timer is None and any(ip is None or self._matters(ip) for ip in addresses):
            self._timer = asyncio.get_running_loop().call_later(self._seconds, self._report)

    def _report(self) -> None:
        self._timer = None
        self._changed()
