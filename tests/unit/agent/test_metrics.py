"""Metrics, scraped over HTTP."""

from __future__ import annotations

import asyncio
import random
import urllib.request
from collections import Counter
from types import SimpleNamespace
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families
from support.waiting import until

from agent.dataplane.kernel.conntrack_usage import Usage
from agent.dataplane.model import DataplaneStats
from agent.gossip import LOCAL, Gossip, GossipConfig, GossipKey
from agent.lifecycle.side_jobs import SIDE_JOBS
from agent.member.manager_client import ClusterStatus
from agent.member.status import Lifecycle
from agent.metrics import Metrics
from agent.session.events import SessionPhase
from swarm.model import SlotState, Task
from swarm.reports.facts import PeerFacts
from swarm.reports.flows import RecordingFacts

KEYS = [GossipKey(lamport=tag, key=bytes((tag,)) * 16) for tag in (1, 2, 3)]
RESTARTING = Task(id="t", slot=2, slot_state=SlotState(restarts=3))


def member_with(gossip: Gossip | None) -> Any:
    """Return a stand-in for Member, in a cluster only if there is gossip."""

    async def peers() -> tuple[PeerFacts, ...]:
        return (
            PeerFacts(
                vtep="192.0.2.2",
                silent=True,
                received_bytes=9,
                encryption="esp",
                encrypted_silent=True,
            ),
        )

    async def cluster_status() -> ClusterStatus:
        return ClusterStatus(
            ready={"m1": True, "w1": False}, managers=(True, True, False), services={"web": (1, 3)}
        )

    async def conntrack_usage():
        return {"": Usage(entries=9, limit=10)}

    async def ipsec_errors():
        return {"XfrmInNoStates": 4}

    dataplane = SimpleNamespace(
        ipsec_errors=ipsec_errors,
        conntrack_usage=conntrack_usage,
        table_repairs=Counter(balancer=3, policy=2),
        peers=peers,
        liveness=SimpleNamespace(probes=12, failures=1),
        stats=lambda: DataplaneStats(networks=2, drift=7, operations=40, checks=3),
    )
    running = SimpleNamespace(
        session=SimpleNamespace(
            phase=SessionPhase.ACTIVE, managers=("a", "b"), tasks=lambda: (RESTARTING,)
        ),
        sessions=4,
        running_tasks=list,
        stalled_seconds=0,
        flows=SimpleNamespace(
            recordings=lambda: [RecordingFacts(network_id="n1", network="blue", lost=2)],
            totals=Counter({("n1", "refused"): 5, ("", "refused"): 1}),
            size=3,
        ),
        gossip=gossip,
        dataplane=dataplane,
        networks=SimpleNamespace(in_use=tuple),
    )
    here = Lifecycle.INACTIVE if gossip is None else Lifecycle.ACTIVE
    return SimpleNamespace(
        cluster_status=cluster_status,
        status=SimpleNamespace(manager=None, lifecycle=here),
        running=None if gossip is None else running,
    )


async def scrape(metrics: Metrics) -> dict[str, dict[tuple[str, ...], float]]:
    """Return all samples by name and label values; the labels are in alphabetical order."""

    def fetch() -> str:
        with urllib.request.urlopen(
            f"http://127.0.0.1:{metrics.port}/metrics", timeout=10
        ) as answer:
            return str(answer.read().decode())

    found: dict[str, dict[tuple[str, ...], float]] = {}
    for family in text_string_to_metric_families(await asyncio.to_thread(fetch)):
        for sample in family.samples:
            found.setdefault(sample.name, {})[
                tuple(value for _, value in sorted(sample.labels.items()))
            ] = sample.value
    return found


async def serving(metrics: Metrics, group: asyncio.TaskGroup) -> asyncio.Task[None]:
    task = group.create_task(metrics.run())
    await metrics.ready.wait()
    return task


async def test_metrics_of_a_member() -> None:
    gossip = Gossip(
        GossipConfig(
            advertise_host="127.0.0.1",
            bind_host="127.0.0.1",
            bind_port=0,
            node_name="abcdef012345",
            timing=LOCAL,
        ),
        keys=KEYS,
        rng=random.Random(1),
        on_change=lambda _: None,
    )
    metrics = Metrics(member_with(gossip), "127.0.0.1", 0)
    async with asyncio.TaskGroup() as group:
        running = group.create_task(gossip.run())
        await gossip.ready()
        gossip.join_network("net-a")
        gossip.put("endpoint_table", "net-a", "k", b"v")
        served = await serving(metrics, group)
        found = await scrape(metrics)
        served.cancel()
        running.cancel()
    assert found["overswarm_node_lifecycle"][("active",)] == 1
    assert found["overswarm_session_active"] == {(): 1.0}
    assert found["overswarm_path_failures_total"] == {(): 1.0}
    assert found["overswarm_peer_silent"] == {("192.0.2.2",): 1.0}
    assert found["overswarm_peer_encrypted_silent"] == {("192.0.2.2",): 1.0}
    assert found["overswarm_peer_encryption_info"] == {("esp", "192.0.2.2"): 1.0}
    assert found["overswarm_cluster_node_ready"] == {("m1",): 1.0, ("w1",): 0.0}
    assert found["overswarm_cluster_managers_reachable"] == {(): 2.0}
    assert found["overswarm_service_tasks_wanted"] == {("web",): 3.0}
    assert found["overswarm_task_restarts"] == {("", "2", "t"): 3.0}
    assert found["overswarm_balancer_drift_total"] == {(): 3.0}
    assert found["overswarm_policy_drift_total"] == {(): 2.0}
    assert found["overswarm_dns_drift_total"] == {(): 0.0}
    assert found["overswarm_session_opened_total"] == {(): 4.0}
    assert found["overswarm_gossip_members"][("alive",)] == 1
    assert found["overswarm_gossip_table_entries"]["own", "net-a", "endpoint_table"] == 1
    assert {role for _, role in found["overswarm_gossip_key_info"]} == {
        "previous",
        "sending",
        "next",
    }
    assert set(found["overswarm_gossip_queue_messages"]) == {
        ("membership",), ("events",), ("own",), ("relayed",), ("early",)
    }  # fmt: skip
    assert found["overswarm_ipsec_errors_total"] == {("XfrmInNoStates",): 4.0}
    assert found["overswarm_gossip_network_peers"] == {("net-a",): 0.0}
    assert found["overswarm_gossip_network_in_sync"] == {("net-a",): 1.0}
    assert found["overswarm_gossip_network_syncs_total"] == {("net-a",): 0.0}
    assert set(found["overswarm_gossip_network_queue_messages"]) == {
        ("net-a", "own"), ("net-a", "relayed")
    }  # fmt: skip
    assert found["overswarm_gossip_trimmed_exchanges_total"] == {(): 0.0}
    assert found["overswarm_gossip_datagrams_total"].keys() == {("sent",), ("received",)}
    assert found["overswarm_dataplane_drift_total"] == {(): 7.0}
    assert found["overswarm_conntrack_entries"] == {("",): 9.0}
    assert found["overswarm_conntrack_entries_limit"] == {("",): 10.0}
    assert found["overswarm_dataplane_networks"] == {(): 2.0}
    assert found["overswarm_policy_connections_total"] == {
        ("n1", "blue", "allowed"): 0, ("n1", "blue", "audited"): 0, ("n1", "blue", "refused"): 5
    }  # fmt: skip
    assert found["overswarm_policy_outbound_connections_total"] == {
        ("allowed",): 0,
        ("refused",): 1,
    }
    assert found["overswarm_policy_unrecorded_connections_total"] == {(): 2}
    assert "process_cpu_seconds_total" in found
    assert set(found["overswarm_stalled_seconds"].values()) == {0}


@pytest.mark.parametrize("seconds", [0, 20])
async def test_a_stalled_data_plane_does_not_hide_the_other_metrics(monkeypatch, seconds):
    monkeypatch.setattr("agent.metrics.PART_TIMEOUT", 0.01)
    member = member_with(object())
    member.running.gossip = None
    member.running.dataplane.conntrack_usage = asyncio.Event().wait
    member.running.stalled_seconds = seconds
    metrics = Metrics(member, "127.0.0.1", 0)
    async with asyncio.TaskGroup() as group:
        served = await serving(metrics, group)
        found = await scrape(metrics)
        served.cancel()
    assert found["overswarm_stalled_seconds"]["dataplane",] == seconds
    assert "overswarm_cluster_managers" in found
    assert "overswarm_dataplane_networks" not in found


async def test_metrics_outside_a_cluster() -> None:
    metrics = Metrics(member_with(None), "127.0.0.1", 0)
    async with asyncio.TaskGroup() as group:
        served = await serving(metrics, group)
        found = await scrape(metrics)
        served.cancel()
    assert found["overswarm_node_lifecycle"][("inactive",)] == 1
    assert not any(name.startswith("overswarm_gossip") for name in found)


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_the_server_does_not_look_up_the_name_of_its_address(monkeypatch, host):
    monkeypatch.delattr("socket.gethostbyaddr")
    async with asyncio.TaskGroup() as group:
        metrics = Metrics(member_with(None), host, 0)
        (await serving(metrics, group)).cancel()
    assert metrics.port


async def test_a_port_in_use_is_reported_until_it_is_free(monkeypatch) -> None:
    monkeypatch.setattr(SIDE_JOBS, "_failures", {})  # those of earlier tests
    first = Metrics(member_with(None), "127.0.0.1", 0)
    async with asyncio.TaskGroup() as group:
        served = await serving(first, group)
        second = Metrics(member_with(None), "127.0.0.1", first.port)
        waiting = group.create_task(second.run())
        await until(SIDE_JOBS.problems)
        assert f"127.0.0.1:{first.port}" in SIDE_JOBS.problems()[0].text
        served.cancel()
        await second.ready.wait()
        assert not SIDE_JOBS.problems()
        waiting.cancel()
