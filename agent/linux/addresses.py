"""Notices when the kernel adds or removes an IP address."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator

from agent.linux import subscription
from agent.linux.netlink import NETLINK_ROUTE, split
from agent.linux.rtnetlink import parse_address
from swarm.errors import HostError
from swarm.ip import IPAddress


class AddressEvents:
    """The notifications of the calling thread's network namespace. Raises HostError if the kernel refuses."""

    def __init__(self) -> None:
        try:
            self.socket = subscription.subscribe(NETLINK_ROUTE, subscription.ADDRESS_GROUPS)
        except OSError as error:
            raise HostError(f"cannot watch the addresses: {error.strerror}") from error

    def read(self) -> Iterator[tuple[bool, int, IPAddress | None]]:
        """Yield (whether it was added, interface index, address) for each change; no address if some were lost."""
        for data, _ in subscription.receive(self.socket):
            if data is None:
                yield False, 0, None
            for kind, _, _, body in split(data or b""):
                index, address = parse_address(body)
                yield kind == subscription.NEWADDR, index, address.ip


class AddressMonitor(AddressEvents):
    """Calls ``changed`` some seconds after a change of an address that ``matters``, until it is closed."""

    def __init__(
        self, changed: Callable[[], None], seconds: float, matters: Callable[[IPAddress], bool]
    ) -> None:
        super().__init__()
        self._changed, self._seconds, self._matters = changed, seconds, matters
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
