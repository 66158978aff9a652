"""Queries about a lab's nodes, and probe containers that test its overlay network."""

from __future__ import annotations

import json

from support.lab.cluster import PROGRAM, Cluster
from support.waiting import eventually
from swarm.api.overswarm.v1 import local_pb2
from swarm.errors import SwarmError
from swarmctl.lab.processes import wait_until


def info(cluster: Cluster, host: str) -> local_pb2.InfoResponse:
    with cluster.lab.client(host) as client:
        return client.info()


def await_info(cluster: Cluster, host: str, condition) -> local_pb2.InfoResponse:
    """Wait until what a node says about itself meets a condition."""
    return eventually(lambda: info(cluster, host), condition)


def await_active(cluster: Cluster, *hosts: str) -> None:
    for host in hosts:
        await_info(
            cluster,
            host,
            lambda node: node.lifecycle == local_pb2.NODE_LIFECYCLE_ACTIVE and not node.error,
        )


def await_status(cluster: Cluster, host: str, state: str, address: str | None = None) -> str:
    """Wait until m1 has a node in a state, and at an address; return the message."""
    node_id, seen = info(cluster, host).node_id, []

    def is_there() -> bool:
        try:
            with cluster.lab.client("m1") as client:
                seen.append(next(node.status for node in client.nodes() if node.id == node_id))
        except SwarmError as error:
            seen.append(error)
            return False
        return seen[-1].state.name.lower() == state and address in {None, seen[-1].addr}

    wait_until(is_there, seconds=60, what=lambda: f"{host} is not {state}: {seen[-1]}")
    return seen[-1].message


def await_traffic(cluster: Cluster, one: str, other: str) -> None:
    """Wait until the containers ``on-HOST`` of two hosts reach each other by name."""
    results = []

    def fetches(source: str, target: str) -> bool:
        url = f"http://on-{target}:8080/"
        results.append(
            cluster.attempt(
                source, "process", "exec", f"on-{source}", *PROGRAM, "fetch", "--timeout", "2", url
            )
        )
        return results[-1].returncode == 0

    wait_until(
        lambda: fetches(one, other) and fetches(other, one),
        seconds=60,
        what=lambda: f"no traffic between {one} and {other}: {results[-1].stderr}",
    )


def task_states(cluster: Cluster, service: str) -> dict[str, str]:
    """Return the current state of a service's tasks by host."""
    rows = map(
        json.loads, cluster.swarm("m1", "service", "ps", "--format", "json", service).splitlines()
    )
    return {row["Node"]: row["CurrentState"].split()[0].lower() for row in rows}
