"""Checks that both ends of a trace exist and share a network. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import product

from swarm.model import Task, TaskState
from swarm.reports.facts import ConnectionFacts, EndpointFacts
from swarmctl.diagnose.check import START_DAEMON, Check, failed, passed


@dataclass(frozen=True, slots=True, kw_only=True)
class Located:
    """An endpoint and its node.

    Attributes:
        node: the node's host name, or its tunnel address if the node is not known.
        node_id: the node's ID, or empty if the node is not known.
    """

    node: str
    node_id: str = ""
    endpoint: EndpointFacts


class Absence(Enum):
    """Why no node has reported an endpoint of a service."""

    NOT_RUNNING = auto()
    NO_NETWORK = auto()
    """Its running tasks are on no overlay network, or only on the ingress network."""
    UNREPORTED = auto()
    """Its running tasks are on nodes that gave no answer, or are just starting or ending."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Names:
    """The results of looking up the source and target of a trace on all nodes.

    Attributes:
        source, target: the names that the user gave.
        sources, targets: the endpoints that match these names.
        silent: the error of each node that did not answer, by host name.
        limit: the reason why only this node was queried, or empty if all were.
        attachable: whether containers may join a network, by network ID. Empty on a worker.
        services: the source and the target, if they are services without a known endpoint.
        resolved: the source's DNS lookup of the target, or None if the target is an address.
    """

    source: str
    target: str
    sources: Sequence[Located] = ()
    targets: Sequence[Located] = ()
    silent: Mapping[str, str] = field(default_factory=dict)
    limit: str = ""
    attachable: Mapping[str, bool] = field(default_factory=dict)
    services: Mapping[str, Absence] = field(default_factory=dict)
    resolved: ConnectionFacts | None = None

    @property
    def pairs(self) -> list[tuple[Located, Located]]:
        """All pairs of a source endpoint and a target endpoint that share a network.

        An endpoint is paired with itself only if there is no other pair.
        """
        pairs = [
            (source, target)
            for source, target in product(self.sources, self.targets)
            if source.endpoint.network_id
            and source.endpoint.network_id == target.endpoint.network_id
        ]
        return [pair for pair in pairs if not is_same_endpoint(*pair)] or pairs


def explain_absence(tasks: Iterable[Task]) -> Absence:
    """Return why a service with these tasks may have no known endpoint."""
    running = [
        task
        for task in tasks
        if task.status.state is TaskState.RUNNING and task.desired_state <= TaskState.RUNNING
    ]
    if not running:
        return Absence.NOT_RUNNING
    networks = (attachment.network for task in running for attachment in task.networks)
    drivers = (network.driver_state for network in networks if not network.spec.ingress)
    has_overlay = any(driver is None or driver.name in {"", "overlay"} for driver in drivers)
    return Absence.UNREPORTED if has_overlay else Absence.NO_NETWORK


def choose_sources(name: str, matches: Sequence[Located]) -> Sequence[Located]:
    """Return the tasks of the service with this name, or else all endpoints that match it."""
    return [located for located in matches if located.endpoint.service == name] or matches


def is_same_endpoint(source: Located, target: Located) -> bool:
    return source.endpoint.endpoint_id == target.endpoint.endpoint_id


def judge_source(names: Names) -> Check:
    """Check that the source of a trace identifies exactly one running container or service."""
    problem = _judge_end("source", names.source, names.sources, names)
    if problem is not None:
        return problem
    source = names.sources[0]
    if names.pairs:
        source, _ = names.pairs[0]
    return passed("source", describe(source))


def judge_target(names: Names) -> Check:
    """Check that the target exists, shares a network with the source and resolves correctly."""
    # The name may mean something else on networks that the source is not on.
    reachable = [target for _, target in names.pairs] or names.targets
    problem = _judge_end("name", names.target, reachable, names)
    if problem is not None:
        return problem
    if not names.pairs:
        return _no_common_network(names)
    source, target = names.pairs[0]
    # A node's DNS names expire soon after its agent dies. The next check reports that cause.
    if names.resolved is not None and target.node not in names.silent:
        expected: set[str] = set()
        for candidate in (*(target for _, target in names.pairs), *_own_targets(names)):
            expected.update(candidate.endpoint.addresses, candidate.endpoint.virtual_ips)
        if not expected.intersection(names.resolved.addresses):
            answer = ", ".join(names.resolved.addresses) or names.resolved.error
            return failed(
                "name",
                f"{names.source} resolves {names.target} to {answer!r} instead of "
                f"{', '.join(expected)}",
                f"names spread by gossip: open TCP and UDP 7946 between {source.node} and "
                f"{target.node}",
                "unresolved-name",
            )
    if is_same_endpoint(source, target):
        return passed("name", f"{names.target} is the source itself")
    return passed("name", describe(target))


def _own_targets(names: Names) -> list[Located]:
    """Return the targets that are also sources, to which their name may resolve as well."""
    sources = {source.endpoint.endpoint_id for source in names.sources}
    return [target for target in names.targets if target.endpoint.endpoint_id in sources]


def describe(located: Located) -> str:
    endpoint = located.endpoint
    task = f", a task of service {endpoint.service}" if endpoint.service else ""
    return (
        f"{endpoint.container or 'a container'} on {located.node} has "
        f"{' and '.join(endpoint.addresses)} on network {endpoint.network}{task}"
    )


def _judge_end(name: str, text: str, matches: Sequence[Located], names: Names) -> Check | None:
    """Return a failure if one end of a trace is unknown, disconnected or ambiguous, else None."""
    if not matches:
        return _unknown_name(name, text, names)
    connected = [located for located in matches if located.endpoint.endpoint_id]
    if not connected:
        node = matches[0].node
        state = matches[0].endpoint.state
        return failed(
            name,
            f"container {text} on {node} has no network; its state is {state}",
            f"its log on {node} may say why it exited. Start it again, or connect it to a network",
            "not-running",
        )
    containers = {}
    for located in connected:
        endpoint = located.endpoint
        if text == endpoint.service or text in endpoint.virtual_ips:
            continue
        # The tasks of a service share its aliases, so they count as one owner of the name.
        owner = endpoint.service or endpoint.container_id or (located.node, endpoint.container)
        containers[owner] = located
    if len(containers) > 1:
        owners = ", ".join(
            f"{located.endpoint.addresses[0]} on {located.node}" for located in containers.values()
        )
        return failed(
            name,
            f"{len(containers)} containers are called {text}: {owners}",
            "clients may reach any of them: rename one, or make them a service",
            "duplicate-name",
        )
    return None


def _unknown_name(name: str, text: str, names: Names) -> Check:
    absence = names.services.get(text)
    list_tasks = f"swarm service ps {text}"
    if absence is Absence.NO_NETWORK:
        return failed(
            name,
            f"service {text} is running, but on no overlay network, or only on the ingress network",
            f"swarm service update --network-add NETWORK {text}",
            "other-network",
        ).verbatim()
    if absence is Absence.NOT_RUNNING:
        return failed(
            name,
            f"no task of service {text} is running",
            f"'{list_tasks}' shows why",
            "not-running",
        ).with_commands(list_tasks)
    if names.silent:
        nodes = "; ".join(f"{node}: {error}" for node, error in sorted(names.silent.items()))
        return failed(
            name,
            f"{text} was not found, but some nodes did not answer: {nodes}",
            f"start the agent there with '{START_DAEMON}'; containers keep running meanwhile",
            "agent",
        ).with_commands(START_DAEMON)
    if absence is Absence.UNREPORTED:
        return failed(
            name,
            f"service {text} is running, but no node has reported its tasks",
            f"'{list_tasks}' shows their nodes; Docker Swarm nodes report none",
            "unknown-name",
        ).with_commands(list_tasks)
    if names.limit:
        return failed(
            name,
            f"this node does not know {text}, and cannot ask the others: {names.limit}",
            "run the command on the node of this container, or on a manager while the swarm has "
            "a leader",
            "unknown-name",
        )
    return failed(
        name,
        f"there is no container, service or address {text}",
        "'swarm endpoints' lists the containers that this node knows, and 'swarm process ps -a' "
        "those that it runs",
        "unknown-name",
    )


def _no_common_network(names: Names) -> Check:
    source_networks = {located.endpoint.network for located in names.sources}
    target_networks = {
        located.endpoint.network_id: located.endpoint.network for located in names.targets
    }
    text = (
        f"{names.source} is on network {', '.join(sorted(source_networks))}, "
        f"but {names.target} on {', '.join(sorted(target_networks.values()))}"
    )
    attachable = [name for key, name in target_networks.items() if names.attachable.get(key, True)]
    if not attachable:
        closed = next(iter(target_networks.values()))
        return failed(
            "network",
            f"{text}, which is not attachable: only services can join it",
            f"create network {closed} again with --attachable",
            "not-attachable",
        )
    source = names.sources[0]
    command = f"swarm network connect {attachable[0]} {source.endpoint.container}"
    return failed("network", text, f"on {source.node}: {command}", "other-network").with_commands(
        command
    )
