"""Identifies the two ends of a trace, and checks whether they share a network. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from swarm.reports.facts import ConnectionFacts, EndpointFacts
from swarmctl.diagnose.check import Check, failed, passed


@dataclass(frozen=True, slots=True, kw_only=True)
class Located:
    """An endpoint and its node.

    Attributes:
        node: host name; the tunnel address if the node has not answered itself.
        node_id: empty in that case.
    """

    node: str
    node_id: str = ""
    endpoint: EndpointFacts


@dataclass(frozen=True, slots=True, kw_only=True)
class Names:
    """What the nodes know about the two ends.

    Attributes:
        source, target: as the user named them.
        sources, targets: what has these names.
        silent: why some nodes have not answered, by host name.
        limit: why only this node was asked; empty if all were.
        attachable: whether containers may join a network, by its id; empty on a worker.
        services: names of all services.
        resolved: how the source resolves the target's name; None if that is an address.
    """

    source: str
    target: str
    sources: Sequence[Located] = ()
    targets: Sequence[Located] = ()
    silent: Mapping[str, str] = field(default_factory=dict)
    limit: str = ""
    attachable: Mapping[str, bool] = field(default_factory=dict)
    services: frozenset[str] = frozenset()
    resolved: ConnectionFacts | None = None

    @property
    def pairs(self) -> list[tuple[Located, Located]]:
        """Source and target for each network that both are on, and for each task of a service."""
        return [
            (source, target)
            for source in self.sources
            for target in self.targets
            if source.endpoint.network_id
            and source.endpoint.network_id == target.endpoint.network_id
            and source.endpoint.endpoint_id != target.endpoint.endpoint_id
        ]


def judge_source(names: Names) -> Check:
    """Return whether the source is one running container."""
    problem = _judge_end("source", names.source, names.sources, names)
    if problem is not None:
        return problem
    return passed("source", describe(names.pairs[0][0] if names.pairs else names.sources[0]))


def judge_target(names: Names) -> Check:
    """Return whether the target exists, and has an address that the source knows and can reach."""
    problem = _judge_end("name", names.target, names.targets, names)
    if problem is not None:
        return problem
    if not names.pairs:
        return _no_common_network(names)
    source, target = names.pairs[0]
    # Names of a node disappear soon after its agent has died; the next check says that.
    if names.resolved is not None and target.node not in names.silent:
        expected = {
            address
            for _, each in names.pairs
            for address in (*each.endpoint.addresses, *each.endpoint.virtual_ips)
        }
        if not expected.intersection(names.resolved.addresses):
            answer = ", ".join(names.resolved.addresses) or names.resolved.error
            return failed(
                "name",
                f"{names.source} resolves {names.target} to {answer!r} instead of {', '.join(expected)}",
                f"names spread by gossip: open TCP and UDP 7946 between {source.node} and {target.node}",
                "unresolved-name",
            )
    return passed("name", describe(target))


def describe(located: Located) -> str:
    endpoint = located.endpoint
    task = f", a task of service {endpoint.service}" if endpoint.service else ""
    return (
        f"{endpoint.container or 'a container'} on {located.node} has "
        f"{' and '.join(endpoint.addresses)} on network {endpoint.network}{task}"
    )


def _judge_end(name: str, text: str, found: Sequence[Located], names: Names) -> Check | None:
    """Return what is wrong with one of the two ends; None if it is fine."""
    if not found:
        return _unknown_name(name, text, names)
    connected = [each for each in found if each.endpoint.endpoint_id]
    if not connected:
        node, state = found[0].node, found[0].endpoint.state
        return failed(
            name,
            f"container {text} on {node} has no network; its state is {state}",
            f"its log on {node} may say why it exited. Start it again, or connect it to a network",
            "not-running",
        )
    containers = {
        # The tasks of a service share its aliases.
        each.endpoint.service
        or each.endpoint.container_id
        or (each.node, each.endpoint.container): each
        for each in connected
        if text != each.endpoint.service and text not in each.endpoint.virtual_ips
    }
    if len(containers) > 1:
        owners = ", ".join(
            f"{each.endpoint.addresses[0]} on {each.node}" for each in containers.values()
        )
        return failed(
            name,
            f"{len(containers)} containers are called {text}: {owners}",
            "clients may reach any of them: rename one, or make them a service",
            "duplicate-name",
        )
    return None


def _unknown_name(name: str, text: str, names: Names) -> Check:
    if text in names.services:
        return failed(
            name,
            f"no task of service {text} is running",
            f"'swarm service ps {text}' shows why",
            "not-running",
        )
    if names.silent:
        nodes = "; ".join(f"{node}: {error}" for node, error in sorted(names.silent.items()))
        return failed(
            name,
            f"{text} was not found, but some nodes did not answer: {nodes}",
            "start the agent there with 'systemctl start swarm'; containers keep running meanwhile",
            "agent",
        )
    if names.limit:
        return failed(
            name,
            f"this node does not know {text}, and cannot ask the others: {names.limit}",
            "run the command on the node of this container, or on a manager while the swarm has a leader",
            "unknown-name",
        )
    return failed(
        name,
        f"there is no container, service or address {text}",
        "'swarm endpoints' lists the containers that this node knows, and 'swarm ps -a' those that it runs",
        "unknown-name",
    )


def _no_common_network(names: Names) -> Check:
    ours = {each.endpoint.network for each in names.sources}
    theirs = {each.endpoint.network_id: each.endpoint.network for each in names.targets}
    text = (
        f"{names.source} is on network {', '.join(sorted(ours))}, "
        f"but {names.target} on {', '.join(sorted(theirs.values()))}"
    )
    open_ = [name for key, name in theirs.items() if names.attachable.get(key, True)]
    if not open_:
        closed = next(iter(theirs.values()))
        return failed(
            "network",
            f"{text}, which is not attachable: only services can join it",
            f"create network {closed} again with --attachable",
            "not-attachable",
        )
    source = names.sources[0]
    return failed(
        "network",
        text,
        f"on {source.node}: swarm network connect {open_[0]} {source.endpoint.container}",
        "other-network",
    )
