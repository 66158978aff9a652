"""Notifications about addresses."""

import contextlib
from ipaddress import ip_interface

from support.waiting import until

from agent.linux.addresses import AddressEvents, AddressMonitor
from agent.linux.rtnetlink import LOOPBACK, RouteSocket, delete_address, put_address
from swarm.linux.netns import in_netns

ONE, OTHER = ip_interface("192.0.2.1/24"), ip_interface("198.51.100.1/24")


async def test_a_monitor_reports_the_addresses_that_matter(netns):
    calls, asked = [], []

    def matters(ip):
        asked.append(ip)
        return ip == ONE.ip

    with in_netns(netns):
        netlink, monitor = RouteSocket(), AddressMonitor(lambda: calls.append(1), 0, matters)
    with netlink, contextlib.closing(monitor):
        netlink.request(put_address(LOOPBACK, OTHER))
        await until(lambda: asked)
        assert monitor._timer is None
        assert not calls
        for change in (put_address, delete_address):
            netlink.request(change(LOOPBACK, ONE))
            await until(lambda: calls)
            calls.clear()


def test_events_tell_what_was_added_and_removed(netns):
    with in_netns(netns), RouteSocket() as netlink, (events := AddressEvents()).socket:
        netlink.request(put_address(LOOPBACK, ONE), delete_address(LOOPBACK, ONE))
        assert list(events.read()) == [(True, LOOPBACK, ONE.ip), (False, LOOPBACK, ONE.ip)]
