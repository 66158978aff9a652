"""Creates and repairs the veth pair between the host and the IPsec namespace.

Both ends have the same MAC address and no ARP, so each frame that one sends is meant for the other.
"""

from __future__ import annotations

from typing import Final

from agent.dataplane.names import DEVICE_GROUP, IPSEC_DEVICE, IPSEC_PEER
from agent.linux import rtnetlink
from agent.linux.rtnetlink import RouteSocket
from swarm.errors import ConflictError, HostError
from swarm.linux.netns import in_netns

_MAC: Final = "02:6f:76:00:00:01"


def connect(host: int, mtu: int) -> tuple[int, int]:
    """Link the calling thread's namespace to the host's, whose descriptor is ``host``.

    Return the index of the host's end, and the number of ends that had to be changed.
    """
    with in_netns(host):
        outside = RouteSocket()
    with outside, RouteSocket() as inside:
        near, far = inside.link(IPSEC_PEER), outside.link(IPSEC_DEVICE)
        if far is not None and far.kind != "veth":
            raise ConflictError(
                f"encrypted networks need the name {IPSEC_DEVICE}: rename that link"
            )
        if near is None or far is None or near.peer != far.index:
            outside.request(rtnetlink.delete_link(IPSEC_DEVICE))
            # The host's end has no group, because that is deleted with the outbound interfaces.
            create = rtnetlink.create_veth(
                IPSEC_PEER,
                peer=IPSEC_DEVICE,
                peer_netns=host,
                mtu=mtu,
                mac=_MAC,
                peer_mac=_MAC,
                group=DEVICE_GROUP,
            )
            inside.request(rtnetlink.delete_link(IPSEC_PEER), create)
            near, far = inside.link(IPSEC_PEER), outside.link(IPSEC_DEVICE)
        if near is None or far is None:
            raise HostError(f"another program has removed {IPSEC_DEVICE}")
        changed = 0
        for netlink, end in ((inside, near), (outside, far)):
            if (end.up, end.uses_arp, end.mtu, end.mac) != (True, False, mtu, _MAC):
                changed += 1
                netlink.request(
                    rtnetlink.prevent_link_local(end.index),
                    rtnetlink.set_link(end.index, up=True, without_arp=True, mtu=mtu, mac=_MAC),
                )
        return far.index, changed
