"""Counts the rules of an nftables table, quickly enough for the event loop.

Source: Linux ``include/uapi/linux/netfilter/nf_tables.h``.
"""

from __future__ import annotations

from typing import Final

from agent.linux.netlink import NETLINK_NETFILTER, Message, NetlinkSocket, attribute

_GETRULE: Final = 10 << 8 | 7
_RULE_TABLE: Final = 1
_INET: Final = bytes([1, 0, 0, 0])


def count(table: str) -> int:
    """Return the number of rules in an ``inet`` table of this namespace, or 0 if it is missing."""
    with NetlinkSocket(NETLINK_NETFILTER) as netlink:
        return len(netlink.dump(Message(_GETRULE, 0, _INET + attribute(_RULE_TABLE, table))))
