"""Receives the packets that nftables rules log to an NFLOG group.

Source: Linux ``include/uapi/linux/netfilter/nfnetlink_log.h``.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Iterator
from typing import Final

from agent.linux.netlink import (
    DATAGRAM,
    NETLINK_NETFILTER,
    Message,
    NetlinkError,
    NetlinkSocket,
    attribute,
    attributes,
    split,
    to_text,
)

MAX_READS: Final = 4096
"""Maximum number of datagrams that one call reads, so that a flood cannot block the caller."""

_PACKET: Final = 4 << 8  # NFNL_SUBSYS_ULOG, NFULNL_MSG_*
_CONFIG: Final = 4 << 8 | 1
_CFG_CMD: Final = 1
_CFG_MODE: Final = 2
_BIND: Final = b"\x01"
_COPY_PACKET: Final = 2
_PAYLOAD: Final = 9
_PREFIX: Final = 10
_NFGENMSG: Final = struct.Struct("!xxH")
_MODE: Final = struct.Struct("!IBx")


class PacketLog(NetlinkSocket):
    """A socket that receives the first ``size`` bytes of each packet logged to ``group``.

    Attributes:
        has_gap: whether :meth:`read` has missed packets. The caller clears it.

    Raises:
        NetlinkError: the kernel lacks NFLOG, or another socket is bound to the group.
    """

    def __init__(self, group: int, size: int) -> None:
        super().__init__(NETLINK_NETFILTER)
        mode = _MODE.pack(size, _COPY_PACKET)
        body = _NFGENMSG.pack(group) + attribute(_CFG_CMD, _BIND) + attribute(_CFG_MODE, mode)
        try:
            self.request(Message(_CONFIG, 0, body))
        except NetlinkError:
            self.close()
            raise
        self._socket.setblocking(False)
        self.has_gap = False

    def fileno(self) -> int:
        return self._socket.fileno()

    def read(self) -> Iterator[tuple[str, bytes]]:
        """Yield the log prefix and the content of each waiting packet, without blocking."""
        for _ in range(MAX_READS):
            try:
                datagram = self._socket.recv(DATAGRAM)
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno == errno.ENOBUFS:  # The kernel has dropped some messages.
                    self.has_gap = True
                    continue
                raise
            for kind, _flags, _sequence, body in split(datagram):
                if kind == _PACKET:
                    attrs = attributes(body, _NFGENMSG.size)
                    yield to_text(attrs.get(_PREFIX)), attrs.get(_PAYLOAD, b"")
        self.has_gap = True
