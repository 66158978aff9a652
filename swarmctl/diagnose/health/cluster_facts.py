"""The snapshot of a cluster from which all findings are derived. This module does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from swarm.docker.jobs import job_size
from swarm.model import (
    ClientCertificate,
    Network,
    Node,
    NodeState,
    Service,
    SlotHome,
    Task,
    TaskState,
)
from swarm.presence import meaning_of
from swarm.reports.facts import NodeFacts, ProbeFacts
from swarm.reports.rollout import RolloutReport
from swarm.reports.stalls import Stall
from swarm.settings.local_data import may_have_homes
from swarmctl.warnings.policy import Finding


def networks_of(service: Service) -> set[str]:
    """Return the IDs of a service's networks, including the ingress network."""
    attachments = service.spec.task.networks or service.spec.networks
    virtual_ips = service.endpoint.virtual_ips if service.endpoint else ()
    return {it.target for it in attachments} | {it.network_id for it in virtual_ips}


@dataclass(frozen=True, slots=True, kw_only=True)
class Connection:
    """A TCP connection attempt between two nodes. ``error`` is empty if it succeeded."""

    source: str
    target: str
    port: int
    error: str


@dataclass(frozen=True, kw_only=True)
class ClusterFacts:
    """A snapshot of the managers' state and the nodes' diagnostic answers.

    Attributes:
        nodes: the managers' node objects, by host name. Empty on a worker.
        outage: the reason why a manager cannot read the cluster's state.
        problems: faults that stop nodes from working, by host name. The caller reports these.
        answers: the nodes' answers, by host name.
        skews: how far each node's clock is ahead of the local one, in nanoseconds.
        errors: the error of each node that did not answer.
        stalls: each node's stalled parts, by host name.
        connections: TCP connection attempts between this node and all others.
        probes: tunnel probes, by source and target. In a large cluster, only this node's tunnels
            are probed.
        autolock: whether autolock is enabled, or None on a worker.
        has_etcd: whether the swarm's state is in etcd, so that one manager is enough.
        clients: the certificates of schedulers and other programs.
        networks: all networks of the swarm.
        encrypts_networks: whether new overlay networks are encrypted by default.
        services: all services, by ID.
        tasks: the tasks of all services and standalone containers.
        rollouts: the scheduler's reports, by service ID.
        homes: the nodes to which sticky slots are bound.
        spec_findings: the findings of ``swarm policy check``, or None if the specs were not read.
        now: the time of the snapshot, in nanoseconds since the epoch.
    """

    nodes: Mapping[str, Node] = field(default_factory=dict)
    outage: str = ""
    problems: Mapping[str, str] = field(default_factory=dict)
    answers: Mapping[str, NodeFacts] = field(default_factory=dict)
    skews: Mapping[str, int] = field(default_factory=dict)
    errors: Mapping[str, str] = field(default_factory=dict)
    stalls: Mapping[str, Sequence[Stall]] = field(default_factory=dict)
    connections: Sequence[Connection] = ()
    probes: Mapping[tuple[str, str], ProbeFacts] = field(default_factory=dict)
    autolock: bool | None = None
    has_etcd: bool = False
    clients: Sequence[ClientCertificate] = ()
    networks: Collection[Network] = ()
    encrypts_networks: bool = False
    services: Mapping[str, Service] = field(default_factory=dict)
    tasks: Collection[Task] = ()
    rollouts: Mapping[str, RolloutReport] = field(default_factory=dict)
    homes: Sequence[SlotHome] = ()
    spec_findings: Sequence[Finding] | None = None
    now: int

    def tasks_of(self, service: Service) -> Sequence[Task]:
        return self._tasks_by_service.get(service.id, ())

    def homes_of(self, service: Service) -> list[SlotHome]:
        name = service.spec.annotations.name
        if not may_have_homes(service.spec):
            return []
        own = [home for home in self.homes if home.service == name and home.node_id]
        return sorted(own, key=lambda home: home.slot)

    def is_in_use(self, home: SlotHome) -> bool:
        """Return whether a slot-to-node binding still belongs to an existing service slot.

        The binding is kept when its service is scaled down or removed.
        """
        service = self.services_by_name.get(home.service)
        if service is None:
            return False
        if service.job_status is not None:
            return home.slot < job_size(service.spec).completions  # a job's slots begin at 0
        return any(
            task.slot == home.slot and task.desired_state < TaskState.REMOVE
            for task in self.tasks_of(service)
        )

    def is_running(self, task: Task) -> bool:
        """Return whether a task is running on a node that is not down."""
        return task.status.state is TaskState.RUNNING and task.node_id in self._reporting

    def count_tasks(self, service: Service) -> tuple[int, int]:
        """Return how many tasks of a service are running, and how many should be."""
        tasks = [task for task in self.tasks_of(service) if task.desired_state < TaskState.SHUTDOWN]
        if service.job_status is not None:
            tasks = [task for task in tasks if task.status.state <= TaskState.RUNNING]
        replicated = service.spec.replicated
        # A slot has two tasks while one is being replaced. Nodes that are down need none.
        expected = [task for task in tasks if not task.node_id or task.node_id in self._reporting]
        slots = {task.slot or task.node_id or task.id for task in expected}
        desired = len(slots)
        if service.stopped:
            desired = 0
        elif replicated:
            desired = max(replicated.replicas - self.count_finished(service), 0)
        return sum(map(self.is_running, tasks)), desired

    def count_finished(self, service: Service) -> int:
        """Return how many replicas of a one-off service have succeeded."""
        report = self.rollouts.get(service.id)
        return 0 if report is None else report.finished

    @property
    def has_lost_contact(self) -> bool:
        """Whether some node cannot reach another one, or the managers."""
        return bool(
            self.outage
            or self.errors
            or any(node.status.state is not NodeState.READY for node in self.nodes.values())
            or any(answer.gossip_missing or answer.error for answer in self.answers.values())
            or any(attempt.error for attempt in self.connections)
            or any(not probe.answered for probe in self.probes.values())
        )

    @property
    def node_addresses(self) -> dict[str, str]:
        """The known addresses of nodes, each with the name of its node."""
        names = {attempt.target: "another node" for attempt in self.connections}
        names |= {node.status.addr: name for name, node in self.nodes.items()}
        for name, answer in self.answers.items():
            names = dict.fromkeys(answer.gossip_missing, "another node") | names
            names |= dict.fromkeys((answer.advertise_addr, answer.data_path_addr), name)
        return names

    @cached_property
    def services_by_name(self) -> Mapping[str, Service]:
        return {service.spec.annotations.name: service for service in self.services.values()}

    @cached_property
    def ready(self) -> Collection[str]:
        """The IDs of the nodes that are ready."""
        return {node.id for node in self.nodes.values() if node.status.state is NodeState.READY}

    @cached_property
    def _reporting(self) -> Collection[str]:
        return {node.id for node in self.nodes.values() if meaning_of(node).runs_tasks}

    @cached_property
    def _tasks_by_service(self) -> Mapping[str, Sequence[Task]]:
        tasks = defaultdict(list)
        for task in self.tasks:
            tasks[task.service_id].append(task)
        return tasks
