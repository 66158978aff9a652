"""A network that has got another subnet, with Docker engines on it."""

from __future__ import annotations

import ipaddress
import json

import pytest
from support.docker.mixed import Mixed

pytestmark = [pytest.mark.interop, pytest.mark.long]


def forward_between_subnets(mixed: Mixed, host: str, network: str) -> None:
    """Do what the kernel does on a real host, where the engine has the first network namespace.

    There the engine turns forwarding on, and the kernel copies the setting into each new namespace.
    A lab's host is not the first namespace, so the engine's own namespace for the network does not
    get it.
    """
    engine = mixed[host]
    identifier = engine.docker("network", "inspect", "--format", "{{.Id}}", network)
    namespace = f"--net=/run/docker/netns/1-{identifier[:10]}"
    command = engine.within(["nsenter", namespace, "sysctl", "-w", "net.ipv4.ip_forward=1"])
    result = mixed.cluster.lab.run(host, *command)
    assert result.returncode == 0, result.stderr


def test_an_engine_that_joins_later_knows_all_subnets(mixed: Mixed) -> None:
    """An already attached engine keeps its connections, but does not learn of the new subnet."""
    mixed.cluster.network("grown", "--subnet", "0.0.0.0/29")
    try:
        mixed.idle("d1", "early", "grown")
        ours = ["one", "two", "three", "four"]
        addresses = [mixed.idle("w1", name, "grown") for name in ours]
        mixed.idle("d2", "late", "grown")
        forward_between_subnets(mixed, "d2", "grown")
        for name in ours:
            mixed.eventually_pings("d2", "late", name)
            mixed.eventually_pings("w1", name, "late")
        mixed.eventually_pings("w1", "one", "early")
        (shown,) = json.loads(mixed["d2"].docker("network", "inspect", "grown"))
        subnets = [ipaddress.ip_network(each["Subnet"]) for each in shown["IPAM"]["Config"]]
        assert len(subnets) == 2
        assert ipaddress.ip_address(addresses[-1]) in subnets[1]
    finally:
        mixed.clear()
        mixed.cluster.remove_network("grown")
