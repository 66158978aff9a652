"""Selects the faults of nodes and tunnels that concern one service. This module does no I/O."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from itertools import chain

from swarm.model import Service, TaskState
from swarmctl.diagnose.check import Check, Status
from swarmctl.diagnose.health.cluster import judge_agent_error, judge_tunnels, without_cut_off_nodes
from swarmctl.diagnose.health.cluster_facts import ClusterFacts, networks_of
from swarmctl.diagnose.health.service_paths import probes_of
from swarmctl.diagnose.paths.loss import judge_loss, judge_uncounted


def judge_paths_of(facts: ClusterFacts, service: str) -> Iterator[Check]:
    """Yield the faults of the paths that a service or its clients can use.

    A worker does not know which those are, so it warns of all its paths.
    """
    if not facts.nodes:
        for check in chain(judge_loss(facts.probes), judge_tunnels(without_cut_off_nodes(facts))):
            yield replace(check, status=Status.WARNING)
        return
    facts = replace(facts, probes=probes_of(facts, service))
    yield from judge_loss(facts.probes, lambda _: [service])
    yield from judge_tunnels(without_cut_off_nodes(facts))
    yield from judge_uncounted(facts.probes)


def judge_agents_of(facts: ClusterFacts, service: Service) -> Iterator[Check]:
    """Yield the agents' errors that are about a service's networks or published ports."""
    network_ids = networks_of(service)
    networks = [network for network in facts.networks if network.id in network_ids]
    names = {network.spec.annotations.name for network in networks}
    is_in_mesh = any(network.spec.ingress for network in networks)
    has_ports = bool(service.endpoint and service.endpoint.ports)
    tasks = (task for task in facts.tasks_of(service) if task.desired_state < TaskState.SHUTDOWN)
    node_ids = {task.node_id for task in tasks}
    hosts = {name for name, node in facts.nodes.items() if node.id in node_ids}
    for node, answer in without_cut_off_nodes(facts).answers.items():
        publishes = is_in_mesh or (has_ports and node in hosts)
        named = re.findall(r"(?<=\bnetwork )[\w.-]*\w", answer.error)
        if names.intersection(named) or (publishes and "published ports: " in answer.error):
            yield judge_agent_error(node, answer.error)
