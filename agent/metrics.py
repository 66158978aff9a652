"""Prometheus metrics of this node, served only if an address is given.

``docs/reference/metrics.md`` explains them.

prometheus_client serves HTTP in its own threads. Each scrape has the event loop read all metrics at
once.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import TimeoutError as ScrapeTimeoutError
from functools import partial
from typing import Any, Final

import structlog
from prometheus_client import CollectorRegistry, GCCollector, PlatformCollector, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from agent.dataplane import Dataplane
from agent.diagnostics.stalls import find_stalls
from agent.diagnostics.stats import measure
from agent.flows import FlowRecorder
from agent.gossip import Gossip, MemberState
from agent.lifecycle.side_jobs import SIDE_JOBS, SideJob
from agent.member.manager_client import ClusterStatus
from agent.member.member import Member
from agent.member.running import RunningMember
from agent.metrics_server import MetricsServer
from agent.session.events import SessionPhase
from swarm.errors import HostError, NotFoundError
from swarm.model import Task, TaskState
from swarm.net.sockets import join_address
from swarm.reports.facts import PeerFacts
from swarm.reports.flows import ALLOWED, AUDITED, REFUSED
from swarm.reports.job_health import last_success
from swarm.reports.stalls import Part
from swarm.reports.stats import TaskStats

SCRAPE_TIMEOUT: Final = 6.0
PART_TIMEOUT: Final = 4.5
"""Seconds after which a scrape omits the metrics of the data plane, the tasks or the manager."""

_KEY_ROLES: Final = ("previous", "sending", "next")

log = structlog.get_logger(component="metrics")


class Metrics(Collector):
    """Serves this node's Prometheus metrics over HTTP.

    Args:
        member: this node.
        host: IP address to listen on.
        port: TCP port; with 0, a free one is in ``port`` once ``ready`` is set.
    """

    def __init__(self, member: Member, host: str, port: int) -> None:
        self._member = member
        self._host = host
        self.port = port
        self.ready = asyncio.Event()
        self._loop: asyncio.AbstractEventLoop | None = None

    async def run(self) -> None:
        self._loop = asyncio.get_running_loop()
        registry = CollectorRegistry()
        registry.register(self)
        ProcessCollector(registry=registry)
        PlatformCollector(registry=registry)
        GCCollector(registry=registry)
        server = await SIDE_JOBS.listen("metrics-addr", partial(self._bind, registry))
        self.port = server.server_port
        log.info("metrics.serving", address=join_address(self._host, self.port))
        self.ready.set()
        try:
            await self._loop.create_future()
        finally:
            self._loop = None
            # In another thread, because a scrape may be waiting for this event loop.
            await asyncio.shield(asyncio.to_thread(server.close))

    async def _bind(self, registry: CollectorRegistry) -> MetricsServer:
        try:
            # In another thread, because the host may be a name.
            return await asyncio.to_thread(MetricsServer, self._host, self.port, registry)
        except OSError as error:
            raise HostError(
                f"cannot serve metrics on {join_address(self._host, self.port)}: {error.strerror}"
            ) from error

    def collect(self) -> Iterable[Metric]:
        """Return all metrics; called in a thread of the HTTP server."""
        if self._loop is None:
            return ()
        reading = asyncio.run_coroutine_threadsafe(self._read(), self._loop)
        try:
            return reading.result(SCRAPE_TIMEOUT)
        except ScrapeTimeoutError:
            reading.cancel()
            log.warning("metrics.scrape.timeout")
            return ()
        except Exception as error:
            SIDE_JOBS.record(SideJob.METRICS, error)
            raise  # The scrape must fail.

    def describe(self) -> Iterable[Metric]:
        """Return no descriptions, which stops the registry from calling :meth:`collect` early."""
        return ()

    async def _read(self) -> list[Metric]:
        now = self._member.status.lifecycle
        states = {state.value: state is now for state in type(now)}
        metrics = [
            _gauge("node_lifecycle", "1 for the current state of the node.", states, "state")
        ]
        running = self._member.running
        if running is not None:
            metrics += _session(running)
            if running.gossip is not None:
                metrics += _gossip(running.gossip)
            if running.flows is not None:
                metrics += _flows(running.flows)
        readers = (self._read_stalls, self._read_dataplane, self._read_tasks, self._read_cluster)
        for part in await asyncio.gather(*map(_unless_stalled, readers)):
            metrics += part
        return metrics

    async def _read_stalls(self) -> Iterable[Metric]:
        if self._member.running is None:
            return ()
        seconds: dict[str, float] = dict.fromkeys(Part, 0.0)
        seconds |= {stall.part: stall.seconds for stall in await find_stalls(self._member)}
        return [_gauge("stalled_seconds", "How long a part has been stalled.", seconds, "part")]

    async def _read_dataplane(self) -> Iterable[Metric]:
        running = self._member.running
        if running is None or running.dataplane is None or running.stalled_seconds:
            return ()
        return await _dataplane(running, running.dataplane)

    async def _read_tasks(self) -> Iterable[Metric]:
        running = self._member.running
        if running is None:
            return ()
        pairs = running.running_tasks()
        containers = {task.id: container_id for task, container_id in pairs}
        # A replica that keeps failing hardly ever runs, but its restarts matter most.
        wanted = [it for it in running.session.tasks() if it.desired_state <= TaskState.RUNNING]
        tasks = [*wanted, *(task for task, _ in pairs)]
        return _tasks(tasks, await measure(containers, running.networks))

    async def _read_cluster(self) -> Iterable[Metric]:
        status = await self._member.cluster_status()
        return () if status is None else _cluster(status)


async def _unless_stalled(read: Callable[[], Awaitable[Iterable[Metric]]]) -> Iterable[Metric]:
    try:
        async with asyncio.timeout(PART_TIMEOUT):
            return await read()
    except TimeoutError:
        log.warning("metrics.scrape.incomplete", reader=read.__name__)
        return ()


def _family(
    kind: type[GaugeMetricFamily | CounterMetricFamily],
    name: str,
    text: str,
    values: float | Mapping[Any, float],
    *labels: str,
) -> Metric:
    """Build a metric family from a single value, or from a mapping of labels to values."""
    family = kind(f"overswarm_{name}", text, labels=labels)
    samples = values if isinstance(values, Mapping) else {(): values}
    for key, value in samples.items():
        family.add_metric((key,) if isinstance(key, str) else key, value)
    return family


_gauge = partial(_family, GaugeMetricFamily)
_counter = partial(_family, CounterMetricFamily)


def _tasks(tasks: Iterable[Task], measured: Sequence[TaskStats]) -> Iterator[Metric]:
    """Yield the figures of this node's tasks. An unknown figure has no sample."""
    labels = "service", "slot", "task"
    keys = {}
    restarts = {}
    for task in tasks:
        keys[task.id] = task.service_annotations.name, str(task.slot or ""), task.id
        if task.slot_state is not None:
            restarts[keys[task.id]] = task.slot_state.restarts
    yield _gauge("task_restarts", "Restarts of a task's replica.", restarts, *labels)
    for family, name, field, text in (
        (_counter, "cpu_seconds", "cpu_seconds", "CPU time of a task."),
        (_gauge, "cpu_limit_cores", "cpu_limit", "A task's CPU limit; 0 if it has none."),
        (_gauge, "memory_bytes", "memory", "A task's memory, without inactive page cache."),
        (_gauge, "memory_limit_bytes", "memory_limit", "A task's limit, or the host's memory."),
        (_counter, "received_bytes", "received", "Bytes that a task has received."),
        (_counter, "sent_bytes", "sent", "Bytes that a task has sent."),
        (_counter, "read_bytes", "read", "Bytes that a task has read from block devices."),
        (_counter, "written_bytes", "written", "Bytes that a task has written to block devices."),
        (_gauge, "pids", "pids", "Processes and threads of a task."),
    ):
        values = {keys[stats.task_id]: getattr(stats, field) for stats in measured}
        known = {key: value for key, value in values.items() if value is not None}
        yield family(f"task_{name}", text, known, *labels)


def _cluster(status: ClusterStatus) -> Iterator[Metric]:
    yield _gauge("cluster_node_ready", "Whether a node is ready.", status.ready, "node")
    yield _gauge("cluster_managers", "Managers.", len(status.managers))
    yield _gauge("cluster_managers_reachable", "Managers that answer.", sum(status.managers))
    running = {name: running for name, (running, _) in status.services.items()}
    wanted = {name: wanted for name, (_, wanted) in status.services.items()}
    yield _gauge("service_tasks_running", "Running tasks of a service.", running, "service")
    yield _gauge("service_tasks_wanted", "Tasks that should run.", wanted, "service")
    failed = {name: has_failed for name, (_, has_failed) in status.jobs.items()}
    yield _gauge("job_failed", "Whether a scheduled job's latest run failed.", failed, "service")
    jobs = {name: job for name, (job, _) in status.jobs.items()}
    yield _gauge(
        "job_last_success_timestamp_seconds",
        "When a scheduled job last succeeded; 0 if never.",
        {name: (last_success(job) or 0) / 1e9 for name, job in jobs.items()},
        "service",
    )
    yield _gauge(
        "job_next_run_timestamp_seconds",
        "When a scheduled job is due.",
        {name: job.next_execution / 1e9 for name, job in jobs.items() if job.next_execution},
        "service",
    )


def _session(running: RunningMember) -> Iterator[Metric]:
    session = running.session
    active = session.phase is SessionPhase.ACTIVE
    yield _gauge("session_active", "Whether a manager has accepted this node's session.", active)
    yield _gauge("session_managers", "Known managers.", len(session.managers))
    yield _gauge("session_tasks", "Tasks assigned to this node.", len(session.tasks()))
    yield _counter("session_opened", "Sessions accepted by a manager.", running.sessions)


def _gossip(gossip: Gossip) -> Iterator[Metric]:
    stats = gossip.stats()
    members = gossip.members()
    networks = gossip.networks()
    states = Counter(member.state for member in members)
    by_state = {state.name.lower(): states[state] for state in MemberState}
    yield _gauge("gossip_members", "Known nodes, including this one.", by_state, "state")
    yield _gauge("gossip_health_score", "Lifeguard's health score; 0 is healthy.", stats.health)
    yield _gauge("gossip_queue_messages", "Waiting messages.", stats.queues, "queue")
    yield _counter("gossip_refused", "Rejected input by cause.", stats.refused, "cause")
    for name, text, directions in (
        ("datagrams", "Datagrams.", ("sent", "received")),
        ("datagram_bytes", "Bytes in datagrams.", ("sent", "received")),
        ("stream_bytes", "Bytes in stream messages.", ("sent", "received")),
        ("streams", "Streams.", ("dialled", "served")),
    ):
        traffic = {
            direction: stats.traffic.get(f"{name}_{direction}", 0) for direction in directions
        }
        yield _counter(f"gossip_{name}", text, traffic, "direction")
    yield _counter("gossip_dropped_events", "Events dropped from full queues.", stats.dropped)
    yield _counter("gossip_stalled_seconds", "Time without CPU for this process.", stats.stalled)
    yield _counter("gossip_trimmed_exchanges", "Incomplete full exchanges.", stats.trimmed)
    yield _gauge("gossip_pending_syncs", "Bulk syncs without a reply yet.", stats.pending_syncs)
    yield _gauge(
        "gossip_largest_frame_bytes",
        "Largest stream message so far; nodes reject more than 20971520.",
        stats.largest_frame,
    )
    keys = dict.fromkeys(zip(_KEY_ROLES, stats.keys, strict=True), 1.0)
    yield _gauge("gossip_key_info", "1 for each key in use.", keys, "role", "fingerprint")

    peers = {network.id: network.peers for network in networks}
    yield _gauge("gossip_network_peers", "Other active nodes of a network.", peers, "network")
    in_sync = {network.id: network.in_sync for network in networks}
    yield _gauge("gossip_network_in_sync", "Whether the first syncs are done.", in_sync, "network")
    syncs = {network.id: network.syncs for network in networks}
    yield _counter("gossip_network_syncs", "Answered bulk syncs.", syncs, "network")
    queues = {}
    for network in networks:
        queues[network.id, "own"] = network.own_queue
        queues[network.id, "relayed"] = network.relay_queue
    yield _gauge("gossip_network_queue_messages", "Waiting events.", queues, "network", "queue")
    entries = {}
    for counts in gossip.tables():
        entries[counts.network, counts.table, "own"] = counts.own
        entries[counts.network, counts.table, "other"] = counts.visible - counts.own
        entries[counts.network, counts.table, "tombstone"] = counts.tombstones
        entries[counts.network, counts.table, "hidden"] = counts.hidden
    yield _gauge("gossip_table_entries", "Table entries.", entries, "network", "table", "kind")

    # The last comparison of this node's entries with those of each member.
    ages = {member.name: member.compared for member in members if member.compared is not None}
    yield _gauge("gossip_peer_compared_seconds", "Time since the comparison.", ages, "peer")
    lacking = {member.name: member.lacking for member in members if member.compared is not None}
    yield _gauge("gossip_peer_lacking_entries", "Entries missing at the peer.", lacking, "peer")


def _flows(flows: FlowRecorder) -> Iterator[Metric]:
    """Yield the policy metrics.

    Zero counts are included, or ``increase()`` would miss the first refusal.
    """
    recordings = flows.recordings()
    connections = {}
    for recording in recordings:
        if recording.network_id:
            for verdict in (ALLOWED, AUDITED, REFUSED):
                total = flows.totals[recording.network_id, verdict]
                connections[recording.network_id, recording.network, verdict] = total
    labels = ("network", "network_name", "verdict")
    yield _counter("policy_connections", "Connections on a network.", connections, *labels)
    outbound = {verdict: flows.totals["", verdict] for verdict in (ALLOWED, REFUSED)}
    yield _counter("policy_outbound_connections", "Outbound connections.", outbound, "verdict")
    yield _gauge("policy_flows", "Recorded flows.", flows.size)
    lost = sum(recording.lost for recording in recordings)
    yield _counter("policy_unrecorded_connections", "Connections beyond the limits.", lost)


def _encryption(peers: list[PeerFacts], errors: dict[str, int]) -> Iterator[Metric]:
    formats = {(peer.vtep, peer.encryption): 1 for peer in peers}
    yield _gauge("peer_encryption_info", "1 for the format in use.", formats, "peer", "format")
    silent = {peer.vtep: peer.encrypted_silent for peer in peers}
    yield _gauge("peer_encrypted_silent", "Whether encrypted probes get lost.", silent, "peer")
    yield _counter("ipsec_errors", "Packets that the kernel's IPsec dropped.", errors, "cause")


async def _dataplane(running: RunningMember, dataplane: Dataplane) -> list[Metric]:
    stats = dataplane.stats()
    metrics = [
        _gauge("dataplane_networks", "Networks on this node.", stats.networks),
        _gauge("dataplane_endpoints", "Endpoints on this node.", stats.endpoints),
        _gauge("dataplane_peers", "Endpoints on other nodes.", stats.peers),
        _counter("dataplane_operations", "Kernel operations executed.", stats.operations),
        _counter("dataplane_checks", "Comparisons of the kernel with the tables.", stats.checks),
        _counter("dataplane_drift", "Operations needed to repair differences.", stats.drift),
        _counter("dataplane_failures", "Calls that ended in an error.", stats.failures),
        _gauge("dataplane_attach_seconds", "Duration of the latest attach.", stats.attach_seconds),
    ]
    tables = await dataplane.conntrack_usage()
    entries = {network_id: usage.entries for network_id, usage in tables.items()}
    limits = {network_id: usage.limit for network_id, usage in tables.items()}
    metrics += [
        _gauge("conntrack_entries", "Tracked connections.", entries, "network"),
        _gauge("conntrack_entries_limit", "Limit of tracked connections.", limits, "network"),
    ]
    peers = await dataplane.peers()
    silent = {peer.vtep: peer.silent for peer in peers}
    received = {peer.vtep: peer.received_bytes for peer in peers}
    metrics += [
        _gauge("peer_silent", "Whether another node does not answer probes.", silent, "peer"),
        _counter("liveness_probes", "Liveness probes sent.", dataplane.liveness.probes),
        _counter("path_failures", "Paths that became unreachable.", dataplane.liveness.failures),
        _counter("peer_received_bytes", "Bytes in VXLAN from another node.", received, "peer"),
        *_encryption([peer for peer in peers if peer.encryption], await dataplane.ipsec_errors()),
    ]
    networks = running.networks
    if networks is None:
        return metrics
    repairs = dataplane.table_repairs
    text = "Tables restored after foreign changes."
    metrics += [
        _counter("balancer_drift", text, repairs["balancer"]),
        _counter("policy_drift", text, repairs["policy"]),
        _counter("dns_drift", text, repairs["dns"]),
    ]
    packets: dict[tuple[str, ...], float] = {}
    octets: dict[tuple[str, ...], float] = {}
    dropped: dict[tuple[str, ...], float] = {}
    for network in [local.id for local in networks.in_use()]:
        try:
            traffic = await dataplane.counters(network)
        except NotFoundError:
            continue  # removed in the meantime
        packets |= {
            (network, "received"): traffic.rx_packets,
            (network, "sent"): traffic.tx_packets,
        }
        octets |= {(network, "received"): traffic.rx_bytes, (network, "sent"): traffic.tx_bytes}
        dropped[network,] = traffic.multicast_dropped
    labels = ("network", "direction")
    metrics.append(_counter("dataplane_vxlan_packets", "Packets in VXLAN.", packets, *labels))
    metrics.append(_counter("dataplane_vxlan_bytes", "Bytes in VXLAN.", octets, *labels))
    text = "Multicast and broadcast packets over the rate limit."
    metrics.append(_counter("dataplane_multicast_dropped_packets", text, dropped, "network"))
    return metrics
