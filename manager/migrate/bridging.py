"""Decides which of a Docker swarm's overlay networks stay bridged. This module does no I/O.

Docker bridges every overlay network, so a container with ``NET_ADMIN`` may rely on addresses and
routes of its own. Networks without such a container become routed.
"""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from manager.cluster.network_spec import OVERLAY
from manager.migrate.report import Finding
from swarm.api.docker.swarmkit import objects_pb2, specs_pb2, types_pb2
from swarm.contract import LAYER2_OPTION
from swarm.docker.network_choice import NetworkChoice, has_net_admin
from swarm.reports.migration import Code
from swarm.settings.network_options import is_bridged
from swarm.settings.router_settings import router_settings

MAX_NAMED: Final = 5
"""Maximum number of containers, services or nodes that one finding names."""


class Bridging:
    """Applies a :class:`NetworkChoice` to Docker's networks, and explains each decision.

    Attributes:
        added: the names of the networks that have been given the option for bridging.
    """

    def __init__(
        self,
        choice: NetworkChoice,
        own_node_id: str,
        nodes: Iterable[objects_pb2.Node],
        services: Iterable[objects_pb2.Service],
        tasks: Iterable[objects_pb2.Task],
    ) -> None:
        self.added: list[str] = []
        self._choice = choice
        self._seen: set[str] = set()
        self._admins: dict[str, set[str]] = defaultdict(set)  # services, by network ID
        self._unseen: dict[str, set[str]] = defaultdict(set)  # host names, by network ID
        for service in services:
            if _is_admin(service.spec.task):
                for config in service.spec.task.networks or service.spec.networks:
                    self._admins[config.target].add(f"service {service.spec.annotations.name}")
        hostnames = {node.id: node.description.hostname for node in nodes}
        for task in filter(_is_live, tasks):
            is_inspected = task.node_id == own_node_id and choice.admins is not None
            for network_id in (attachment.network.id for attachment in task.networks):
                if _is_admin(task.spec):  # The task may run an older spec than its service.
                    self._admins[network_id].add(f"service {task.service_annotations.name}")
                elif task.spec.HasField("attachment") and not is_inspected:
                    self._unseen[network_id].add(hostnames.get(task.node_id) or task.node_id)

    def decide(self, network: objects_pb2.Network) -> Iterator[Finding]:
        """Set or remove a network's option for bridging, and yield what the user should know."""
        name = network.spec.annotations.name
        self._seen.add(name)
        is_chosen = name in self._choice.bridged
        if network.spec.ingress or network.driver_state.name != OVERLAY:
            if is_chosen:
                kind = "the ingress network" if network.spec.ingress else "not an overlay network"
                problem = f"it is {kind}, so it cannot be bridged"
                yield _finding(Code.BAD_CHOICE, network, problem, _leave_out("--bridged", name))
        elif is_chosen:
            yield self._bridge_as_chosen(network)
        elif name in self._choice.routed:
            for driver in _drivers(network):
                if is_bridged(driver.options):
                    del driver.options[LAYER2_OPTION]
            if cause := self._cause(network):
                problem = f"it becomes routed because of --routed, although {cause}"
                yield _finding(Code.ROUTED, network, problem, _unless("leave out --routed"))
        elif not self._choice.is_final and not is_bridged(network.driver_state.options):
            yield from self._decide_by_containers(network)

    def unknown_names(self) -> Iterator[Finding]:
        """Yield an error for each chosen name that :meth:`decide` has not seen."""
        for flag, names in (("--bridged", self._choice.bridged), ("--routed", self._choice.routed)):
            for name in sorted(set(names) - self._seen):
                yield Finding(
                    code=Code.BAD_CHOICE,
                    kind="network",
                    id="",
                    name=name,
                    problem="the swarm has no network of this name",
                    advice=f"give {flag} a name from 'docker network ls --filter driver=overlay'",
                )

    def _bridge_as_chosen(self, network: objects_pb2.Network) -> Finding:
        if obstacles := _obstacles(network):
            problem = f"it cannot be bridged, because of its {obstacles}"
            leave_out = _leave_out("--bridged", network.spec.annotations.name)
            advice = f"{leave_out}, or create the network again without its {obstacles}"
            return _finding(Code.BAD_CHOICE, network, problem, advice)
        self._bridge(network)
        advice = "nothing, unless it needs a policy or the fast path: then leave out --bridged"
        return _finding(Code.BRIDGED, network, "it stays bridged because of --bridged", advice)

    def _decide_by_containers(self, network: objects_pb2.Network) -> Iterator[Finding]:
        name = shlex.quote(network.spec.annotations.name)
        cause = self._cause(network)
        obstacles = _obstacles(network)
        is_declined = LAYER2_OPTION in network.driver_state.options
        if cause and obstacles:
            problem = f"it becomes routed because of its {obstacles}, although {cause}"
            advice = _unless(f"create the network again without its {obstacles}")
            yield _finding(Code.ROUTED, network, problem, advice)
        elif cause and is_declined:
            problem = f"it becomes routed because its {LAYER2_OPTION} is false, although {cause}"
            yield _finding(Code.ROUTED, network, problem, _unless(f"add --bridged {name}"))
        elif cause:
            self._bridge(network)
            advice = f"nothing, unless it needs a policy or the fast path: then add --routed {name}"
            yield _finding(Code.BRIDGED, network, f"it stays bridged, because {cause}", advice)
        elif self._unseen[network.id] and not obstacles and not is_declined:
            problem = (
                "it becomes routed, but it is not known whether its standalone containers on"
                f" {_listed(self._unseen[network.id])} have NET_ADMIN"
            )
            advice = (
                f"run 'swarm migrate status' there, and add --bridged {name} if it names this"
                " network; the playbook does both"
            )
            yield _finding(Code.UNINSPECTED, network, problem, advice)

    def _cause(self, network: objects_pb2.Network) -> str:
        """Say which services and containers on a network have ``NET_ADMIN``; "" if none has."""
        containers = (self._choice.admins or {}).get(network.spec.annotations.name, ())
        admins = self._admins[network.id] | {f"container {name}" for name in containers}
        if not admins:
            return ""
        verb = "has" if len(admins) == 1 else "have"
        return f"{_listed(admins)} {verb} NET_ADMIN"

    def _bridge(self, network: objects_pb2.Network) -> None:
        if not is_bridged(network.driver_state.options):
            self.added.append(network.spec.annotations.name)
        network.spec.driver_config.name = OVERLAY
        for driver in _drivers(network):
            driver.options[LAYER2_OPTION] = "true"


def _drivers(network: objects_pb2.Network) -> tuple[types_pb2.Driver, types_pb2.Driver]:
    return network.spec.driver_config, network.driver_state


def _obstacles(network: objects_pb2.Network) -> str:
    """Name the settings with which a network cannot be bridged; "" if it has none."""
    settings = router_settings(network.driver_state.options, network.spec.annotations.labels)
    if network.spec.network:
        settings.append("--config-from")
    return " and ".join(settings)


def _is_admin(spec: specs_pb2.TaskSpec) -> bool:
    return has_net_admin(spec.container.capability_add, spec.container.capability_drop)


def _is_live(task: objects_pb2.Task) -> bool:
    is_wanted = task.desired_state <= types_pb2.TASK_STATE_COMPLETE
    return is_wanted and task.status.state <= types_pb2.TASK_STATE_RUNNING


def _unless(remedy: str) -> str:
    return f"nothing, unless they add addresses or act as gateways on it: then {remedy}"


def _leave_out(flag: str, name: str) -> str:
    return f"leave out {flag} {shlex.quote(name)}"


def _listed(names: Collection[str]) -> str:
    shown = ", ".join(sorted(names)[:MAX_NAMED])
    return f"{shown} and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else shown


def _finding(code: Code, network: objects_pb2.Network, problem: str, advice: str) -> Finding:
    name = network.spec.annotations.name
    if code is Code.BRIDGED:
        late = "nothing, unless it needs a policy or the fast path: then create it again afterwards"
    else:
        late = _unless(f"create the network again afterwards, with --opt {LAYER2_OPTION}=true")
    return Finding(
        code=code,
        kind="network",
        id=network.id,
        name=name,
        problem=problem,
        advice=advice,
        late_advice="" if code is Code.BAD_CHOICE or _obstacles(network) else late,
    )
