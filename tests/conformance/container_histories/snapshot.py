"""Records a history's networks and containers, with their real IDs and addresses."""

from __future__ import annotations

import contextlib
import ipaddress
from collections.abc import Mapping

from conformance import api
from conformance.container_histories import probes
from conformance.container_histories.model import ALIASES, HOSTS, SWARM
from conformance.container_histories.testbed import OUTSIDE, Testbed
from swarm.errors import HostError
from swarmctl.lab.hosts import run_in_netns


def describe_containers(testbed: Testbed, prefix: str) -> dict[str, dict]:
    """Return what the swarm's sockets say about the containers whose names have a prefix."""
    containers = {}
    for host in HOSTS:
        path = testbed.sockets[host, SWARM]
        for listed in api.get(path, f'containers/json?all=1&filters={{"name":["{prefix}"]}}'):
            details = api.get(path, f"containers/{listed['Id']}/json")
            containers[details["Name"][1:]] = {
                "host": host,
                "id": details["Id"],
                "state": details["State"]["Status"],
                "error": details["State"]["Error"],
                "pid": details["State"]["Pid"],
                "hostname": details["Config"]["Hostname"],
                "mode": details["HostConfig"]["NetworkMode"],
                "bindings": details["HostConfig"]["PortBindings"] or {},
                "ports": details["NetworkSettings"]["Ports"] or {},
                "endpoints": details["NetworkSettings"]["Networks"],
            }
    return containers


def take(
    testbed: Testbed, prefix: str, ids: Mapping[str, str], names: set[str], silence: float
) -> dict:
    """Return a snapshot.

    Args:
        testbed: the swarm.
        prefix: selects the history's containers and networks.
        ids: the IDs of the networks that the history has created.
        names: further names that the containers look up.
        silence: seconds after which the probes stop waiting for replies.
    """
    containers = describe_containers(testbed, prefix)
    names = {*names, *ALIASES, *containers}
    for container in containers.values():
        names |= {container["hostname"], container["id"][:12]}
    for container in containers.values():
        if container["state"] == "running":
            with contextlib.suppress(OSError, HostError):  # It has just ended.
                container["inside"] = _look_inside(testbed, container, containers, names, silence)
    ports = {
        name: probes.fetch_hostname(testbed.addresses[container["host"]], int(binding["HostPort"]))
        for name, container in containers.items()
        for binding in container["bindings"].get("80/tcp", ())
    }
    return {
        "ids": dict(ids),
        "containers": containers,
        "published": run_in_netns(testbed.outside, lambda: probes.run_all(ports, silence)),
        "networks": {
            host: _describe_networks(testbed.sockets[host, SWARM], prefix, ids) for host in HOSTS
        },
    }


def _describe_networks(path: str, prefix: str, ids: Mapping[str, str]) -> dict:
    listed = [
        network
        for network in api.get(path, "networks")
        if network["Name"].startswith(prefix) or network["Name"] in ids
    ]
    inspected = {}
    for name in {*ids, *(network["Name"] for network in listed)}:
        try:
            inspected[name] = api.get(path, f"networks/{name}")
        except api.RefusedError as error:
            if error.status != 404:
                raise
    return {"listed": listed, "inspected": inspected}


def _look_inside(
    testbed: Testbed, container: dict, containers: dict, names: set[str], silence: float
) -> dict:
    qualified = {f"{ALIASES[0]}.{network}" for network in container["endpoints"]}
    questions = {f"name {name}": probes.resolve(name, "A") for name in names | qualified}
    questions[f"reach {OUTSIDE}"] = probes.fetch_hostname(testbed.addresses[OUTSIDE])
    for name, peer in containers.items():
        for network, endpoint in peer["endpoints"].items():
            address = endpoint["IPAddress"]
            # The automatic subnets of bridges are the same on both hosts.
            is_ambiguous = peer["host"] != container["host"] and not address.startswith("10.")
            if address and not is_ambiguous:
                pointer = ipaddress.ip_address(address).reverse_pointer
                questions[f"reach {name}/{network}"] = probes.fetch_hostname(address)
                questions[f"reverse {name}/{network}"] = probes.resolve(pointer, "PTR")

    def look() -> dict:
        return {
            "answers": probes.run_all(questions, silence),
            "interfaces": probes.interfaces(),
            "source": probes.source_address(testbed.addresses[OUTSIDE]),
            "hosts": (process / "root/etc/hosts").read_text(),
        }

    process = testbed.engines[container["host"]].proc / str(container["pid"])
    return run_in_netns(process / "ns/net", look)
