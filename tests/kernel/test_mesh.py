"""Published ports under a distribution's kernel.

With ``OVERSWARM_KERNEL=bullseye`` it is Linux 5.10.
"""

from __future__ import annotations

from typing import Any

import pytest
from support.namespaces import balancers, service_traffic
from support.namespaces.ingress import CLIENT, SCTP, Ingress

from agent.dataplane.kernel.features import try_features


def test_every_required_feature_works() -> None:
    assert [each for each in try_features() if each.error and not each.optional] == []


def test_published_ports(nodes: Any) -> None:
    """Through the node without the task, in both IP versions, and on loopback."""
    ingress = Ingress(nodes)
    nodes.one.sh("ip link set lo up")
    ingress.task(nodes.two, "10.0.1.12", "b")
    ingress.record(nodes.two, "10.0.1.12")
    for client, entry, seen in (
        (ingress.client, "198.51.100.1", CLIENT),
        (ingress.client, "2001:db8:1::1", "2001:db8:1::9"),
        (nodes.one, "127.0.0.1", "169.254.6.5"),
        (nodes.one, "::1", "fd6f:7673:7761:726e::5"),
    ):
        assert client.call(service_traffic.ask, entry, 30080, 20) == ("b", seen)
        assert client.call(service_traffic.ask_udp, entry, 30080, timeout=20) == f"b {seen}"
    assert nodes.one.plane.check().drift == nodes.one.call(balancers.drift) == 0


@pytest.mark.release
def test_a_program_that_listens_for_sctp_keeps_its_port(nodes: Any) -> None:
    ingress = Ingress(nodes)
    nodes.one.call(service_traffic.sctp_listen, SCTP.published_port)
    box = ingress.task(nodes.two, "10.0.1.12", "b")
    ingress.record(nodes.two, "10.0.1.12")
    for receiver, entry, port in (
        (box, "203.0.113.1", SCTP.target_port),
        (nodes.one, "198.51.100.1", SCTP.published_port),
    ):
        receiver.call(service_traffic.sctp_open)
        ingress.client.call(service_traffic.sctp_knock, entry, SCTP.published_port)
        assert receiver.call(service_traffic.sctp_heard)[1] == port
