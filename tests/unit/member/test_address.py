"""How a node chooses its addresses."""

from __future__ import annotations

import ipaddress
from ipaddress import ip_address

import pytest

from agent.member.address import (
    HostAddress,
    host_addresses,
    resolve,
    source_address,
    split_host_port,
)
from swarm.errors import InvalidArgumentError, PreconditionError


def _resolve(**options):
    return resolve(route_to=lambda _: None, **options)


def _host(*entries: str) -> list[HostAddress]:
    """Addresses written as ``eth0=192.0.2.1``."""
    return [
        HostAddress(
            interface=entry.partition("=")[0],
            ip=ipaddress.ip_address(entry.partition("=")[2]),
        )
        for entry in entries
    ]


ONE = _host("lo=127.0.0.1", "eth0=192.0.2.1", "eth0=2001:db8::1", "docker0=172.18.0.1")


def test_defaults_on_a_host_with_one_address() -> None:
    found = _resolve(host=ONE)
    assert (found.listen, found.advertise, found.advertise_port, found.data_path) == (
        "0.0.0.0:2377",
        "192.0.2.1",
        2377,
        "192.0.2.1",
    )


def test_interface_names() -> None:
    host = _host("eth0=192.0.2.1", "eth1=198.51.100.1")
    found = _resolve(listen="eth0:4000", advertise="eth0", data_path="eth1", host=host)
    assert found.listen == "192.0.2.1:4000"
    assert (found.advertise, found.advertise_port) == ("192.0.2.1", 4000)
    assert found.data_path == "198.51.100.1"


def test_join_advertises_the_source_address_of_packets_to_the_manager() -> None:
    host = _host("eth0=192.0.2.1", "eth1=198.51.100.1")
    found = _resolve(host=host, route=ipaddress.ip_address("198.51.100.1"))
    assert found.advertise == found.data_path == "198.51.100.1"


def test_listen_address_is_advertised() -> None:
    host = _host("eth0=192.0.2.1", "eth1=198.51.100.1")
    assert _resolve(listen="198.51.100.1", host=host).advertise == "198.51.100.1"


def test_host_with_ipv6_only() -> None:
    found = _resolve(listen="[2001:db8::1]:2377", host=_host("eth0=2001:db8::1"))
    assert found.listen == "[2001:db8::1]:2377"
    assert found.advertise == "2001:db8::1"


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"advertise": "127.0.0.9"}, "advertise address 127.0.0.9 is not an address of this host"),
        ({"listen": "192.0.2.9"}, "listen address 192.0.2.9 is not an address of this host"),
        ({"data_path": "224.0.0.9"}, "data path address 224.0.0.9 is not an address of this host"),
        ({"advertise": "eth7"}, "'eth7' is neither"),
        ({"advertise": "0.0.0.0"}, "advertise address must be a non-zero IP address or network"),
        ({"data_path": "0.0.0.0"}, "data path address must be a non-zero IP address or network"),
        ({"data_path": "0.0.0.0:2000"}, "data path address must be a non-zero IP address or"),
        ({"listen": "eth7"}, "listen address must be an IP address or network interface"),
        ({"advertise": "192.0.2.1:99999"}, "no valid port"),
        ({"listen": "[2001:db8::1"}, "is not an address"),
        ({"listen": "a:b:c"}, "is not an address"),
        ({"listen": "x" * 300}, "too long"),
    ],
)
def test_error_contains_the_bad_address(options: dict[str, str], words: str) -> None:
    with pytest.raises(InvalidArgumentError, match=words.replace("[", r"\[")):
        _resolve(host=ONE, **options)


@pytest.mark.parametrize(
    ("host", "words"),
    [
        (_host("eth0=192.0.2.1", "eth0=192.0.2.2"), "on interface eth0"),
        (_host("eth0=192.0.2.1", "eth1=192.0.2.2"), "on different interfaces"),
        (_host("lo=127.0.0.1"), "could not find the system's IP address"),
    ],
)
def test_ambiguous_address_must_be_given(host: list[HostAddress], words: str) -> None:
    with pytest.raises(PreconditionError, match=words) as error:
        _resolve(host=host)
    assert "--advertise-addr" in str(error.value)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("192.0.2.1", ("192.0.2.1", 2377)),
        ("192.0.2.1:80", ("192.0.2.1", 80)),
        ("2001:db8::1", ("2001:db8::1", 2377)),
        ("[2001:db8::1]", ("2001:db8::1", 2377)),
        ("[2001:db8::1]:80", ("2001:db8::1", 80)),
        ("eth0", ("eth0", 2377)),
        ("host.example:80", ("host.example", 80)),
    ],
)
def test_split_host_port(text: str, expected: tuple[str, int]) -> None:
    assert split_host_port(text) == expected


def test_loopback_address_of_this_host() -> None:
    loopback = [entry for entry in host_addresses() if str(entry.ip) == "127.0.0.1"]
    assert [entry.reachable for entry in loopback] == [False]
    assert str(source_address("127.0.0.1", 2377)) == "127.0.0.1"


@pytest.mark.parametrize("name", ["br-lan", "br-ex", "docker-lan", "cnic0", "veth0"])
def test_uplink_whose_name_resembles_a_container_interface(name):
    host = [
        HostAddress(interface=name, ip=ip_address("192.0.2.1")),
        HostAddress(interface="br-0123456789ab", ip=ip_address("172.18.0.1")),
    ]
    assert _resolve(host=host).advertise == "192.0.2.1"
    assert _resolve(host=host, advertise="203.0.113.1").advertise_nat == "192.0.2.1"
    host.append(HostAddress(interface="eth0", ip=ip_address("198.51.100.1")))
    assert _resolve(host=host).advertise == "198.51.100.1"
    assert (
        _resolve(host=host, advertise="203.0.113.1", route=host[0].ip).advertise_nat == "192.0.2.1"
    )
