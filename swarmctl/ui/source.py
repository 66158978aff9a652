"""Collects the cluster's state for the web page."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final

import structlog

from swarm.client import connect
from swarm.errors import NotFoundError, SwarmError
from swarm.reports.facts import Question, StatusFacts, StatusQuestion
from swarm.reports.rollout import RolloutPhase, RolloutReport
from swarm.scheduler import ClusterState, connect_local
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.collect import read_cluster, read_rollouts, with_answers
from swarmctl.diagnose.nodes import Nodes
from swarmctl.diagnose.output import as_json
from swarmctl.diagnose.trace import trace
from swarmctl.flows.collect import Collector, Observed
from swarmctl.stats import collect
from swarmctl.ui import logs
from swarmctl.ui.findings import SpecFindings, describe_findings
from swarmctl.ui.graph import describe_flows
from swarmctl.ui.history import History
from swarmctl.ui.problems import find_problems, with_cause
from swarmctl.ui.state import Json, NodeReport, PeerReport, describe

NODES_SECONDS: Final = 5.0
"""Interval at which the nodes are polled for their status and flows, in seconds."""

HEALTH_SECONDS: Final = 15.0
"""Interval at which the nodes' disks, clocks and certificates are checked, in seconds."""

ROLLOUT_SECONDS: Final = 2.0
"""Interval at which the scheduler's reports are read while they can change, in seconds."""

ANSWER_SECONDS: Final = 4.0
STATE_SECONDS: Final = 0.5
"""Minimum interval between updates to the web page, in seconds."""

_TIMED: Final = frozenset({RolloutPhase.UPDATING, RolloutPhase.SETTLING})
"""Phases whose reports change with time alone."""

log = structlog.get_logger(component="ui")


class Source:
    """The state of the cluster, kept up to date while :meth:`run` runs.

    Args:
        path: socket of the daemon on a manager.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._cluster = ClusterState()
        self._history = History()
        self._spec_findings = SpecFindings()
        self._facts = self._health = ClusterFacts(now=0)
        self._outage = ""
        """The reason why the managers are unavailable, or empty if they respond."""
        self._reports: dict[str, NodeReport] = {}
        self._rollouts: dict[str, RolloutReport] = {}
        self._received: dict[tuple[str, str], tuple[float, int]] = {}
        self._collector = Collector()
        self._observed = Observed()
        self._server = ""
        self._state: Json = {"version": 0}
        self._causes: dict[str, Json] = {}
        """The failed hop of each traced problem, by problem ID. It is empty if no hop failed."""
        self._logs: dict[str, Json] = {}
        """The log of the task that failed last, by service ID."""
        self._changed = asyncio.Event()  # set when new data has been collected
        self._described = asyncio.Condition()  # notified when the page's state has been rebuilt

    async def run(self) -> None:
        """Collect the cluster's state until cancelled. Raise SwarmError if access is refused."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch())
            group.create_task(self._repeat(self._ask, NODES_SECONDS))
            group.create_task(self._repeat(self._ask_for_flows, NODES_SECONDS))
            group.create_task(self._repeat(self._ask_for_health, HEALTH_SECONDS))
            group.create_task(self._follow_rollouts())
            group.create_task(self._find_causes())
            group.create_task(self._read_logs())
            while True:
                await self._changed.wait()
                self._changed.clear()
                await self._describe()
                await asyncio.sleep(STATE_SECONDS)

    async def next(self, old: Json, seconds: float) -> Json:
        """Return the page's state once it is newer than ``old``, or after ``seconds``.

        If ``old`` is empty, there is no timeout.
        """
        version = old.get("version", 0)
        async with self._described:
            try:
                async with asyncio.timeout(seconds if version else None):
                    await self._described.wait_for(lambda: self._state["version"] > version)
            except TimeoutError:
                pass
        return self._state | {"time": round(time.time())}

    async def trace(self, source: str, target: str) -> list[Json]:
        """Trace the network path between two containers or services, given their IDs."""
        ends = self._reference(source, target), self._reference(target, source)

        def follow() -> list[Json]:
            with connect(f"unix://{self._path}") as client:
                result = trace(client, *ends)
            hops = []
            for hop in result.hops:
                fields = as_json(hop)
                hops.append({key.lower(): value for key, value in fields.items()})
            return hops

        return await asyncio.to_thread(follow)

    def follow_logs(self, service_id: str) -> AsyncGenerator[Json]:
        """Follow the output of a service; see :func:`swarmctl.ui.logs.follow`."""
        if service_id not in self._cluster.services:
            raise NotFoundError("The service no longer exists.")
        return logs.follow(self._path, self._cluster, service_id)

    async def stats(self, kind: str, object_id: str) -> Json:
        """Have the nodes measure the tasks of a ``service`` or a ``node``, or one ``task``."""
        tasks = [
            task
            for task in self._cluster.tasks.values()
            if {"service": task.service_id, "node": task.node_id, "task": task.id}[kind]
            == object_id
        ]

        def measure() -> Json:
            with connect(f"unix://{self._path}") as client:
                return asdict(collect(Nodes(client), tasks))

        return await asyncio.to_thread(measure)

    def _reference(self, object_id: str, other_id: str) -> str:
        """Return the service name or container address that identifies an object in a trace.

        An address on a network shared with the container ``other_id`` is preferred.
        """
        service = self._cluster.services.get(object_id)
        if service is not None:
            return service.spec.annotations.name
        containers = self._state.get("containers", {})
        container = containers.get(object_id)
        if container is None:
            raise NotFoundError("It no longer exists.")
        if not container["addresses"]:
            raise NotFoundError(f"{container['name']} is not connected to a network.")
        shared = container["addresses"].keys() & containers.get(other_id, container)["addresses"]
        return str(container["addresses"][min(shared or container["addresses"])])

    async def _find_causes(self) -> None:
        """Trace each broken path in turn, so that the page can show the cause automatically."""

        def unexplained() -> Json | None:
            problems: list[Json] = self._state.get("problems", [])
            for problem in problems:
                if "trace" in problem and problem["id"] not in self._causes:
                    return problem
            return None

        while True:
            async with self._described:
                await self._described.wait_for(lambda: unexplained() is not None)
                problem = unexplained()
            assert problem is not None  # noqa: S101  # for mypy
            try:
                hops = await self.trace(*problem["trace"])
            except SwarmError as error:
                log.info("ui.cause.unknown", problem=problem["title"], reason=str(error))
                hops = []
            failed = (hop for hop in hops if hop["status"] == "failed")
            self._causes[problem["id"]] = next(failed, {})
            self._changed.set()

    async def _read_logs(self) -> None:
        """Read the log of each service's last failed task, one at a time."""

        def unread() -> list[tuple[str, str]]:
            pending = []
            for service_id, service in self._state.get("services", {}).items():
                if "failed" not in service:
                    continue
                task_id = service["failed"]["task"]
                if task_id != self._logs.get(service_id, {}).get("task"):
                    pending.append((service_id, task_id))
            return pending

        def read(task_id: str) -> Json:
            try:
                with connect(f"unix://{self._path}") as client:
                    return {"lines": logs.fetch(client, task_id)}
            except SwarmError as error:
                return {"error": str(error)}

        while True:
            async with self._described:
                wanted = await self._described.wait_for(unread)
            for service_id, task_id in wanted:
                output = await asyncio.to_thread(read, task_id)
                self._logs[service_id] = {"task": task_id, **output}
                self._changed.set()

    async def _watch(self) -> None:
        async with connect_local(self._path) as client:
            async for update in client.watch():
                self._cluster.apply(update)
                if self._cluster.version:
                    self._changed.set()

    async def _follow_rollouts(self) -> None:
        """Read the scheduler's reports, but spare the leader while nothing changes."""

        def read() -> dict[str, RolloutReport]:
            with connect(f"unix://{self._path}") as client:
                return read_rollouts(client)

        read_version = 0
        while True:
            version = self._cluster.version
            is_timed = any(report.phase in _TIMED for report in self._rollouts.values())
            if version != read_version or is_timed:
                try:
                    self._rollouts = await asyncio.to_thread(read)
                    read_version = version
                except SwarmError as error:
                    log.warning("ui.rollouts.unknown", reason=str(error))
                    self._rollouts = {}
                    read_version = 0
                self._changed.set()
            await asyncio.sleep(ROLLOUT_SECONDS)

    async def _repeat(self, ask: Callable[[], None], seconds: float) -> None:
        while True:
            try:
                await asyncio.to_thread(ask)
                self._changed.set()
            # A permanent failure also ends the watch, which reports it.
            except SwarmError as error:
                log.warning("ui.nodes.unknown", reason=str(error))
            await asyncio.sleep(seconds)

    def _ask(self) -> None:
        """Fetch the node list from the managers, and each node's containers and peers."""
        try:
            with connect(f"unix://{self._path}") as client:
                self._server = client.info().hostname
                nodes = Nodes(client)
                if not nodes.limit:
                    facts = read_cluster(client, nodes)
                    self._reports = self._poll(nodes)
                    self._facts = facts
                self._outage = nodes.limit
        except SwarmError as error:
            self._outage = str(error)

    def _poll(self, nodes: Nodes) -> dict[str, NodeReport]:
        reports = {}
        for answer in nodes.ask(Question(status=StatusQuestion()), timeout=ANSWER_SECONDS):
            if answer.facts.status is None:
                reports[answer.node_id] = NodeReport(error=answer.error)
            else:
                reports[answer.node_id] = self._report(answer.node_id, answer.facts.status)
        return reports

    def _ask_for_health(self) -> None:
        with connect(f"unix://{self._path}") as client:
            self._health = with_answers(self._health, Nodes(client))

    def _ask_for_flows(self) -> None:
        with connect(f"unix://{self._path}") as client:
            self._observed = self._collector.poll(client, ANSWER_SECONDS)

    def _report(self, node_id: str, facts: StatusFacts) -> NodeReport:
        now = time.monotonic()
        peers = []
        for peer in facts.peers:
            then, received = self._received.get((node_id, peer.vtep), (now, peer.received_bytes))
            self._received[node_id, peer.vtep] = now, peer.received_bytes
            rate = max(peer.received_bytes - received, 0) / (now - then) if now > then else 0.0
            peers.append(
                PeerReport(
                    address=peer.vtep,
                    silent=peer.silent,
                    rate=rate,
                    encryption=peer.encryption,
                    encrypted_silent=peer.encrypted_silent,
                )
            )
        names = {container.id: container.name for container in facts.containers}
        return NodeReport(containers=names, peers=tuple(peers))

    async def _describe(self) -> None:
        if not self._outage and not (self._cluster.version and self._facts.nodes):
            return
        # The watched nodes are more recent, but lack the manager status.
        watched = self._cluster.nodes
        facts = replace(
            self._facts,
            nodes={
                name: replace(watched.get(node.id, node), manager_status=node.manager_status)
                for name, node in self._facts.nodes.items()
            },
            outage=self._outage,
            answers=self._health.answers,
            errors=self._health.errors,
            skews=self._health.skews,
            services=self._cluster.services,
            tasks=self._cluster.tasks.values(),
            rollouts=self._rollouts,
            spec_findings=self._spec_findings.of(self._cluster),
            now=time.time_ns(),
        )
        state = describe(self._cluster, facts, self._reports)
        state["server"] = self._server
        state["version"] = self._state["version"] + 1
        state |= describe_flows(self._observed, state, self._cluster.services, time.time())
        state["findings"] = describe_findings(facts)
        failing = {key for key, service in state["services"].items() if "failed" in service}
        self._logs = {key: output for key, output in self._logs.items() if key in failing}
        for key, output in self._logs.items():
            state["services"][key]["log"] = output
        state["problems"] = [
            with_cause(problem, self._causes.get(problem["id"], {}))
            for problem in find_problems(state, time.time())
        ]
        current = {problem["id"] for problem in state["problems"]}
        self._causes = {key: hop for key, hop in self._causes.items() if key in current}
        self._history.add(state, time.time())
        async with self._described:
            self._state = state
            self._described.notify_all()
