"""Evaluates each hop between two endpoints on one network. This module does no I/O.

The first failure is the likely cause. Later failures may only be its consequences.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from swarm.reports.facts import ConnectionFacts, PathFacts, PolicyFacts, ProbeFacts
from swarm.util.ip import MAX_CONTROL_PACKET
from swarmctl.diagnose.check import START_DAEMON, Check, Status, failed, passed, unknown, warning
from swarmctl.diagnose.paths.avoidance import judge_avoidance
from swarmctl.diagnose.paths.encryption import judge_encrypted_path
from swarmctl.diagnose.paths.listeners import find_refusal, is_behind, listed_ports
from swarmctl.diagnose.paths.loss import judge_loss
from swarmctl.diagnose.paths.names import Located, Names
from swarmctl.diagnose.paths.packets import OWN_TABLES, UNKNOWN
from swarmctl.diagnose.paths.policy import judge_policy

_PARTS: Final = {
    "interface": {"interface"},
    "router": {"router", "route"},
    "neighbour": {"neighbour"},
    "forwarding": {"forwarding"},
}
"""The hops within one node, each with the kinds of configuration drift that affect it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Path:
    """The facts and test results collected about the path between two endpoints.

    Attributes:
        source, target: the endpoints.
        port: the TCP port to reach, or 0 for any.
        errors: the error of each node that did not answer, by host name.
        unasked: the reason why a node cannot be queried, by host name.
        engines: the host names of nodes that are Docker engines, which never answer probes.
        there, back: the forwarding state of the source's and the target's node, if known.
        probe, probe_back: the tunnel probes in each direction. None if unknown or on one node.
        ping, full_ping: the results of a small and a full-size ping from source to target.
        connection: the result of connecting to the port, or None without a port.
        virtual: the result of pinging the service's virtual address, if it has one.
        policy: the network policy for this connection, or None if the network is open.
    """

    source: Located
    target: Located
    port: int = 0
    errors: Mapping[str, str] = field(default_factory=dict)
    unasked: Mapping[str, str] = field(default_factory=dict)
    engines: frozenset[str] = frozenset()
    there: PathFacts | None = None
    back: PathFacts | None = None
    probe: ProbeFacts | None = None
    probe_back: ProbeFacts | None = None
    ping: ConnectionFacts | None = None
    full_ping: ConnectionFacts | None = None
    connection: ConnectionFacts | None = None
    virtual: ConnectionFacts | None = None
    policy: PolicyFacts | None = None

    @property
    def ends(self) -> tuple[str, str]:
        """The host names of the source's node and the target's node."""
        return self.source.node, self.target.node


def judge_path(path: Path) -> Iterator[Check]:
    """Yield a check for each hop."""
    yield from judge_network(path)
    if path.policy is not None:
        verdict = judge_policy(path.policy, path.source.endpoint.network, path.port)
        yield verdict
        if verdict.status is Status.FAILED:
            return
    if path.policy is None or path.policy.ping:
        yield _judge_container(path)
    if path.virtual is not None:
        yield _judge_virtual_address(path, path.virtual)
    yield _judge_process(path)


def judge_network(path: Path) -> Iterator[Check]:
    """Yield a check for each hop before the target: interfaces, routers and the tunnel."""
    source = path.source
    target = path.target
    remote = source.node != target.node
    # There are no keys before the handshake. The hop "encrypted path" reports that cause.
    has_keys = not any(
        probe and probe.encryption == "pending" for probe in (path.probe, path.probe_back)
    )
    yield from _judge_agent(path, source.node)
    if path.there is not None:
        hops = _judge_node(source, target, path.there, path.back, remote=remote)
        yield from (hop for hop in hops if has_keys or hop.fault != "keys")
    if remote:
        yield from _judge_agent(path, target.node)
        if path.probe is not None:
            yield from judge_avoidance({path.ends: path.probe})
        yield from judge_tunnel(path)
    if path.back is not None:
        for hop in _judge_node(target, source, path.back, path.there, remote=remote):
            if hop.fault == "keys" and not has_keys:
                continue
            if remote or hop.name == "interface":  # endpoints on one node share a router
                hop_name = f"remote {hop.name}" if remote else f"other {hop.name}"
                yield replace(hop, name=hop_name)
    if remote and any(facts and facts.encrypted for facts in (path.there, path.back)):
        yield from _judge_encrypted_tunnel(path)


def _judge_agent(path: Path, node: str) -> Iterator[Check]:
    """Yield a check if a node has not answered."""
    if node in path.unasked:
        yield unknown("agent", f"{node}: {path.unasked[node]}")
    elif node in path.errors:
        yield failed(
            "agent",
            f"{node}: {path.errors[node]}",
            f"on {node}: {START_DAEMON}. Containers keep running meanwhile, but receive no updates",
            "agent",
        ).with_commands(START_DAEMON)


# One node


def _judge_node(
    source: Located, target: Located, facts: PathFacts, other: PathFacts | None, *, remote: bool
) -> Iterator[Check]:
    """Check the interface, router, neighbour and forwarding entries on the source's node."""
    address = target.endpoint.addresses[0]
    network = "bridged network" if facts.bridged else "network"
    descriptions = {
        "interface": f"{source.endpoint.interface} of {source.endpoint.container}, MTU {facts.mtu}",
        "router": f"of {network} {source.endpoint.network} on {source.node}",
        "neighbour": f"{address} has MAC address {facts.mac}",
        "forwarding": f"{facts.mac} is behind {facts.vtep}",
    }
    for part, kinds in _PARTS.items():
        if part in {"neighbour", "forwarding"} and not remote:
            continue
        wrong = [difference.text for difference in facts.differences if difference.kind in kinds]
        if wrong:
            yield failed(
                part,
                f"on {source.node}, {'; '.join(wrong)}",
                "another program has changed it. The agent repairs that at once; if it comes back, "
                "find out what else configures the network of this host",
                part,
            )
        elif part == "neighbour" and (text := _stale(source, target, facts)):
            yield failed(
                part,
                text,
                f"nodes learn this by gossip: open TCP and UDP 7946 between {source.node} and "
                f"{target.node}",
                "stale",
            )
            return
        else:
            yield passed(part, descriptions[part])
    if remote and facts.encrypted:
        yield _judge_encryption(source.node, target.node, facts, other)


def _stale(source: Located, target: Located, facts: PathFacts) -> str:
    """Describe how a node's record of a remote endpoint is outdated. Empty if it is current."""
    endpoint = target.endpoint
    if not facts.vtep:
        return f"{source.node} does not know where {endpoint.addresses[0]} is"
    if endpoint.remote or (facts.vtep, facts.mac) == (endpoint.vtep, endpoint.mac):
        return ""
    return (
        f"{source.node} sends packets for {endpoint.addresses[0]} to {facts.mac} behind "
        f"{facts.vtep}, but it is {endpoint.mac} behind {endpoint.vtep}"
    )


def _judge_encryption(node: str, peer: str, facts: PathFacts, other: PathFacts | None) -> Check:
    wrong = [difference.text for difference in facts.differences if difference.kind == "encryption"]
    if wrong:
        return failed(
            "encryption",
            f"on {node}, {'; '.join(wrong[:3])}",
            "another program has changed IPsec. The agent repairs that at once; if it comes "
            "back, stop that program",
            "encryption",
        )
    sending = {(key.spi, key.fingerprint) for key in facts.keys if key.outbound}
    accepted = sending
    if other is not None:
        accepted = {(key.spi, key.fingerprint) for key in other.keys if not key.outbound}
    if not sending & accepted:
        text = f"{node} has no key"
        if sending:
            text = f"{peer} does not have the key that {node} encrypts with"
        return failed(
            "encryption",
            text,
            "the managers distribute the keys: look at 'swarm info' on both nodes, then run "
            "'swarm rotate-keys'",
            "keys",
        )
    if other is None:
        return unknown("encryption", f"{node} has a key; whether {peer} has it was not tested")
    return passed("encryption", f"{node} encrypts with a key that {peer} has")


# Between the nodes


def judge_tunnel(path: Path) -> Iterator[Check]:
    """Check that packets of all sizes pass through the tunnel between the two nodes."""
    there = path.probe
    back = path.probe_back
    source, target = path.ends
    if there is None or back is None:
        if there is not None:
            yield from _judge_from_one_side(path, source, target, there)
        elif back is not None:
            yield from _judge_from_one_side(path, target, source, back)
        else:
            yield unknown("underlay", f"not tested: neither {source} nor {target} has probed it")
        return
    if not there.answered or not back.answered:
        yield judge_silence(source, target, there, back)
        return
    problems = [*judge_probe(source, target, there), *judge_probe(target, source, back)]
    problems += judge_loss({(source, target): there, (target, source): back})
    size = min(there.mtu, back.mtu)
    yield from problems or [
        passed("underlay", f"packets of up to {size} bytes pass between {source} and {target}")
    ]


def _judge_encrypted_tunnel(path: Path) -> Iterator[Check]:
    """Yield a check for each direction that was probed."""
    source, target = path.ends
    for node, peer, probe, back in (
        (source, target, path.probe, path.probe_back),
        (target, source, path.probe_back, path.probe),
    ):
        if probe is not None and probe.encryption:
            yield replace(judge_encrypted_path(node, peer, probe, back), name="encrypted path")


def _judge_from_one_side(path: Path, node: str, peer: str, probe: ProbeFacts) -> Iterator[Check]:
    """Evaluate a tunnel from the probes of ``node`` alone, because ``peer`` has no results."""
    if probe.answered:
        yield from [*judge_probe(node, peer, probe), *judge_loss({(node, peer): probe})] or [
            passed("underlay", f"{peer} answers packets of up to {probe.mtu} bytes from {node}")
        ]
    elif probe.drops:
        yield judge_drops(node, peer, probe)
    elif path.ping is not None and not path.ping.error:
        yield passed("underlay", f"container traffic passes between {node} and {peer}")
    elif path.ping is None or peer in path.engines or peer in path.errors:
        yield unknown("underlay", f"not tested: {peer} does not answer probes")
    else:
        yield failed(
            "underlay",
            f"VXLAN probes from {node} to {peer} get no answer",
            f"allow UDP port {probe.port} between {node} and {peer}, in both directions. A "
            "Docker engine or a stopped daemon does not answer probes either; 'swarm trace' on a "
            "manager can tell these apart",
            "blocked",
        )


def judge_probe(node: str, peer: str, probe: ProbeFacts) -> Iterator[Check]:
    """Report MTU and checksum problems on a tunnel whose probes were answered.

    A newly discovered problem is a failure. Later it is a warning, because the agent has adapted.
    """
    problem = failed if probe.changed else warning
    advice = "The agent has adapted to it"
    if probe.changed:
        advice += " now: try again, and reopen connections that hang"
    if probe.mtu < probe.device_mtu:
        report, effect = problem, advice
        if probe.mtu < MAX_CONTROL_PACKET:
            report = failed
            effect = f"Sessions and gossip need {MAX_CONTROL_PACKET} bytes, and may hang"
        yield report(
            "underlay",
            f"packets above {probe.mtu} bytes from {node} to {peer} get lost, "
            f"although the interface of {node} allows {probe.device_mtu}",
            f"{effect}. To repair it, raise the MTU of the network between the hosts, or lower "
            f"that of their interfaces to {probe.mtu}",
            "mtu",
        )
    if not probe.checksum_offload:
        command = "ethtool -K DEVICE tx-checksum-ip-generic off"
        yield problem(
            "underlay",
            f"the network card of {node} writes bad checksums into packets inside the tunnel to "
            f"{peer}",
            f"{advice}. To repair it, update the driver, or disable offloading: {command}",
            "checksum",
        ).with_commands(command)


def judge_drops(node: str, peer: str, probe: ProbeFacts) -> Check:
    """Report the rules of ``node`` that drop its tunnel packets from or to ``peer``."""
    if any(f"{OWN_TABLES}-" in drop for drop in probe.drops):
        return failed(
            "underlay",
            f"{node} accepts packets from members only, and does not know that {peer} is one",
            f"nodes learn this by gossip: open TCP and UDP 7946 between {node} and {peer}",
            "stale",
        )
    return failed(
        "underlay",
        f"on {node}, {' and '.join(probe.drops)} drops VXLAN packets",
        f"on {node}, accept UDP port {probe.port} from the other nodes in a rule above "
        "the one that drops it",
        "firewall",
    )


def judge_silence(sender: str, receiver: str, there: ProbeFacts, back: ProbeFacts) -> Check:
    """Explain unanswered probes, based on which nodes received or dropped them."""
    if there.drops:
        return judge_drops(sender, receiver, there)
    if back.drops:
        return judge_drops(receiver, sender, back)
    for node, peer, probe in ((receiver, sender, back), (sender, receiver, there)):
        if probe.rejected_senders and not probe.heard:
            return _judge_rejection(node, peer, probe)
    if there.heard and back.heard:
        return failed(
            "underlay",
            f"some packets between {sender} and {receiver} get lost",
            "look for errors in the network between them, for example with 'ping -f -c 10000'",
            "no-answer",
        )
    direction = f"from {back.vtep} to {there.vtep}"
    if back.heard:  # Packets from the source arrive, so the other direction is blocked.
        sender, receiver = receiver, sender
        direction = f"from {there.vtep} to {back.vtep}"
    also = "" if there.heard or back.heard else ", nor in the other direction"
    return failed(
        "underlay",
        f"VXLAN packets from {sender} do not arrive at {receiver}{also}",
        f"{UNKNOWN}. Any firewall or security group between them has to allow"
        f" UDP port {there.port or back.port} {direction}",
        "blocked",
    )


def _judge_rejection(node: str, peer: str, probe: ProbeFacts) -> Check:
    senders = ", ".join(probe.rejected_senders)
    if probe.private_address:
        condition = "all nodes share a private network"
        host, address = node, probe.private_address
    else:
        address = senders if len(probe.rejected_senders) == 1 else "ADDRESS"
        host, condition = peer, f"that address belongs to {peer} alone"
    command = f"swarm node set-address --data-path-addr {address}"
    return failed(
        "underlay",
        f"{node} gets no VXLAN packets from {peer} at {probe.vtep}, and rejects those from"
        f" {senders}, which is no member's address",
        f"if {condition}, open TCP 7946 on all addresses of both nodes, or run on {host}:"
        f" {command}",
        "blocked",
    ).with_commands(command)


# The target


def _judge_container(path: Path) -> Check:
    name = _name(path)
    ping = path.ping
    full = path.full_ping
    if ping is None or full is None:
        return unknown("container", f"{name}: not tested")
    if ping.error:
        fix = (
            "a firewall rule in one of the containers drops them: look at 'nft list ruleset' there"
        )
        if path.there is not None and path.there.bridged:
            fix += (
                ". Or another container has announced its address: 'ip neigh' in"
                f" {path.source.endpoint.container} must show {path.target.endpoint.mac} for it"
            )
        is_probed = all(probe and probe.encryption for probe in (path.probe, path.probe_back))
        if path.there is not None and path.there.encrypted and not is_probed:
            fix = f"a firewall between the hosts drops ESP, IP protocol 50: allow it. Or {fix}"
        return failed(
            "container",
            f"{name} does not answer ICMP echo requests ({ping.error})",
            _untested(path) or f"if everything above works, {fix}",
            "no-answer",
        )
    if full.error:
        return failed(
            "container",
            f"{name} answers small packets, but not full-size ones ({full.error})",
            _untested(path)
            or "compare the MTU of the interfaces in both containers with 'ip link'",
            "mtu",
        )
    return passed(
        "container", f"{name} answers small and full-size packets within {full.milliseconds:.0f} ms"
    )


def _untested(path: Path) -> str:
    """Return an explanation if either end of a path could not be examined, otherwise ""."""
    for node in path.ends:
        if node in path.engines:
            return f"the cause is unknown, because the Docker engine on {node} cannot be examined"
        if node in path.unasked:
            return (
                f"the cause is unknown, because {node} was not examined: run 'swarm trace' on a "
                "manager"
            )
    return ""


def _judge_virtual_address(path: Path, virtual: ConnectionFacts) -> Check:
    endpoint = path.target.endpoint
    what = f"{' and '.join(endpoint.virtual_ips)}, the virtual address of {endpoint.service},"
    if not virtual.error:
        return passed("service", f"{what} answers")
    return failed(
        "service",
        f"{what} does not answer ({virtual.error})",
        f"the agent of {path.source.node} restores its rules at once; if this persists, send a "
        "bug report",
        "virtual-address",
    )


def _judge_process(path: Path) -> Check:
    name = _name(path)
    port = path.port
    listeners = path.target.endpoint.listeners
    if path.connection is not None and not path.connection.error:
        if is_behind(listeners, "tcp", port):
            text = f"the kernel of {name} answers at port {port}, where connections wait"
            return unknown("process", f"{text}; 'swarm doctor' tests whether the server hangs")
        process = next((sock.process for sock in listeners if sock.port == port), "")
        return passed("process", f"{process or name} accepts connections to port {port}")
    if path.target.endpoint.remote and path.connection is not None:
        return failed(
            "process",
            f"port {port} of {name} does not accept connections ({path.connection.error})",
            _untested(path) or f"check that a process in {name} listens on it",
            "no-answer",
        )
    if path.target.endpoint.remote:
        return unknown("process", f"{name}: its node cannot be queried")
    if not port and listeners:
        return passed("process", f"{name} listens on {listed_ports(listeners)}")
    if not port:
        fix = "if it should have a server, restart the container"
        return warning("process", f"no process in {name} listens on any port", fix, "not-listening")
    address = path.target.endpoint.addresses[0]
    if refusal := find_refusal(f"in {name}", listeners, "tcp", address, port):
        return failed("process", refusal.text, refusal.fix, "not-listening")
    error = "not tested" if path.connection is None else path.connection.error
    return failed(
        "process",
        f"port {port} of {name} does not accept connections ({error})",
        "a firewall rule in the container may reject them, or the server is overloaded",
        "no-answer",
    )


def _name(path: Path) -> str:
    return path.target.endpoint.container or path.target.endpoint.addresses[0]


def judge_outside(names: Names, tried: ConnectionFacts) -> Check:
    """Evaluate a container's attempt to reach an address outside the cluster's networks."""
    address = ", ".join(tried.addresses) or names.target
    if not tried.error:
        return passed("outside", f"{address}, outside the cluster's networks, answers")
    return failed(
        "outside",
        f"{address} is outside the cluster's networks and does not answer ({tried.error})",
        f"check that the host {names.sources[0].node} reaches it, and that the container has a "
        "network that is not internal",
        "outside",
    )
