"""The gossip records of an endpoint."""

from __future__ import annotations

import ipaddress
from typing import Any

import pytest

from agent.networks import Attachment, ServiceConfig, Stage
from agent.networks.attachment import mac_of
from agent.networks.records import endpoint_records, peer_records

VTEP = ipaddress.ip_address("192.0.2.10")


def attachment(**changes: Any) -> Attachment:
    values: dict[str, Any] = {
        "endpoint_id": "e" * 64,
        "attachment_id": "t1",
        "network_id": "n1",
        "target": "backend",
        "container_id": "c" * 64,
        "container_name": "web",
        "netns": "/proc/1/ns/net",
        "interface": "eth0",
        "mac": "02:42:0a:00:01:02",
        "addresses": ("10.0.1.2/24", "fd00::2/64"),
    }
    return Attachment(**{**values, **changes})


def test_each_address_has_records_under_its_own_key() -> None:
    """The tables have one address for each record."""
    peers = peer_records(attachment(), VTEP)
    assert [record.endpoint_ip for record in peers.values()] == ["10.0.1.2/24", "fd00::2/64"]
    assert "e" * 64 in peers
    assert peers.keys() == endpoint_records(attachment()).keys()


def test_a_record_has_the_virtual_ip_of_its_ip_version() -> None:
    service = ServiceConfig(
        service_id="s", stage=Stage.SERVING, virtual_ips=("fd00::9", "10.0.1.9")
    )
    records = endpoint_records(attachment(service=service))
    assert {record.endpoint_ip: record.virtual_ip for record in records.values()} == {
        "10.0.1.2": "10.0.1.9",
        "fd00::2": "fd00::9",
    }


def test_the_mac_follows_from_the_address() -> None:
    assert mac_of("10.0.1.2/24") == "02:42:0a:00:01:02"
    assert mac_of("fd00::1/64").startswith("02:42:")


@pytest.mark.parametrize(("limit", "in_ipv6"), [({}, 2), ({"ipv4_ports": ("53/udp",)}, 1)])
def test_the_ipv6_address_of_an_ipv4_server_is_no_backend_of_the_mesh(limit, in_ipv6) -> None:
    service = ServiceConfig(stage=Stage.SERVING, ports=("53:53/udp", "853:853/udp"), **limit)
    endpoint = attachment(service=service)
    ports = {
        each.endpoint_ip: len(each.ingress_ports) for each in endpoint_records(endpoint).values()
    }
    assert ports == {"10.0.1.2": 2, "fd00::2": in_ipv6}
    assert endpoint.local_endpoint().mesh_protocols == {"udp"}
