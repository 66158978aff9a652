"""Pauses Docker's other nodes during a takeover, so that no task moves.

Docker does not enforce constraints on a paused node, so tasks with ``node.role==manager`` outlast a
demotion. And as its files have the nodes paused, the tasks of this host return to it, and to their
volumes, after an undo. The conversion resumes the nodes in our copy of the state.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from swarm.contract import AVAILABILITY_LABEL, FORMER_MANAGER_LABEL
from swarmctl.migrate.docker import Docker
from swarmctl.migrate.host import Host
from swarmctl.migrate.journal import Record


def role_bound_services(docker: Docker) -> list[dict[str, Any]]:
    """Return the services with a constraint on ``node.role``."""
    services = []
    for service in docker.call("GET", "/services"):
        placement = service["Spec"]["TaskTemplate"].get("Placement") or {}
        constraints = placement.get("Constraints") or ()
        if any(constraint.strip().lower().startswith("node.role") for constraint in constraints):
            services.append(service)
    return services


def pause(host: Host, record: Record, *, everyone: bool) -> None:
    """Label the managers to be demoted, and pause them if a service constrains ``node.role``.

    With ``everyone``, pause all other nodes regardless.
    """
    role_matters = bool(role_bound_services(host.docker))
    for node in host.docker.nodes():
        is_manager = node["ID"] in record.demoted
        if node["ID"] == record.node_id or not (everyone or is_manager):
            continue
        labels = dict(node["Spec"].get("Labels") or {})
        availability = node["Spec"]["Availability"]
        if is_manager:
            labels[FORMER_MANAGER_LABEL] = "true"
        if availability == "active" and (everyone or role_matters):
            labels[AVAILABILITY_LABEL] = availability
            availability = "pause"
        host.wait(partial(_update, host, node["ID"], labels, availability))


def resume(host: Host) -> None:
    """Revert :func:`pause` in Docker's swarm."""
    for node in host.docker.nodes():
        labels = dict(node["Spec"].get("Labels") or {})
        labels.pop(FORMER_MANAGER_LABEL, None)
        availability = labels.pop(AVAILABILITY_LABEL, node["Spec"]["Availability"])
        host.wait(partial(_update, host, node["ID"], labels, availability))


def _update(host: Host, node_id: str, labels: dict[str, str], availability: str) -> str:
    host.docker.update_node(node_id, Labels=labels, Availability=availability)
    return ""
