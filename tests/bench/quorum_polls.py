"""CPU time of a proxy's poll in a swarm of three managers, beside a Docker swarm.

The method is that of :mod:`bench.polls`. All tasks run on the managers. Unlike Docker Swarm,
Overswarm has a majority of them confirm every read.
"""

from __future__ import annotations

from collections.abc import Sequence

from bench.polls import FEW, add_services, compare_polls
from bench.swarms import Client, two_swarms
from bench.table import Row
from swarm.contract import DOCKER_SOCKET


def run() -> Sequence[Row]:
    with two_swarms("qpolls", workers=0, managers=3) as (ours, theirs):
        add_services((ours, theirs), range(FEW))
        state = ours.lab.state
        managers = {
            ours: [Client(state.run_dir(engine.host) / DOCKER_SOCKET) for engine in ours.engines],
            theirs: [Client(engine.socket) for engine in theirs.engines],
        }
        rows = []
        for role, choose in (("the leader", max), ("a follower", min)):
            clients = {swarm: choose(found, key=_is_leader) for swarm, found in managers.items()}
            rows.append(compare_polls(f"a poll of {FEW} services, on {role}", clients))
        return rows


def _is_leader(client: Client) -> bool:
    node_id = client.api("GET /info")["Swarm"]["NodeID"]
    return bool(client.api(f"GET /nodes/{node_id}")["ManagerStatus"].get("Leader"))
