"""The read-only checks of ``swarm migrate check``, which find obstacles to a takeover.

Scripts rely on the ``Code`` of each finding. These are normally errors:

- ``unsupported``: the managers or the agent would refuse something, such as an external CA.
- ``unsettled``: an update or a CA rotation is in progress, or a task would be stopped.
- ``manager-unreachable``: a manager is down or locked.
- ``local-tasks``, ``local-data``: the host needs ``--drain``, or the drain needs ``--force``.
- ``not-leader``: an election would stop global tasks.
- ``kernel``: this host's kernel lacks or forbids something that the swarm needs.
- ``mount-point``: Docker's swarm directory cannot be moved aside.
- ``bad-choice``: ``--bridged`` or ``--routed`` names an unknown or unsuitable network.

These are warnings:

- ``firewall``: a firewall rule will act differently.
- ``overlap``: a subnet overlaps this host's routes.
- ``bridged``, ``routed``: a network stays bridged, or becomes routed despite ``NET_ADMIN``.
- ``uninspected``: a network has standalone containers on other hosts.
- ``needs-bridge``: a container here has ``NET_ADMIN``, and the manager cannot see it.
- ``different``: anything else, such as a node that is down or an option without effect.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any, Final

from swarm.api.overswarm.v1.migration_pb2 import NodeWorkload
from swarm.docker.network_choice import NetworkChoice
from swarm.errors import PermissionDeniedError, PreconditionError
from swarmctl.diagnose.check import Status
from swarmctl.diagnose.firewall import check_firewall
from swarmctl.migrate import bridging
from swarmctl.migrate.converter import Output, Report, convert
from swarmctl.migrate.docker import Docker, hostname, manager_addresses
from swarmctl.migrate.dockerd import is_mount_point
from swarmctl.migrate.journal import SWARM_DIR, Plan
from swarmctl.migrate.pauses import role_bound_services
from swarmctl.migrate.plan import announce
from swarmctl.migrate.rehearsal import Rehearsal, engine_workload

LOCAL_TASKS: Final = "local-tasks"
UNSUPPORTED: Final = "unsupported"
WARNING: Final = "{Kind} {Name}: {Problem}. What to do: {Advice}"
"""The format in which a migration prints a finding that does not stop it."""
MOUNT_ADVICE: Final = "stop Docker, and replace the mount by a directory or a symbolic link"
DRAIN_OPTION: Final = "--drain (in the playbook, overswarm_drain: true)"


class CheckFailedError(PreconditionError):
    """Raised when the migration check finds errors. ``report`` lists them."""

    def __init__(self, report: Report) -> None:
        super().__init__("the check failed: resolve the errors above, and try again")
        self.report = report


def check_files(directory: Path, ask_key: Callable[[], str], networks: NetworkChoice) -> Report:
    """Check a Docker manager's state directory, calling ``ask_key`` if it needs an unlock key."""
    report, _ = _convert(directory, ask_key, networks)
    return _concluded(report)


def _convert(
    directory: Path,
    ask_key: Callable[[], str],
    networks: NetworkChoice,
    output: Output | None = None,
) -> tuple[Report, bytes]:
    try:
        return convert(directory, "", output=output, networks=networks)
    except PermissionDeniedError:
        return convert(directory, ask_key(), output=output, networks=networks)


def check_swarm(
    rehearsal: Rehearsal, ask_key: Callable[[], str], plan: Plan, *, force: bool
) -> Report:
    """Check whether the swarm that this host's engine manages can be taken over.

    With ``force``, data that a drain would strand is a warning instead of an error. The
    networks that stay bridged are recorded in ``plan``.
    """
    docker = rehearsal.docker
    swarm = docker.swarm()
    require_active(swarm)
    if not swarm["ControlAvailable"]:
        managers = ", ".join(manager_addresses(swarm))
        raise PreconditionError(f"this host is a worker: run the check on a manager ({managers})")
    # Fails if there is no leader, in which case the files may be out of date.
    nodes = docker.nodes()
    own = next(node for node in nodes if node["ID"] == swarm["NodeID"])
    directory = docker.root() / SWARM_DIR
    report, workload = _convert(directory, ask_key, plan.networks, "workload")
    plan.bridged = tuple(report["Bridged"])
    findings = [finding for finding in report["Findings"] if finding["Code"] != LOCAL_TASKS]
    findings += _unreachable_managers(nodes)
    findings += _election_stops_tasks(docker, own, nodes)
    findings += _host_findings(own, plan, directory)
    findings += _rehearse(rehearsal, NodeWorkload.FromString(workload), plan.bridged)
    findings += firewall_findings(docker)
    stranded = report["StrandedByDrain"] if plan.drains else ()
    for problem in stranded:
        advice = (
            f"leave out {DRAIN_OPTION}, or constrain the service to this node;"
            " 'swarm migrate --drain --force' accepts it"
        )
        severity = "warning" if force else "error"
        findings.append(_finding("local-data", own, problem, advice) | {"Severity": severity})
    return _concluded(report | {"Findings": findings, "Plan": list(announce(plan))})


def check_host(rehearsal: Rehearsal, plan: Plan) -> Report:
    """Run only the checks of this host, which may be any manager or worker."""
    docker = rehearsal.docker
    swarm = docker.swarm()
    directory = docker.root() / SWARM_DIR
    findings = list(_host_findings(_own_node(docker), plan, directory))
    if swarm["ControlAvailable"]:
        report, data = _convert(directory, docker.unlock_key, plan.networks, "workload")
        findings += _rehearse(rehearsal, NodeWorkload.FromString(data), report["Bridged"])
        networks = engine_workload(docker).networks.networks
        findings += bridging.unmet_needs(networks, plan.networks, is_taken_over=False)
        findings += firewall_findings(docker)
    else:
        findings += check_worker(rehearsal, plan)["Findings"]
    return _concluded({"Findings": findings, "Plan": list(announce(plan))})


def check_worker(rehearsal: Rehearsal, plan: Plan) -> Report:
    """Rehearse a worker's networks and tasks, and check its containers and its firewall.

    If the managers cannot describe its workload, only the engine's networks are tried.
    """
    bridging.require_no_choice(plan.networks)
    described = rehearsal.worker_workload()
    workload = engine_workload(rehearsal.docker) if described is None else described
    findings = rehearsal.run(workload)
    findings += bridging.unmet_needs(
        workload.networks.networks, plan.networks, is_taken_over=described is not None
    )
    findings += firewall_findings(rehearsal.docker)
    return _concluded({"Findings": findings})


def _rehearse(
    rehearsal: Rehearsal, workload: NodeWorkload, bridged: Collection[str]
) -> Iterator[dict[str, str]]:
    """Yield the agent's findings. A network that it refuses as bridged may still work as routed."""
    for finding in rehearsal.run(workload):
        name = finding["Name"]
        if finding["Kind"] == "network" and name in bridged and finding["Code"] == "kernel":
            finding["Advice"] += f", or let it become routed with --routed {shlex.quote(name)}"
        yield finding


def _own_node(docker: Docker) -> dict[str, Any]:
    info = docker.call("GET", "/info")
    return {"ID": info["Swarm"]["NodeID"], "Description": {"Hostname": info["Name"]}}


def _host_findings(own: dict[str, Any], plan: Plan, directory: Path) -> Iterator[dict[str, str]]:
    if plan.obstacles:
        problem = f"this host's tasks cannot keep running, because {'; '.join(plan.obstacles)}"
        yield _finding(
            LOCAL_TASKS, own, problem, f"change that, or restart them with {DRAIN_OPTION}"
        )
    if problem := immovable(directory):
        yield _finding("mount-point", own, problem, MOUNT_ADVICE)


def firewall_findings(docker: Docker) -> Iterator[dict[str, str]]:
    """Yield warnings about local firewall rules that will act differently after the migration."""
    for check in check_firewall():
        if check.status is not Status.OK:
            advice = check.fix or "look for rules that name docker_gwbridge or its subnet"
            finding = _finding("firewall", _own_node(docker), check.text, advice)
            yield finding | {"Severity": "warning"}


def immovable(directory: Path) -> str:
    """Return the reason why Docker's directory cannot be renamed, or "" if it can."""
    if is_mount_point(directory):
        return f"{directory} is a mount point, and cannot be renamed"
    return ""


def require_active(swarm: dict[str, Any]) -> None:
    """Raise PreconditionError unless Docker's swarm status shows an active member."""
    match swarm["LocalNodeState"]:
        case "active":
            return
        case "inactive":
            reason = "is not in swarm mode, so there is nothing to migrate"
        case "locked":
            reason = "is locked: run 'docker swarm unlock' first"
        case state:
            reason = f"is not connected to its swarm ({swarm.get('Error') or state})"
    raise PreconditionError(f"Docker on this host {reason}")


def _unreachable_managers(nodes: list[dict[str, Any]]) -> Iterator[dict[str, str]]:
    for node in nodes:
        reachable = node.get("ManagerStatus", {}).get("Reachability") == "reachable"
        if node["Spec"]["Role"] == "manager" and not reachable:
            yield _finding(
                "manager-unreachable",
                node,
                "this manager is unreachable, and would not learn that it has been replaced",
                "start and unlock it; or, if it is gone for good:"
                f" docker node demote {node['ID']} && docker node rm {node['ID']}",
            )


def _election_stops_tasks(
    docker: Docker, own: dict[str, Any], nodes: list[dict[str, Any]]
) -> Iterator[dict[str, str]]:
    """Yield an error if demoting Docker's leader would stop tasks of global services.

    A new leader enforces their ``node.role`` constraints even on paused nodes.
    """
    leader = next((node for node in nodes if node.get("ManagerStatus", {}).get("Leader")), own)
    specs = [service["Spec"] for service in role_bound_services(docker)]
    global_names = [spec["Name"] for spec in specs if "Global" in spec["Mode"]]
    if leader is not own and global_names:
        names = ", ".join(sorted(global_names))
        problem = f"demoting the leader would stop tasks of {names}, because of node.role"
        yield _finding("not-leader", own, problem, f"take the swarm over on {hostname(leader)}")


def _finding(code: str, node: dict[str, Any], problem: str, advice: str) -> dict[str, str]:
    return {
        "Severity": "error",
        "Code": code,
        "Kind": "node",
        "ID": node["ID"],
        "Name": hostname(node),
        "Problem": problem,
        "Advice": advice,
    }


def _concluded(report: Report) -> Report:
    report["Findings"].sort(key=lambda finding: finding["Severity"])
    report["Ready"] = all(finding["Severity"] != "error" for finding in report["Findings"])
    return report
