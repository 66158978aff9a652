"""How a node's addresses follow its host, also behind NAT, and how its user changes them."""

from __future__ import annotations

import re
from ipaddress import ip_address

import pytest

from agent.member.address import Addresses, HostAddress, resolve
from agent.member.follow import (
    HostView,
    change,
    follow,
    is_settled,
    loopback_warning,
    missing,
    on_loopback,
)
from agent.member.settings import AddressOptions
from swarm.errors import InvalidArgumentError

PUBLIC = "203.0.113.7"


def host(*entries, route=None, manager=None, alone=False):
    """A host with addresses such as ``eth0=10.0.0.1``.

    ``~`` in place of ``=`` marks a temporary one.
    """
    pairs = [(entry, *entry.replace("~", "=").split("=")) for entry in entries]
    return HostView(
        addresses=[
            HostAddress(interface=name, ip=ip_address(ip), transient="~" in entry)
            for entry, name, ip in pairs
        ],
        route_to=lambda _: route and ip_address(route),
        reach_manager=lambda: manager and ip_address(manager),
        alone=alone,
    )


def chosen(view, **options):
    return resolve(host=view.addresses, route_to=view.route_to, **options)


HOME = host("eth0=10.0.0.1", "docker0=172.17.0.1")
TWO = host("eth0=10.0.0.1", "eth1=10.1.0.1", route="10.0.0.1")


@pytest.mark.parametrize("options", [{}, {"advertise": "eth0"}, {"listen": "eth0"}])
def test_address_follows_its_interface(options):
    moved = host("eth1=10.1.0.1", "eth0=10.0.0.2")
    assert follow(chosen(HOME, **options), moved) == chosen(host("eth0=10.0.0.2"), **options)


@pytest.mark.parametrize(
    ("options", "flag"),
    [
        ({"advertise": "10.0.0.1"}, "--advertise-addr"),
        ({"listen": "10.0.0.1"}, "--listen-addr"),
        ({"advertise": "eth1", "data_path": "10.0.0.1"}, "--data-path-addr"),
    ],
)
def test_chosen_address_stays_and_is_missed(options, flag):
    old, moved = chosen(TWO, **options), host("eth0=10.0.0.2", "eth1=10.1.0.1", manager="10.0.0.2")
    assert follow(old, moved) == old
    assert f"swarm node set-address {flag}" in missing(old, moved)
    assert not missing(old, TWO)


@pytest.mark.parametrize(
    ("options", "listen", "manager", "data_path"),
    [
        ({"advertise": "10.0.0.1"}, "0.0.0.0:2377", "127.0.0.1:2377", "127.0.0.1"),
        ({"listen": "10.0.0.1:4000"}, "127.0.0.1:4000", "127.0.0.1:4000", "127.0.0.1"),
        (
            {"advertise": "10.0.0.1", "data_path": "eth1"},
            "0.0.0.0:2377",
            "127.0.0.1:2377",
            "10.1.0.1",
        ),
        (
            {"advertise": "eth1", "data_path": "10.0.0.1"},
            "0.0.0.0:2377",
            "10.1.0.1:2377",
            "127.0.0.1",
        ),
    ],
)
def test_loopback_replaces_lost_addresses_until_the_advice_is_followed(
    options, listen, manager, data_path
):
    old, moved = chosen(TWO, **options), host("eth0=10.0.0.2", "eth1=10.1.0.1")
    assert on_loopback(old, TWO) == old
    used = on_loopback(old, moved)
    assert (used.listen, used.local_manager, used.local_data_path) == (listen, manager, data_path)
    assert (used.manager, used.data_path) == (old.manager, old.data_path)

    flags = re.findall(r"--(\S+) ADDRESS", loopback_warning(old, used).remedy)
    given = AddressOptions(**{flag.replace("-", "_"): "10.0.0.2" for flag in flags})
    assert not missing(change(old, given, moved), moved)


def test_detected_address_waits_for_a_vpn_although_there_is_a_default_route():
    old = chosen(host("wg0=10.9.0.2", "eth0=10.0.0.1"), route=ip_address("10.9.0.2"))
    assert follow(old, host("eth0=10.0.0.1", route="10.0.0.1")) == old


@pytest.mark.parametrize("way", [{"manager": "10.2.0.1"}, {"alone": True}])
def test_detected_address_moves_to_another_interface_and_back(way):
    old, away = (
        chosen(HOME),
        host("wlan0=10.2.0.1", "docker0=172.17.0.1", "ovmesh0=10.0.9.2", **way),
    )
    moved = follow(old, away)
    assert (moved.advertise, moved.data_path) == ("10.2.0.1", "10.2.0.1")
    assert not is_settled(moved, away)
    assert follow(moved, host("wlan0=10.2.0.1", "eth0=10.0.0.1")) == old


def test_addresses_stored_without_their_interface_follow():
    old = Addresses(
        listen="0.0.0.0:2377", advertise="10.0.0.1", advertise_port=2377, data_path="10.0.0.1"
    )
    assert follow(old, HOME).advertise_interface == "eth0"
    assert follow(old, host("eth0=10.0.0.2", manager="10.0.0.2")).data_path == "10.0.0.2"


def test_ipv6_address_is_a_stable_one():
    old = chosen(
        host("eth0=fe80::1", "eth0~2001:db8::77", "eth0=2001:db8::1", "docker0=172.17.0.1")
    )
    assert old.advertise == "2001:db8::1"
    renumbered = host("eth0=fe80::1", "eth0=10.0.0.1", "eth0~2001:db8:1::77", "eth0=2001:db8:1::1")
    assert follow(old, renumbered).advertise == "2001:db8:1::1"


def test_public_address_stays_while_the_private_one_follows():
    old = chosen(TWO, advertise=f"{PUBLIC}:4000")
    assert (old.data_path, old.local_data_path) == (PUBLIC, "10.0.0.1")
    assert (old.manager, old.local_manager) == (f"{PUBLIC}:4000", "10.0.0.1:2377")
    new = follow(old, host("eth0=10.0.0.2", "eth1=10.1.0.1", route="10.0.0.2"))
    assert (new.advertise, new.data_path, new.local_data_path) == (PUBLIC, PUBLIC, "10.0.0.2")
    assert follow(old, host(f"eth0={PUBLIC}")).local_data_path == PUBLIC


def test_only_the_data_path_is_behind_nat():
    found = chosen(TWO, advertise="eth1", data_path=PUBLIC)
    assert (found.advertise_nat, found.data_path_nat) == ("", "10.0.0.1")


@pytest.mark.parametrize(
    ("view", "address", "words"),
    [
        (HOME, "2001:db8::1", "no IPv6 address"),
        (host("eth0=10.0.0.1", "eth1=10.1.0.1"), PUBLIC, "no route"),
    ],
)
def test_public_address_needs_a_private_one(view, address, words):
    with pytest.raises(InvalidArgumentError, match=words):
        chosen(view, advertise=address)


@pytest.mark.parametrize(
    ("before", "given", "after"),
    [
        ({"advertise": "eth0"}, {"advertise_addr": "eth1"}, {"advertise": "eth1"}),
        ({"listen": "10.0.0.1:4000"}, {"advertise_addr": "10.1.0.1"}, {"listen": "10.1.0.1:4000"}),
        (
            {"listen": "10.0.0.1"},
            {"advertise_addr": PUBLIC},
            {"listen": "10.0.0.1", "advertise": PUBLIC},
        ),
        (
            {"advertise": "eth0"},
            {"data_path_addr": "eth1"},
            {"advertise": "eth0", "data_path": "eth1"},
        ),
        (
            {"advertise": "eth0", "data_path": "eth1"},
            {"data_path_addr": "auto"},
            {"advertise": "eth0"},
        ),
        (
            {"advertise": "eth0", "data_path": "eth1"},
            {"advertise_addr": PUBLIC},
            {"advertise": PUBLIC, "data_path": "eth1"},
        ),
    ],
)
def test_change_keeps_what_is_not_given(before, given, after):
    assert change(chosen(TWO, **before), AddressOptions(**given), TWO) == chosen(TWO, **after)


def test_lost_address_is_not_taken_for_a_public_one():
    old = chosen(TWO, advertise="10.0.0.1", data_path="10.1.0.1")
    with pytest.raises(InvalidArgumentError, match="no longer has the data path address"):
        change(old, AddressOptions(advertise_addr="10.0.0.2"), host("eth0=10.0.0.2"))


def test_detected_address_moves_to_an_ambiguous_bridge_only_if_a_manager_answers_there():
    old = chosen(HOME)
    assert follow(old, host("br-lan=10.2.0.1", alone=True)) == old
    assert follow(old, host("br-lan=10.2.0.1", manager="10.2.0.1")).advertise == "10.2.0.1"
