"""Evaluates a cluster's health for ``swarm doctor`` and the web UI. This module does no I/O."""

from __future__ import annotations

import ipaddress
import shlex
from collections import Counter
from collections.abc import Iterator, Sized
from dataclasses import replace
from itertools import chain
from typing import Final

from swarm.contract import GOSSIP_PORT, MANAGER_PORT, VXLAN_PORT
from swarm.model import NodeState
from swarm.reports.facts import DiskFacts
from swarm.reports.problems import Problem
from swarm.util.durations import DAY, SECOND
from swarmctl.diagnose.check import (
    Check,
    Status,
    failed,
    note,
    passed,
    unknown,
    warning,
)
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.hidden_addresses import judge_hidden_addresses
from swarmctl.diagnose.health.members import judge_managers, judge_nodes, judge_stalls
from swarmctl.diagnose.health.policy_findings import judge_specs
from swarmctl.diagnose.health.service_paths import judge_lossy_paths
from swarmctl.diagnose.health.services import all_is_well, judge_services
from swarmctl.diagnose.health.subnets import judge_subnets
from swarmctl.diagnose.paths.avoidance import judge_avoidance
from swarmctl.diagnose.paths.encryption import judge_encrypted_paths
from swarmctl.diagnose.paths.loss import judge_uncounted
from swarmctl.diagnose.paths.packets import UNKNOWN
from swarmctl.diagnose.paths.path import judge_drops, judge_probe, judge_silence

MAX_SKEW: Final = 2 * SECOND
"""Largest clock difference between nodes that causes no warning, in nanoseconds."""

MIN_FREE: Final = 1 << 30
"""Minimum free space in bytes on the disks that hold the node's state and the engine's data."""
MIN_FREE_INODES: Final = 10_000

MIN_CLIENT_VALIDITY: Final = 14 * DAY
"""Remaining lifetime of a client certificate below which a warning appears, in nanoseconds.

Only schedulers renew their certificates themselves.
"""

MIN_VALIDITY: Final = 7 * DAY
"""Remaining lifetime of a node certificate below which a warning appears, in nanoseconds.

A healthy node renews its certificate long before that.
"""


def judge_cluster(facts: ClusterFacts) -> Iterator[Check]:
    """Yield a check for each problem in the cluster, and a passed one for each healthy area."""
    for name, stalls in sorted(facts.stalls.items()):
        yield from judge_stalls(name, stalls)
    if facts.outage:
        fix = "repair or start every manager that is not running; see docs/operations/managers.md"
        title = "the state of the cluster cannot be read"
        yield replace(failed("cluster", facts.outage, fix), title=title)
    elif facts.nodes:
        yield from _or_passed(judge_nodes(facts), "nodes", f"{_count(facts.nodes)} ready")
        yield judge_managers(facts)
    facts = without_cut_off_nodes(facts)
    count = _count(facts.answers)
    versions = Counter(answer.version for answer in facts.answers.values())
    has_all = facts.nodes and len(facts.probes) >= len(facts.answers) * (len(facts.answers) - 1)
    tested = "all nodes" if has_all else "this node and all others"
    for problems, name, text in (
        (_judge_errors(facts), "agents", f"{count} without errors"),
        (_judge_versions(versions), "versions", f"{count} with version {', '.join(versions)}"),
        (_judge_clocks(facts), "clocks", f"{count} with the same time as this host"),
        (_judge_certificates(facts), "certificates", f"{count} with a valid certificate"),
        (_judge_disks(facts), "disk", f"{count} with enough free space"),
        (_judge_gossip(facts), "gossip", f"{count} in contact with all others"),
        (
            _judge_connections(facts),
            "ports",
            f"{_manager_ports(facts)} is open on managers, and TCP 7946 on all nodes",
        ),
        (
            chain(judge_lossy_paths(facts), judge_tunnels(facts)),
            "tunnels",
            f"full-size packets pass between {tested}",
        ),
    ):
        if facts.answers or facts.errors:
            yield from list(problems) or [_summary(facts, name, text)]
    yield from judge_uncounted(facts.probes)
    yield from judge_encrypted_paths(facts.probes)
    yield from judge_avoidance(facts.probes)
    yield from _judge_fast_path(facts)
    yield from _judge_warnings(facts)
    yield from _judge_clients(facts)
    yield from _judge_exposure(facts)
    yield from judge_subnets(facts)
    yield from judge_hidden_addresses(facts)
    if facts.autolock is False:
        text = "anyone who can read a manager's disk, or a copy of it, can read the swarm's keys"
        command = "swarm update --autolock=true"
        yield note("autolock", text, command).cured_by(command)
    if facts.services:
        yield from _or_passed(judge_services(facts), "services", all_is_well(facts))
    yield from judge_specs(facts)


def without_cut_off_nodes(facts: ClusterFacts) -> ClusterFacts:
    """Return the facts without the test results of unready nodes and nodes with known problems.

    A problem such as NAT would otherwise be reported again as closed ports.
    """
    known = set(facts.problems)
    for name, node in facts.nodes.items():
        if node.status.state is not NodeState.READY:
            known.add(name)
    answers = {name: answer for name, answer in facts.answers.items() if name not in known}
    errors = {name: error for name, error in facts.errors.items() if name not in known}
    connections = [
        attempt
        for attempt in facts.connections
        if known.isdisjoint((attempt.source, attempt.target))
    ]
    probes = {pair: probe for pair, probe in facts.probes.items() if known.isdisjoint(pair)}
    return replace(facts, answers=answers, errors=errors, connections=connections, probes=probes)


def _count(nodes: Sized) -> str:
    return "1 node" if len(nodes) == 1 else f"{len(nodes)} nodes"


def _or_passed(problems: Iterator[Check], name: str, text: str) -> Iterator[Check]:
    """Yield the problems, or one passed check if there are none."""
    yield from list(problems) or [passed(name, text)]


def _summary(facts: ClusterFacts, name: str, text: str) -> Check:
    """Return the result of a check that found no problem. It passes only if it tested something."""
    if not facts.answers:
        return unknown(name, "no node answered")
    if name in {"ports", "tunnels"} and not facts.probes:
        is_alone = len(facts.nodes) == 1
        return (passed if is_alone else unknown)(name, "no other node was tested")
    return passed(name, text)


def _judge_errors(facts: ClusterFacts) -> Iterator[Check]:
    for name, error in facts.errors.items():
        restart = "systemctl restart swarm"
        fix = (
            f"if 'swarm info' works on {name}, look for a firewall, or for a second host with its"
            f" address. Otherwise, unless it is overloaded, run there: {restart}"
        )
        yield failed("agents", f"{name}: {error}", fix).with_commands(restart)
    for name, answer in facts.answers.items():
        if answer.error:
            yield judge_agent_error(name, answer.error)


def judge_agent_error(node: str, error: str) -> Check:
    return failed("agents", f"{node}: {error}", f"see 'journalctl -u swarm' on {node}")


def _judge_versions(versions: Counter[str]) -> Iterator[Check]:
    if len(versions) > 1:
        counts = ", ".join(f"{count} have {version}" for version, count in versions.most_common())
        yield note("versions", f"agents differ: {counts}", "finish the upgrade of all nodes")


def _judge_clocks(facts: ClusterFacts) -> Iterator[Check]:
    for name, skew in facts.skews.items():
        if abs(skew) > MAX_SKEW:
            direction = "ahead of" if skew > 0 else "behind"
            yield warning(
                "clocks",
                f"the clock of {name} is {abs(skew) / SECOND:.0f} s {direction} this one",
                f"on {name}: run an NTP client, such as systemd-timesyncd or chrony",
            )


def _judge_certificates(facts: ClusterFacts) -> Iterator[Check]:
    for name, answer in facts.answers.items():
        if answer.certificate_expiry is None:
            continue
        left = answer.certificate_expiry - facts.now
        if left < MIN_VALIDITY:
            when = f"expires in {left // DAY} days" if left > 0 else "has expired"
            judge = warning if left > 0 else failed
            yield judge(
                "certificates",
                f"the certificate of {name} {when}, and was not renewed",
                f"check that {name} reaches a manager on {_manager_ports(facts)}; "
                "once it expires, the node must "
                "join again",
            )


def _judge_clients(facts: ClusterFacts) -> Iterator[Check]:
    for client in facts.clients:
        left = (client.expiry or 0) - facts.now
        if 0 < left < MIN_CLIENT_VALIDITY:
            name = shlex.quote(client.name)
            rights = " --deploy" if client.deploy else ""
            if client.docker:
                rights += f" --docker {client.docker}"
            if client.no_renew:
                rights += " --no-renew"
            command = (
                f"swarm client-cert revoke {name} && swarm client-cert create{rights}"
                f" --out {name}-{(client.expiry or 0) // SECOND} {name}"
            )
            yield warning(
                "certificates",
                f"client certificate {client.name} expires in {left // DAY} days",
                f"run '{command}', and give the client its new files: the old ones stop working",
            ).cured_by(command)


def _judge_exposure(facts: ClusterFacts) -> Iterator[Check]:
    """Advise a firewall if any node advertises a public address.

    This is only a note, because an external firewall cannot be detected from the host.
    """
    public = [name for name, answer in facts.answers.items() if _is_public(answer.advertise_addr)]
    if public:
        yield note(
            "exposure",
            f"{', '.join(public)}: the swarm uses a public address",
            f"configure a firewall to accept {_manager_ports(facts)}, TCP and UDP 7946,"
            f" and {_tunnel_port(facts)} from your nodes only",
        )


def _is_public(address: str) -> bool:
    try:
        return ipaddress.ip_address(address).is_global
    except ValueError:
        return False


def _judge_disks(facts: ClusterFacts) -> Iterator[Check]:
    for name, answer in facts.answers.items():
        check = check_disk(name, answer.disk_free, answer.disk_size)
        if not answer.disk_size:
            text = f"the disk with the state of {name} has not reported its free space"
            check = warning("disk", text, f"on {name}: look for disk errors in 'dmesg'")
        if check.status is not Status.OK:
            yield check
        for disk in answer.engine_disks:
            is_reported = check.status is not Status.OK and disk.size == answer.disk_size
            if not is_reported:
                yield from _judge_engine_disk(name, disk)


def _judge_engine_disk(node: str, disk: DiskFacts) -> Iterator[Check]:
    if disk.size and disk.free < MIN_FREE:
        amount = f"{disk.free >> 20} of {disk.size >> 20} MiB"
        is_full = disk.free < MIN_FREE // 10
    elif disk.inodes and disk.free_inodes < MIN_FREE_INODES:
        amount = f"{disk.free_inodes} of {disk.inodes} inodes"
        is_full = disk.free_inodes < MIN_FREE_INODES // 10
    else:
        return
    report = failed if is_full else warning
    yield report(
        "disk",
        f"{amount} are free for the container engine on {node}, in {disk.path}",
        f"on {node}: delete unused images, volumes or logs ('docker system df' shows their sizes);"
        " no task can start on a full disk",
    )


def check_disk(node: str, free: int, size: int) -> Check:
    """Check the free space on the disk that holds a node's state."""
    text = f"{free / (1 << 30):.1f} of {size / (1 << 30):.0f} GiB are free on {node}"
    if free >= MIN_FREE:
        return passed("disk", text)
    judge = failed if free < MIN_FREE // 10 else warning
    return judge("disk", text, "delete what is not needed: a manager without free space stops")


def _judge_gossip(facts: ClusterFacts) -> Iterator[Check]:
    names = {answer.advertise_addr: name for name, answer in facts.answers.items()}
    attempts = [attempt for attempt in facts.connections if attempt.port == GOSSIP_PORT]
    connected = {frozenset((it.source, it.target)) for it in attempts if not it.error}
    connected -= {frozenset((it.source, it.target)) for it in attempts if it.error}
    for name, answer in facts.answers.items():
        # A node that has answered our query is alive, regardless of its state in gossip.
        missing = sorted(names[address] for address in answer.gossip_missing if address in names)
        if missing:
            others = ", ".join(missing)
            fix = f"{UNKNOWN}. Any firewall between them has to allow TCP and UDP 7946"
            if all(frozenset((name, other)) in connected for other in missing):
                fix = f"{UNKNOWN}. TCP 7946 is open; any firewall also has to allow UDP 7946"
            yield failed("gossip", f"{name} receives no gossip from {others}", fix)
        elif answer.gossip_health > 2:
            yield note(
                "gossip",
                f"{name} is missing many probe replies (health score {answer.gossip_health})",
                f"unless other nodes are down, {name} is overloaded or losing packets: check its"
                " CPU load first",
            )
    keys = [set(answer.gossip_keys) for answer in facts.answers.values() if answer.gossip_keys]
    if keys and not set.intersection(*keys):
        yield failed(
            "gossip",
            "the nodes have no common encryption key",
            "check 'swarm info' on each node, then run 'swarm rotate-keys'",
        )


def _judge_connections(facts: ClusterFacts) -> Iterator[Check]:
    for attempt in facts.connections:
        if attempt.error:
            yield failed(
                "ports",
                f"TCP {attempt.port} of {attempt.target} is closed for {attempt.source} "
                f"({attempt.error})",
                f"{UNKNOWN}. The firewalls of both hosts, and any between them, have to allow it",
            )


def judge_tunnels(facts: ClusterFacts) -> Iterator[Check]:
    """Report the tunnels that are blocked, or that lose large packets or damage checksums."""
    drops = {pair: probe.drops for pair, probe in facts.probes.items() if not probe.answered}
    examples = {}  # One for each node and kind of fault.
    for (source, target), probe in facts.probes.items():
        if probe.answered:
            for check in judge_probe(source, target, probe):
                examples[source, check.fault] = replace(check, name="tunnels")
    yield from examples.values()
    explained = {}  # One for each node and its rules.
    lost = set()
    for (source, target), rules in drops.items():
        there, back = facts.probes[source, target], facts.probes.get((target, source))
        if rules:
            explained[source, rules] = judge_drops(source, target, there)
        elif drops.get((target, source)):
            continue
        elif back is not None and any(it.rejected_senders and not it.heard for it in (there, back)):
            first, second = sorted((source, target))
            probes = facts.probes[first, second], facts.probes[second, first]
            explained[first, (second,)] = judge_silence(first, second, *probes)
        else:
            lost.add(frozenset((source, target)))
    yield from (replace(check, name="tunnels") for check in explained.values())
    while lost:
        # Report the node with the most broken tunnels first, because it is the likely cause.
        counts = Counter(sorted(chain.from_iterable(lost)))
        node, _ = counts.most_common(1)[0]
        pairs = {pair for pair in lost if node in pair}
        others = ", ".join(sorted(set(chain(*pairs)) - {node}))
        lost -= pairs
        yield failed(
            "tunnels",
            f"VXLAN packets between {node} and {others} get lost",
            f"{UNKNOWN}. Any firewall between {node} and {others} has to allow"
            f" {_tunnel_port(facts)} in both directions",
        )


def _judge_fast_path(facts: ClusterFacts) -> Iterator[Check]:
    """Report which nodes use the fast path, and group the others by their reason."""
    nodes: dict[Problem | None, list[str]] = {}
    for name, answer in facts.answers.items():
        if answer.fast_path:  # It is empty until the data plane has started.
            nodes.setdefault(answer.fast_path_problem, []).append(name)
    for problem, names in nodes.items():
        if problem is None:
            yield passed("fastpath", f"{_count(names)} on the fast path")
            continue
        text = f"the fast path is off on {', '.join(names)}: {problem.text}"
        if problem.remedy:
            yield note("fastpath", text, problem.remedy).verbatim()
        else:  # The fast path is disabled, or cannot work with this underlay.
            yield passed("fastpath", text)


def _judge_warnings(facts: ClusterFacts) -> Iterator[Check]:
    """Yield one note for each problem that agents have found, with all affected hosts."""
    hosts: dict[Problem, list[str]] = {}
    for name, answer in facts.answers.items():
        for problem in answer.problems:
            hosts.setdefault(problem, []).append(name)
    for problem, names in hosts.items():
        yield note("host", f"{', '.join(names)}: {problem.text}", problem.remedy).verbatim()


def _manager_ports(facts: ClusterFacts) -> str:
    ports = {attempt.port for attempt in facts.connections} - {GOSSIP_PORT}
    return " or ".join(f"TCP {port}" for port in sorted(ports or {MANAGER_PORT}))


def _tunnel_port(facts: ClusterFacts) -> str:
    port = max((answer.data_path_port for answer in facts.answers.values()), default=0)
    return f"UDP port {port or VXLAN_PORT}"
