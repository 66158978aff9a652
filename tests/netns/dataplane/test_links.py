"""Deletion of links."""

from __future__ import annotations

import os

import pytest

from agent.dataplane.kernel.executor import delete_links
from agent.linux.netlink import NetlinkError
from agent.linux.rtnetlink import RouteSocket, create_veth, delete_link
from swarm.linux.netns import in_new_netns, own_netns

pytestmark = pytest.mark.netns


def test_deleted_links_are_gone_when_the_call_returns() -> None:
    """Although the kernel answers later. Deleting a missing link is no error."""
    with in_new_netns(), RouteSocket() as netlink:
        here = own_netns()
        for number in range(40):
            name = f"v{number}"
            netlink.request(create_veth(name, peer=f"p{number}", peer_netns=here, mtu=1500))
            delete_links(delete_link(name), lambda name=name: netlink.link(name) is None)  # type: ignore[misc]
            assert netlink.link(name) is None
        delete_links(delete_link("none"), lambda: False)
        with pytest.raises(NetlinkError):
            delete_links(delete_link("lo"), lambda: False)
        os.close(here)
