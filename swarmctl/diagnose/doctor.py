"""Implements ``swarm doctor``: checks this host, then queries and evaluates all nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Final

from swarm.api import codec
from swarm.api.overswarm.v1 import local_pb2
from swarm.client import Client
from swarm.contract import ENCRYPT_NETWORKS_LABEL, GOSSIP_PORT, VXLAN_PORT
from swarm.errors import NotFoundError, SwarmError
from swarm.model import NodeState
from swarm.net.sockets import split_target
from swarm.reports.facts import (
    Facts,
    ForeignQuestion,
    HostChecksQuestion,
    NodeFacts,
    ProbeFacts,
    ProbeQuestion,
    Question,
    StallsQuestion,
    Target,
)
from swarm.reports.problems import Problem
from swarm.reports.stalls import Part, Stall
from swarm.reports.traffic import TrafficQuestion
from swarm.settings.label_values import is_on
from swarm.util.lookup import lookup
from swarmctl.diagnose.check import Check, failed, passed, warning
from swarmctl.diagnose.health.aliases import judge_aliases
from swarmctl.diagnose.health.backend_tables import check_backends
from swarmctl.diagnose.health.cluster import judge_cluster
from swarmctl.diagnose.health.cluster_facts import ClusterFacts, Connection
from swarmctl.diagnose.health.collect import (
    read_cluster,
    read_rollouts,
    with_answers,
)
from swarmctl.diagnose.health.connection_tests import ConnectionTests
from swarmctl.diagnose.health.hidden_addresses import judge_hidden_addresses
from swarmctl.diagnose.health.images import check_images
from swarmctl.diagnose.health.members import judge_engine, judge_problem, judge_stalls, split_status
from swarmctl.diagnose.health.one_service import judge_agents_of, judge_paths_of
from swarmctl.diagnose.health.other_hosts import judge_other_hosts, merge_repeated
from swarmctl.diagnose.health.proxies import check_traefik
from swarmctl.diagnose.health.services import judge_services
from swarmctl.diagnose.health.traffic import judge_traffic
from swarmctl.diagnose.health.unencrypted import judge_unencrypted_traffic
from swarmctl.diagnose.local.duplicates import check_duplicates
from swarmctl.diagnose.local.host import (
    check_cgroups,
    check_host,
    denies_access,
    judge_absent_daemon,
    judge_denial,
)
from swarmctl.diagnose.nodes import Answer, Nodes
from swarmctl.diagnose.paths.foreign import judge_networks
from swarmctl.diagnose.paths.foreign_paths import ask_foreign
from swarmctl.diagnose.probes.rounds import check_services
from swarmctl.policy.cluster import read_specs

MAX_POLICY_FINDINGS: Final = 10

HOST_CHECKS_TIMEOUT: Final = 20.0
"""Seconds in which the other nodes have to check their hosts."""

MAX_ALL_TUNNELS: Final = 50
"""Largest cluster, in nodes, in which the tunnels between all pairs of nodes are tested."""

_STATES: Final = {
    local_pb2.NODE_LIFECYCLE_PENDING: "is not connected to a manager",
    local_pb2.NODE_LIFECYCLE_ERROR: "has failed and is retrying",
    local_pb2.NODE_LIFECYCLE_LOCKED: "is locked",
}


def examine(
    client: Client,
    state_dir: Path,
    *,
    progress: Callable[[str], None] = lambda _: None,
) -> Iterator[Check]:
    """Yield all checks of this host and its cluster. Without a daemon, check only the host.

    Args:
        client: a client of the local daemon, which need not be running.
        state_dir: the daemon's state directory.
        progress: called with a description before each step.
    """
    progress("Checking this host")
    try:
        info = client.info()
    except SwarmError as error:
        is_denied = denies_access(client.path)  # In that case, the daemon may well be running.
        yield from check_host(state_dir, daemon_runs=is_denied)
        yield from check_cgroups()
        yield from judge_denial(str(error)) if is_denied else [judge_absent_daemon(str(error))]
        return
    port = info.data_path_port or VXLAN_PORT
    with ThreadPoolExecutor(max_workers=1) as pool:  # The host's checks mostly wait for programs.
        on_host = pool.submit(list, check_host(state_dir, daemon_runs=True, vxlan_port=port))
        others = list(_examine_daemon(client, info, progress))
        host_checks: list[Check] = on_host.result()
    yield from merge_repeated(host_checks, _without_repetition(others, host_checks))


def examine_service(
    client: Client, reference: str, *, progress: Callable[[str], None] = lambda _: None
) -> Iterator[Check]:
    """Yield the checks of one service, with tests of all its tasks. A worker tests only its own.

    Raises:
        NotFoundError: there is no such service.
        PreconditionError: this host is not part of a swarm.
    """
    nodes = Nodes(client)
    service = None
    if not nodes.limit:
        services = client.services()
        service = lookup(
            "service", reference, services, lambda it: (it.id, it.spec.annotations.name)
        )
        if service is None:
            raise NotFoundError(f"service {reference} not found; see 'swarm service ls'")
    elif client.info().manager:
        yield failed("cluster", nodes.limit, "run 'swarm doctor' without a service")
    else:
        text = "this node is a worker, so only its own tasks are tested"
        yield warning("cluster", text, "run 'swarm doctor' on a manager")
    facts = _collect(client, nodes, progress)
    yield from _check_addresses(facts)
    name = service.spec.annotations.name if service else reference
    traffic = judge_traffic(_ask_about_traffic(nodes, facts), facts, name)
    if service is not None:
        yield from judge_services(replace(facts, services={service.id: service}))
        yield from judge_agents_of(facts, service)
        yield from judge_aliases(facts, name)
        yield from judge_hidden_addresses(facts, name)
        running, wanted = facts.count_tasks(service)
        if wanted and not running and service.job_status is None:
            command = f"swarm service ps --no-trunc {name}"
            text = f"no task of {name} is running"
            yield failed("tasks", text, f"see '{command}'", "not-running").with_commands(command)
            yield from traffic
            return
    yield from judge_paths_of(facts, name)
    progress("Testing the service")
    yield from check_services(nodes, facts, name)
    yield from traffic


def _examine_daemon(
    client: Client, info: local_pb2.InfoResponse, progress: Callable[[str], None]
) -> Iterator[Check]:
    """Yield the checks of a daemon that answers, and of its cluster."""
    for finding in info.warnings:
        yield warning("daemon", finding.text, finding.remedy).verbatim()
    if info.lifecycle == local_pb2.NODE_LIFECYCLE_INACTIVE:
        yield from check_cgroups()
    if info.lifecycle == local_pb2.NODE_LIFECYCLE_INACTIVE and info.error:
        yield failed("daemon", info.error, "swarm migrate")
        return
    if info.lifecycle == local_pb2.NODE_LIFECYCLE_INACTIVE:
        text = f"version {info.version} is running; this host is not part of a swarm"
        yield passed("daemon", text)
        return
    if info.problem:
        yield judge_problem("daemon", "this node", codec.decode(Problem, info.status_problem))
    elif info.lifecycle in _STATES:
        locked = info.lifecycle == local_pb2.NODE_LIFECYCLE_LOCKED
        problem = split_status(info.error or "it is starting", ". ")
        remedy = "swarm unlock" if locked else problem.remedy or "see 'journalctl -u swarm'"
        text = f"this node {_STATES[info.lifecycle]}: {problem.text}"
        yield failed("daemon", text, remedy).verbatim()
    else:
        yield passed("daemon", f"version {info.version} is running and connected to a manager")
    if info.manager and (stalls := _ask_if_manager_hangs(client)):
        yield from judge_stalls("this node", stalls)
        text = "the other nodes cannot be checked through this manager"
        yield warning("cluster", text, "run 'swarm doctor' on another manager")
        return
    nodes = Nodes(client)
    # Without a limit, the managers' state includes this node's engine problem.
    if nodes.limit and info.HasField("engine_problem"):
        yield judge_engine("this node", codec.decode(Problem, info.engine_problem))
    if nodes.limit and not info.manager:
        text = "this node is a worker, so the other nodes are not checked"
        yield warning("cluster", text, "run 'swarm doctor' on a manager")
    others = [
        node.id
        for node in nodes.all
        if node.id != nodes.local and node.status.state is NodeState.READY
    ]
    question = Question(host_checks=HostChecksQuestion())
    other_hosts = nodes.ask(question, *others, timeout=HOST_CHECKS_TIMEOUT) if others else ()
    facts = _collect(client, nodes, progress)
    shown = {f"{info.hostname}: {finding.text}" for finding in info.warnings}
    yield from _shortened(check for check in judge_cluster(facts) if check.text not in shown)
    yield from _check_addresses(facts)
    yield from judge_aliases(facts)
    progress("Testing the services")
    traffic = _ask_about_traffic(nodes, facts)
    with ThreadPoolExecutor(max_workers=1) as pool:
        foreign = pool.submit(ask_foreign, nodes, ForeignQuestion())
        yield from check_services(nodes, facts)
    yield from judge_traffic(traffic, facts)
    yield from judge_other_hosts(
        answer for answer in other_hosts if answer.node not in facts.errors
    )
    progress("Comparing the backends with the tasks")
    yield from check_backends(client, nodes, facts)
    yield from judge_networks(foreign.result())
    yield from check_images(client, facts)
    yield from check_traefik(client, facts)
    yield from judge_unencrypted_traffic(facts)


def _check_addresses(facts: ClusterFacts) -> Iterator[Check]:
    """Look for duplicates of the nodes' addresses, but only if some node is hard to reach."""
    if facts.has_lost_contact:
        yield from check_duplicates(facts.node_addresses)


def _ask_about_traffic(nodes: Nodes, facts: ClusterFacts) -> Iterable[Answer]:
    """Start asking the responsive nodes for their recent failures. Reading the result blocks."""
    question = Question(traffic=TrafficQuestion(all_names=bool(nodes.limit)))
    if nodes.limit:
        return nodes.ask(question)
    node_ids = [node_id for node_id in facts.ready if nodes.name(node_id) not in facts.errors]
    return nodes.ask(question, *node_ids) if node_ids else ()


def _ask_if_manager_hangs(client: Client) -> list[Stall]:
    """Return the stall of this node's manager process, if any. Every call to it would time out."""
    try:
        answer = client.local.Diagnose(codec.encode(Question(stalls=StallsQuestion())))
    except SwarmError:  # The following checks report a daemon that does not answer.
        return []
    return [stall for stall in codec.decode(Facts, answer).stalls if stall.part == Part.MANAGER]


def _without_repetition(checks: Iterable[Check], shown: Iterable[Check]) -> Iterator[Check]:
    """Omit explanations of missing kernel features that this host's checks have already given."""
    explanations = {check.fix for check in shown if check.name == "features"}
    for check in checks:
        text = check.text
        for explanation in explanations:
            text = text.removesuffix(f": {explanation}")
        yield replace(check, text=text)


def _shortened(checks: Iterable[Check]) -> Iterator[Check]:
    """Limit the number of policy findings, and summarise the rest in one warning."""
    count = 0
    for check in checks:
        count += check.name == "policy"
        if check.name != "policy" or count <= MAX_POLICY_FINDINGS:
            yield check
    if count > MAX_POLICY_FINDINGS:
        yield warning(
            "policy", f"and {count - MAX_POLICY_FINDINGS} more", "run 'swarm policy check'"
        )


def _collect(client: Client, nodes: Nodes, progress: Callable[[str], None]) -> ClusterFacts:
    """Read the cluster's state, query all nodes, and test the paths between them."""
    progress("Asking the nodes")
    with ThreadPoolExecutor(max_workers=1) as pool:
        state = pool.submit(_read_state, client, nodes)
        asked = with_answers(ClusterFacts(now=0), nodes, lists_routes=True)
    facts = replace(
        state.result(),
        answers=asked.answers,
        errors=asked.errors,
        skews=asked.skews,
        stalls=asked.stalls,
    )
    progress("Testing the paths to the other nodes")
    ids = {nodes.name(nodes.local): nodes.local}
    for node in nodes.all:
        ids[nodes.name(node.id)] = node.id
    answers = {ids.get(name, name): answer for name, answer in facts.answers.items()}
    connections, probes = _test_paths(client, nodes, answers)
    problem = client.info().problem
    problems = {nodes.name(nodes.local): problem} if problem else {}
    return replace(facts, problems=problems, connections=connections, probes=probes)


def _read_state(client: Client, nodes: Nodes) -> ClusterFacts:
    """Read all that the managers know. On a worker, the result is mostly empty."""
    facts = read_cluster(client, nodes)
    if nodes.limit:
        return facts
    labels = client.cluster().spec.annotations.labels
    return replace(
        facts,
        services={service.id: service for service in client.services()},
        tasks=client.tasks(),
        rollouts=read_rollouts(client),
        networks=client.networks(),
        encrypts_networks=is_on(labels, ENCRYPT_NETWORKS_LABEL),
        spec_findings=list(read_specs(client).findings()),
    )


def _test_paths(
    client: Client, nodes: Nodes, answers: Mapping[str, NodeFacts]
) -> tuple[list[Connection], dict[tuple[str, str], ProbeFacts]]:
    """Test the ports between this node and the others, and all tunnels, at the same time.

    In a large cluster, only the tunnels between this node and the others are tested.
    """
    manager_ports = dict(split_target(peer.addr) for peer in client.info().managers)
    here = answers.get(nodes.local)
    others = {node_id: facts for node_id, facts in answers.items() if node_id != nodes.local}
    if nodes.limit:
        others = _known_by_gossip(client)
    if here is None or not others:
        return [], {}

    def targets(node_ids: Mapping[str, NodeFacts]) -> list[tuple[str, Target]]:
        ports = []
        for node_id, facts in node_ids.items():
            gossip = Target(protocol="tcp", host=facts.advertise_addr, port=GOSSIP_PORT)
            ports.append((node_id, gossip))
            if facts.advertise_addr in manager_ports:
                ports.append((node_id, replace(gossip, port=manager_ports[facts.advertise_addr])))
        return ports

    targets_by_source = {nodes.local: targets(others)}
    for node_id in others:
        targets_by_source[node_id] = targets({nodes.local: here})
    connects = ConnectionTests(nodes, targets_by_source)
    vteps = {facts.data_path_addr: nodes.name(node_id) for node_id, facts in answers.items()}
    away = ProbeQuestion(vteps=tuple(facts.data_path_addr for facts in others.values()))
    between = answers.values() if len(answers) <= MAX_ALL_TUNNELS else (here,)
    back = ProbeQuestion(vteps=tuple(facts.data_path_addr for facts in between))
    tunnels = [
        nodes.ask(Question(probe=away), nodes.local),
        nodes.ask(Question(probe=back), *others),
    ]
    connections = connects.results()
    probes = {}
    for answer in chain.from_iterable(tunnels):
        for probe in answer.facts.probes:
            probes[answer.node, vteps.get(probe.vtep, probe.vtep)] = probe
    return connections, probes


def _known_by_gossip(client: Client) -> dict[str, NodeFacts]:
    """Return the other nodes' addresses from gossip, for use when they cannot be queried."""
    try:
        status = client.local.GossipStatus(local_pb2.GossipStatusRequest())
    except SwarmError:  # gossip is not running; the node reports why
        return {}
    others = {}
    for member in status.members:
        if member.state in {"alive", "suspect"} and member.name != status.self_name:
            address, _ = split_target(member.address)
            others[address] = NodeFacts(advertise_addr=address, data_path_addr=address)
    return others
