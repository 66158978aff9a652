"""Tests of published ports."""

from __future__ import annotations

import click
import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmctl.cli.parsing.ports import matches_target, service_ports

TCP, UDP, SCTP = "tcp", "udp", "sctp"


def port(target, published=0, protocol=TCP, mode="ingress"):
    return {
        "TargetPort": target,
        "PublishedPort": published,
        "Protocol": protocol,
        "PublishMode": mode,
    }


@pytest.mark.parametrize(
    ("text", "ports"),
    [
        ("80", [port(80)]),
        ("8080:80", [port(80, 8080)]),
        (":80", [port(80)]),
        ("53:53/udp", [port(53, 53, UDP)]),
        ("5000:5000/SCTP", [port(5000, 5000, SCTP)]),
        ("8000-8002:80-82", [port(80, 8000), port(81, 8001), port(82, 8002)]),
        ("80-81/udp", [port(80, 0, UDP), port(81, 0, UDP)]),
        ("target=80-81,published=90-91", [port(80, 90), port(81, 91)]),
        ("target=80", [port(80)]),
        ("[::1]:80:80", [port(80, 80) | {"Addresses": ["::1"]}]),
        (
            "published=8080,target=80,protocol=udp,mode=host",
            [port(80, 8080, UDP, "host")],
        ),
        ("target=80,mode=ingress", [port(80)]),
    ],
)
def test_service_ports(text: str, ports: list[dict]) -> None:
    assert list(service_ports([text])) == ports


@pytest.mark.parametrize(
    "text",
    [
        "",
        "x",
        "0",
        "65536",
        "80/icmp",
        "1-2:80",
        "2-1",
        "1-17001",
        "127.0.0.1:1-2000:1-2000",
        "target=80-",
        "127.0.0.256:80:80",
        "10.1.2.3/16:80:80",
        "target=80,address=",
        "published=80",
        "target=80,target=81",
        "target=80,colour=red",
        "target=80,mode=mesh",
        "target=²",
    ],
)
def test_invalid_ports(text: str) -> None:
    with pytest.raises(click.BadParameter):
        service_ports([text])


def test_matches_target() -> None:
    assert matches_target(port(80, 8080), "80")
    assert matches_target(port(80, 8080), "80/tcp")
    assert not matches_target(port(80, 8080), "8080")
    assert not matches_target(port(80, 8080), "80/udp")


@given(st.text(max_size=30))
def test_arbitrary_text_raises_only_bad_parameter(text: str) -> None:
    try:
        ports = service_ports([text])
    except click.BadParameter:
        return
    assert ports
    assert all(1 <= each["TargetPort"] <= 65535 for each in ports)
