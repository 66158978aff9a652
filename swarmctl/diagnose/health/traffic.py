"""Judges the failures of real traffic that the nodes have recorded. This module does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import Final, NamedTuple

from swarm.model import Service, Task, TaskState
from swarm.reports.flows import OUTSIDE, SERVICE, port_text
from swarm.reports.traffic import (
    RECENT_MINUTES,
    ContainerFailures,
    NameOwner,
    NameServerOutage,
    RefusedFlow,
    UnknownName,
    UnusedAddress,
)
from swarm.settings.policy import STACK_LABEL
from swarm.util.durations import SECOND
from swarmctl.diagnose.check import Check, Remedy, passed, unknown, warning
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.hidden_addresses import remedy_for_hidden
from swarmctl.diagnose.nodes import Answer
from swarmctl.text import listed, printable

MAX_LINES: Final = 10
"""Maximum number of warnings of one kind. One more names the other clients."""

_NAME: Final = "traffic"


class _Finding(NamedTuple):
    """A failure of one client. ``text`` follows the client's name."""

    fault: str
    client: str
    text: str
    fix: Remedy
    age: float
    servers: tuple[str, ...] = ()
    node: str = ""


class _Client(NamedTuple):
    """A service or standalone container, with the IDs of its networks."""

    name: str
    is_service: bool
    node: str
    network_ids: frozenset[str]


def judge_traffic(
    answers: Iterable[Answer], facts: ClusterFacts, service: str = ""
) -> Iterator[Check]:
    """Report what has recently failed: everything, or what has ``service`` as client or server."""
    answers = list(answers)
    judge = _Judge(answers, facts)
    findings = [
        finding._replace(node=answer.node)
        for answer in answers
        for finding in judge.findings(answer)
        if not service or service in {finding.client, *finding.servers}
    ]
    for fault in sorted({finding.fault for finding in findings}):
        yield from _warnings([finding for finding in findings if finding.fault == fault])
    silent = [answer for answer in answers if answer.facts.traffic is None]
    if len(silent) < len(answers) and not findings:
        text = "no policy refusals, name lookup faults or unused addresses were recorded"
        yield passed(_NAME, f"{text} in the last {RECENT_MINUTES} minutes")
    if silent:
        nodes = listed(answer.node for answer in silent)
        reason = "Docker Swarm records none" if silent[0].unasked else silent[0].error
        yield unknown(_NAME, printable(f"the failures on {nodes} are unknown: {reason}"))


def _warnings(findings: Sequence[_Finding]) -> Iterator[Check]:
    """Yield a warning for each text and remedy, which names all clients that have them."""
    groups: dict[tuple[str, Remedy], list[_Finding]] = defaultdict(list)
    for finding in sorted(findings):
        groups[finding.text, finding.fix].append(finding)
    ordered = list(groups.values())
    for group in ordered[:MAX_LINES]:
        first = group[0]
        clients = listed({finding.client for finding in group})
        nodes = listed({finding.node for finding in group})
        age = min(finding.age for finding in group)
        text = f"{clients} on {nodes} {first.text} (last seen {age:.0f} s ago)"
        check = warning(_NAME, printable(text), printable(first.fix.text), first.fault)
        yield check.with_commands(*map(printable, first.fix.commands))
    if others := {finding.client for group in ordered[MAX_LINES:] for finding in group}:
        text = printable(f"further failures concern {listed(others)}")
        yield warning(_NAME, text, "run 'swarm doctor SERVICE'", findings[0].fault)


class _Judge:
    """Compares the nodes' records with the managers' state, of which a worker has none."""

    def __init__(self, answers: Sequence[Answer], facts: ClusterFacts) -> None:
        self._answers = answers
        self._facts = facts
        self._networks = {network.id: network.spec.annotations.name for network in facts.networks}

    def findings(self, answer: Answer) -> Iterator[_Finding]:
        traffic = answer.facts.traffic
        if traffic is None:
            return
        for refusal in traffic.refusals:
            if not refusal.has_ended or self._has_failed_since(refusal):
                yield _refused(refusal)
        for failures in traffic.containers:
            client = self._client(failures, answer.node)
            if client is None:
                continue
            yield from filter(None, (self._unresolved(client, name) for name in failures.names))
            yield from filter(None, (self._unanswered(client, it) for it in failures.addresses))
            if failures.outage is not None:
                yield _outage(client, failures.outage)

    def _client(self, failures: ContainerFailures, node: str) -> _Client | None:
        """Identify a container. Return None if its failures say nothing about the present."""
        task = self._tasks.get(failures.container_id)
        service = self._facts.services.get(task.service_id) if task else None
        if task is None or service is None:
            name = failures.service or failures.container
            client = _Client(name, bool(failures.service), node, frozenset(failures.network_ids))
            return None if failures.has_ended else client
        is_over = failures.has_ended or task.desired_state > TaskState.RUNNING
        if is_over and not self._fails_again(task, service):
            return None
        network_ids = {*failures.network_ids, *(it.network_id for it in self._names_of(service))}
        return _Client(service.spec.annotations.name, True, node, frozenset(network_ids))

    def _fails_again(self, task: Task, service: Service) -> bool:
        """Return whether a task has failed, and nothing suggests that its successor will not."""
        labels = service.spec.annotations.labels
        is_same = task.spec == service.spec.task and task.service_annotations.labels == labels
        return task.status.state is TaskState.FAILED and is_same and not service.stopped

    def _has_failed_since(self, refusal: RefusedFlow) -> bool:
        """Return whether a refused client that has ended was a task that will fail again."""
        service = self._facts.services_by_name.get(refusal.key.client)
        if service is None or refusal.key.client_kind != SERVICE:
            return False
        since = self._facts.now - (refusal.age + 60) * SECOND  # The snapshot is a little older.
        ended = (it for it in self._facts.tasks_of(service) if (it.status.applied_at or 0) > since)
        return any(self._fails_again(task, service) for task in ended)

    def _unresolved(self, client: _Client, failed: UnknownName) -> _Finding | None:
        """Explain a failed lookup, unless its name has nothing to do with the swarm."""
        owners = self._owners.get(failed.name.removeprefix("tasks."), [])
        near = [owner for owner in owners if owner.network_id in client.network_ids]
        if near:
            service = self._facts.services_by_name.get(near[0].owner)
            if service is None or not self._is_absent(service):
                return None  # It resolves now, or its tasks are starting.
            owners = near[:1]
            fault = "not-running"
            reason, fix = self._explain_absence(near[0].owner)
        elif owners:
            stack = self._stack(client.name)
            own = [owner for owner in owners if stack and self._stack(owner.owner) == stack]
            owners = sorted(own or owners, key=lambda owner: (owner.owner, owner.network))
            places = listed({f"{owner.owner} on network {owner.network}" for owner in owners})
            fault = "other-network"
            reason = f"it shares no network with that name, which belongs to {places}"
            fix = self._advise_network(client, owners[0].network)
        elif failed.former_owner:
            fault = "unknown-name"
            reason = f"{failed.former_owner} had that name, but has left the network"
            fix = Remedy(
                f"bring {failed.former_owner} back, or configure {client.name} with another name"
            )
        else:
            return None
        text = f"could not resolve {failed.name}: {reason}"
        servers = tuple(owner.owner for owner in owners)
        return _Finding(fault, client.name, text, fix, failed.age, servers)

    def _unanswered(self, client: _Client, unused: UnusedAddress) -> _Finding | None:
        """Explain a handshake to an address that leads nowhere, unless its service runs by now."""
        if not unused.service:
            return _unused_address(client, unused, self._facts)
        names = (name for name in self._facts.services_by_name if name.lower() == unused.service)
        name = next(names, unused.service)
        service = self._facts.services_by_name.get(name)
        if service is not None and self._facts.count_tasks(service)[0]:
            return None
        reason, fix = self._explain_absence(name)
        text = f"could not connect to {name} ({unused.port}/tcp): {reason}"
        return _Finding("not-running", client.name, text, fix, unused.age, (name,))

    def _is_absent(self, service: Service) -> bool:
        """Return whether a service has no running task, and none is simply about to start."""
        running, wanted = self._facts.count_tasks(service)
        has_errors = any(task.status.err for task in self._facts.tasks_of(service))
        return not running and (not wanted or has_errors)

    def _explain_absence(self, name: str) -> tuple[str, Remedy]:
        """Return the reason why a service without running tasks does not answer, and the remedy."""
        service = self._facts.services_by_name.get(name)
        if service is not None and self._facts.count_tasks(service) == (0, 0):
            return f"{name} is stopped or has no replicas", Remedy(f"start {name}, or scale it up")
        command = f"swarm service ps --no-trunc {name}"
        return f"no task of {name} is running", Remedy(f"see '{command}'", (command,))

    def _advise_network(self, client: _Client, network: str) -> Remedy:
        if not client.is_service:
            command = f"swarm network connect {network} {client.name}"
            return Remedy(f"on {client.node}: {command}", (command,))
        command = f"swarm service update --network-add {network} {client.name}"
        also = "; add it to the Compose file, too" if self._stack(client.name) else ""
        return Remedy(command + also, (command,))

    def _names_of(self, service: Service) -> Iterator[NameOwner]:
        name = service.spec.annotations.name
        for config in service.spec.task.networks or service.spec.networks:
            if network := self._networks.get(config.target):
                names = (name, *config.aliases)
                yield NameOwner(owner=name, network_id=config.target, network=network, names=names)

    def _stack(self, name: str) -> str:
        service = self._facts.services_by_name.get(name)
        return service.spec.annotations.labels.get(STACK_LABEL, "") if service else ""

    @cached_property
    def _tasks(self) -> dict[str, Task]:
        """The tasks, by the IDs of their containers."""
        return {
            it.status.container.container_id: it for it in self._facts.tasks if it.status.container
        }

    @cached_property
    def _owners(self) -> dict[str, list[NameOwner]]:
        """The owners of all names in the swarm, by ``NAME`` and ``NAME.NETWORK``."""
        owners: list[NameOwner] = []
        for answer in self._answers:
            owners += answer.facts.traffic.owners if answer.facts.traffic else ()
        for service in self._facts.services.values():
            owners += self._names_of(service)
        by_name = defaultdict(list)
        for owner in owners:
            for name in owner.names:
                by_name[name.lower()].append(owner)
                by_name[f"{name}.{owner.network}".lower()].append(owner)
        return by_name


def _refused(refusal: RefusedFlow) -> _Finding:
    key = refusal.key
    port = port_text(key).removesuffix("/tcp")
    target = f"{key.server} ({port_text(key)})"
    if key.server_kind == OUTSIDE:
        text = f"could not connect to {target}: its outbound rules refuse that"
        rule = f"{port} to {key.server}"
        fix = command = f"swarm service update --outbound-add '{rule}' {key.client}"
        if key.client_kind != SERVICE:
            fix = f"start the container with '{rule}' in its label overswarm.outbound"
        fix += "; 'swarm flows' shows the address's host name"
    else:
        text = (
            f"could not connect to {target}: the policy of network {refusal.network} refuses that"
        )
        rule = f"{port} from {key.client_kind}:{key.client}"
        command = f"swarm service update --allow-add '{rule}' {key.server}"
        if key.server_kind != SERVICE:
            rules = "; ".join((*refusal.server_rules, rule))
            command = f"swarm network update --allow '{key.server}={rules}' {refusal.network}"
        fix = command
    remedy = Remedy(f"to allow it: {fix}", (command,))
    return _Finding("policy", key.client, text, remedy, refusal.age, (key.server,))


def _outage(client: _Client, outage: NameServerOutage) -> _Finding:
    servers = ", ".join(outage.servers) or "of the engine"
    text = f"could not resolve outside names: no usable answer from name server {servers}"
    if outage.has_fallback:
        text = (
            f"had to wait for lookups: name server {servers} does not answer, but a later one does"
        )
    fix = (
        "repair the server or the path to it, or name another one: with --dns (in Compose: dns), or"
        " else in the host's /etc/resolv.conf, and then replace the containers"
    )
    return _Finding("name-server", client.name, text, Remedy(fix), outage.age)


def _unused_address(client: _Client, unused: UnusedAddress, facts: ClusterFacts) -> _Finding:
    former = f"; it belonged to {unused.former_owner}" if unused.former_owner else ""
    text = (
        f"could not connect to {unused.address} ({unused.port}/tcp): nothing on network"
        f" {unused.network} has that address{former}"
    )
    command = f"swarm service update --force {client.name}"
    commands: tuple[str, ...] = (command,)
    restart = f"run '{command}'" if client.is_service else f"restart {client.name}"
    fix = (
        f"{restart}, and configure it with a"
        " name that it resolves again (nginx needs 'resolver 127.0.0.11' and a variable)"
    )
    if not unused.former_owner:
        if remedy := remedy_for_hidden(facts, unused.network, unused.address):
            text += ", and the network's subnet hides any outside host with it"
            fix, commands = remedy
        else:
            fix = (
                f"if that is an outside host, {unused.network} needs another subnet. If it is a"
                f" container's old address, {fix}"
            )
    remedy = Remedy(fix, commands)
    return _Finding("old-address", client.name, text, remedy, unused.age, (unused.former_owner,))
