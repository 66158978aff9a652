"""Mistakes that the agent does not repair.

Each is a context manager that takes the site and a task, and is repaired on exit. Real clients
decide which services it makes unreachable, so it needs no model.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import partial

from netns.combinations.hosts import CombinedCluster, run_ip
from netns.combinations.model import PUBLISHED, Box

from swarm.linux.netns import in_netns
from swarm.linux.nftables import Nftables


@contextlib.contextmanager
def _dropping(netns: str, family: str, hook: str, *matches: str) -> Iterator[None]:
    def run(commands: str) -> None:
        with in_netns(netns), Nftables() as nft:
            nft.run(commands)

    table, rules = f"table {family} foreign", "".join(f"{match} drop; " for match in matches)
    run(f"{table} {{ chain mistake {{ type filter hook {hook} priority -210; {rules}}}; }}")
    try:
        yield
    finally:
        run(f"delete {table}")


def _filter_in_task(hook: str, match: str, site: CombinedCluster, box: Box):
    return _dropping(site.netns[box.name], "inet", hook, match)


@contextlib.contextmanager
def _blackhole_in_task(site: CombinedCluster, box: Box) -> Iterator[None]:
    rule = "priority 1 to 10.0.0.0/8 blackhole"
    run_ip(site.netns[box.name], f"rule add {rule}")
    try:
        yield
    finally:
        run_ip(site.netns[box.name], f"rule delete {rule}")


def _close_published_ports(site: CombinedCluster, box: Box):
    matches = (f"iifname eth0 {kind} dport {box.app.published(port)}" for kind, port in PUBLISHED)
    return _dropping(site.hosts[box.host - 1].netns, "inet", "prerouting", *matches)


def _drop_forwarded(site: CombinedCluster, box: Box):
    return _dropping(site.hosts[box.host - 1].netns, "inet", "forward", "iifname eth0")


def _close_tunnels(site: CombinedCluster, box: Box):
    """Make the switch drop the tunnel packets to the task's host."""
    match = f"oifname p{box.host} udp dport 4789"
    return _dropping(site.netns["outside"], "bridge", "forward", match)


IN_TASK = {
    "input filter in a task": partial(_filter_in_task, "input", "iifname != lo th dport 80"),
    "output filter in a task": partial(_filter_in_task, "output", "oifname != lo th sport 80"),
    "blackhole rule in a task": _blackhole_in_task,
}
AT_PORTS = {
    "closed published ports": _close_published_ports,
    "forward filter on a host": _drop_forwarded,
}
BREAKAGES = {**IN_TASK, **AT_PORTS, "closed tunnels": _close_tunnels}
