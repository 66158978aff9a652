"""Five nodes, each with a container that resolves names and pings the others."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import dns.exception
import dns.resolver

from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from swarm.linux.netns import in_netns
from swarmctl.lab.processes import wait_until

HOSTS = ("m1", "w1", "w2", "w3", "w4")
NETWORK = "gossip-net"


@contextmanager
def five_nodes(purpose: str) -> Iterator[Cluster]:
    """Run five nodes on one network, each with a container ``probe-HOST``."""
    with clean_lab(purpose) as lab:
        lab.build(HOSTS)
        lab.form(HOSTS)
        cluster = Cluster(lab)
        cluster.network(NETWORK)
        for host in HOSTS:
            start_probe(cluster, host)
        yield cluster


def start_probe(cluster: Cluster, host: str) -> None:
    """Start the container ``probe-HOST``."""
    words = (
        "process", "run", "-d", "--name", f"probe-{host}", "--network", NETWORK,
        "--", "sleep", "3600",
    )  # fmt: skip
    cluster.swarm(host, *words)


def probes(cluster: Cluster, hosts: tuple[str, ...] = HOSTS) -> dict[str, list[str]]:
    """Return the addresses of the containers by name."""
    return {f"probe-{host}": [cluster.address(host, f"probe-{host}")] for host in hosts}


def resolved(cluster: Cluster, host: str, names: list[str]) -> dict[str, list[str]]:
    """Resolve names in the container of a host."""
    resolver = dns.resolver.Resolver(configure=False)
    resolver.nameservers, resolver.lifetime = ["127.0.0.11"], 2.0
    found = {}
    with in_netns(cluster.process_directory(host, f"probe-{host}") / "ns/net"):
        for name in names:
            try:
                found[name] = sorted(str(each) for each in resolver.resolve(name, "A"))
            except (dns.resolver.NXDOMAIN, dns.resolver.NoAnswer):
                found[name] = []
            except dns.exception.DNSException as error:
                found[name] = [type(error).__name__]
    return found


def everywhere(
    cluster: Cluster, names: list[str], hosts: tuple[str, ...] = HOSTS
) -> dict[str, dict[str, list[str]]]:
    """Resolve names in the containers of several hosts."""
    with ThreadPoolExecutor(len(hosts)) as pool:
        found = pool.map(lambda host: resolved(cluster, host, names), hosts)
        return dict(zip(hosts, found, strict=True))


def pings(cluster: Cluster, host: str, address: str) -> bool:
    """Tell whether the container of a host reaches an address."""
    words = ("process", "exec", f"probe-{host}", "ping", "-c", "1", "-W", "1", address)
    return cluster.attempt(host, *words).returncode == 0


def status(cluster: Cluster, host: str) -> dict[str, Any]:
    """Return what ``swarm gossip`` shows."""
    (shown,) = json.loads(cluster.swarm(host, "gossip", "--format", "json"))
    return dict(shown)


def await_names(
    cluster: Cluster, wanted: dict[str, list[str]], seconds: float, hosts: tuple[str, ...] = HOSTS
) -> float:
    """Wait until all containers resolve names to exactly these addresses; return the duration."""
    seen: dict[str, dict[str, list[str]]] = {}
    start = time.monotonic()

    def right() -> bool:
        seen.update(everywhere(cluster, sorted(wanted), hosts))
        return all(answers == wanted for answers in seen.values())

    def wrong() -> str:
        return str(
            {
                host: {
                    name: (got, wanted[name])
                    for name, got in answers.items()
                    if got != wanted[name]
                }
                for host, answers in seen.items()
            }
        )

    wait_until(right, seconds=seconds, what=wrong)
    return time.monotonic() - start


def router(cluster: Cluster, host: str) -> str:
    """Return the file of the namespace that routes the network on a host."""
    (shown,) = json.loads(cluster.swarm("m1", "network", "inspect", NETWORK))
    held = cluster.lab.state.run_dir(host).rglob("netns/*")
    (found,) = [each for each in held if str(shown["Id"]).startswith(each.name)]
    return str(found)


def neighbour_device(netns: str, address: str) -> str:
    """Return the device of a neighbour entry."""
    shown = subprocess.run(
        ["nsenter", f"--net={netns}", "ip", "-j", "neigh", "show", address],
        check=True,
        capture_output=True,
        text=True,
    )
    return str(json.loads(shown.stdout)[0]["dev"])
