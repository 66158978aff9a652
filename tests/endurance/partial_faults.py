"""Faults that block only tunnels, so that neither gossip nor the managers notice them.

Each one lasts until a replicated service answers reliably in spite of it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from http.client import HTTPException

from support.lab.failover import TUNNEL, dropping, entering, leaving
from support.waiting import eventually

from endurance import traffic
from endurance.snapshot import Snapshot
from endurance.testbed import HOSTS, Testbed
from endurance.workload import PORT, PUBLISHED, probe
from swarm.errors import DeadlineError, SwarmError
from swarm.linux.netns import in_netns

SERVICE = "everywhere"
REQUESTS = 40
"""Consecutive requests that must succeed. With four tasks, luck gets one run in 100,000 through."""
PATIENCE = 60


class NoFailoverError(Exception):
    """Requests kept failing while a fault lasted."""


def block_tunnels(bed: Testbed, host: str) -> AbstractContextManager[None]:
    others = [other for other in HOSTS if other != host]
    return _blocked(bed, others, entering(host), leaving(host))


def block_pair(bed: Testbed, one: str, other: str) -> AbstractContextManager[None]:
    return _blocked(bed, (one, other), _direction(one, other), _direction(other, one))


def block_one_way(bed: Testbed, source: str, target: str) -> AbstractContextManager[None]:
    return _blocked(bed, (source, target), _direction(source, target))


def _direction(source: str, target: str) -> str:
    return f"{leaving(source)} {entering(target)}"


@contextmanager
def _blocked(bed: Testbed, clients: Sequence[str], *directions: str) -> Iterator[None]:
    with dropping(bed.lab, *(f"{direction} {TUNNEL}" for direction in directions)):
        yield
        try:
            eventually(lambda: _first_failure(bed, clients), "", seconds=PATIENCE)
        except DeadlineError as error:
            raise NoFailoverError(str(error)) from None


def _first_failure(bed: Testbed, hosts: Sequence[str]) -> str:
    """Use the service by published port and virtual address; return the first error, or ""."""
    state = bed.lab.state
    step = "examining the cluster"
    try:
        now = Snapshot(bed, None)
        virtual_address = now.virtual_addresses(SERVICE)["front"]
        for host in hosts:
            routes = [(state.underlay_netns, state.hosts[host].address, PUBLISHED[SERVICE])]
            client = now.container(probe(host))
            if client and client.process:  # An operation may be restarting it.
                routes.append((traffic.netns_of(client), virtual_address, PORT))
            for netns, address, port in routes:
                step = f"connecting to {address}:{port} on {host}"
                with in_netns(netns):
                    for _ in range(REQUESTS):
                        traffic.dial(address, port)[0].close()
    except (OSError, HTTPException, SwarmError) as error:
        return f"{step}: {error!r}"
    return ""
