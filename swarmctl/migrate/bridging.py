"""This host's part in deciding which networks stay bridged. See :mod:`manager.migrate.bridging`.

Managers know the capabilities of services, but only an engine knows those of its standalone
containers.
"""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace

from swarm.api.docker.swarmkit import objects_pb2
from swarm.contract import LAYER2_OPTION, TASK_LABEL
from swarm.docker.containers import InspectedContainer, endpoints_of
from swarm.docker.network_choice import NetworkChoice, has_net_admin
from swarm.errors import InvalidArgumentError, PreconditionError
from swarm.reports.migration import Code
from swarm.settings.network_options import is_bridged
from swarm.settings.router_settings import router_settings
from swarmctl.migrate.docker import Docker
from swarmctl.migrate.findings import Subject
from swarmctl.migrate.journal import Journal, Plan


def choice_of(bridged: Collection[str], routed: Collection[str]) -> NetworkChoice:
    """Return the choice that the options express. Raises InvalidArgumentError if they conflict."""
    for name in sorted(set(bridged) & set(routed)):
        raise InvalidArgumentError(f"network {name} is both --bridged and --routed: choose one")
    return NetworkChoice(bridged=tuple(sorted(set(bridged))), routed=tuple(sorted(set(routed))))


def complete(choice: NetworkChoice, docker: Docker) -> NetworkChoice:
    """Add this host's containers to a choice, and the choices of an interrupted attempt."""
    journal = Journal(docker.root())
    record = journal.load()
    earlier = NetworkChoice()
    if record and not record.joined and record.node_id == docker.swarm()["NodeID"]:
        earlier = journal.load_plan().networks
    names = {network["Name"] for network in docker.call("GET", "/networks")}
    undecided = names - {*choice.bridged, *choice.routed}
    return NetworkChoice(
        bridged=(*choice.bridged, *filter(undecided.__contains__, earlier.bridged)),
        routed=(*choice.routed, *filter(undecided.__contains__, earlier.routed)),
        admins=network_admins(docker.containers(stopped=True)),
    )


def final(plan: Plan) -> NetworkChoice:
    """Return the choice that reproduces the announced decision, whatever has changed since."""
    bridged = tuple(sorted({*plan.networks.bridged, *plan.bridged}))
    return replace(plan.networks, bridged=bridged, is_final=True)


def require_no_choice(choice: NetworkChoice) -> None:
    """Raise PreconditionError if a worker is asked to choose the kind of a network."""
    if choice.bridged or choice.routed:
        raise PreconditionError(
            "this host is a worker: give --bridged and --routed to the manager that takes the"
            " swarm over"
        )


def require_unchanged(choice: NetworkChoice, plan: Plan) -> None:
    """Raise PreconditionError if a choice contradicts a takeover that has passed its commit."""
    bridged = set(final(plan).bridged)
    for name in sorted((set(choice.bridged) - bridged) | (set(choice.routed) & bridged)):
        raise PreconditionError(
            f"it is too late to choose the kind of network {name}: leave out that option, and"
            f" create the network again with or without --opt {LAYER2_OPTION}=true afterwards"
        )


def network_admins(containers: Collection[InspectedContainer]) -> dict[str, tuple[str, ...]]:
    """Return the names of the standalone containers that have ``NET_ADMIN``, by network name.

    A container that shares another one's network namespace counts for that one's networks.
    """
    owners = {}
    for container in containers:
        owners[container["Id"]] = owners[container["Name"].lstrip("/")] = container
    admins = defaultdict(list)
    for container in containers:
        config = container["HostConfig"]
        is_capable = has_net_admin(config.get("CapAdd") or (), config.get("CapDrop") or ())
        is_task = TASK_LABEL in (container["Config"]["Labels"] or {})
        if is_task or not (is_capable or config.get("Privileged")):
            continue
        kind, _, reference = config["NetworkMode"].partition(":")
        owner = owners.get(reference, container) if kind == "container" else container
        for network in endpoints_of(owner):
            admins[network].append(container["Name"].lstrip("/"))
    return {network: tuple(sorted(names)) for network, names in admins.items()}


def unmet_needs(
    networks: Iterable[objects_pb2.Network], choice: NetworkChoice, *, is_taken_over: bool
) -> Iterator[dict[str, str]]:
    """Yield a warning for each routed network on which a container of this host has ``NET_ADMIN``.

    This is for the hosts that do not take the swarm over. The playbook passes the names of the
    findings with the code ``needs-bridge`` on to the one that does.
    """
    for network in networks:
        name = network.spec.annotations.name
        options = network.driver_state.options
        admins = (choice.admins or {}).get(name)
        is_overlay = network.driver_state.name == "overlay" and not network.spec.ingress
        if not admins or not is_overlay or is_bridged(options):
            continue
        settings = router_settings(options, network.spec.annotations.labels)
        cause = f"these containers on this host have NET_ADMIN: {', '.join(admins)}"
        if is_taken_over or settings or LAYER2_OPTION in options:
            code = Code.ROUTED
            problem = f"it is routed on Overswarm, but {cause}"
            without = f", and without its {' and '.join(settings)}" if settings else ""
            advice = (
                "nothing, unless they add addresses or act as gateways on it: then create the"
                f" network again with --opt {LAYER2_OPTION}=true{without}"
            )
        else:
            code = Code.NEEDS_BRIDGE
            problem = f"{cause}, which the manager that takes the swarm over cannot see"
            advice = f"there, run 'swarm migrate --bridged {shlex.quote(name)}'"
        yield Subject("network", network.id, name).warning(code, problem, advice)
