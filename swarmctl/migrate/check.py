"""The read-only checks of ``swarm migrate check``, which find obstacles to a takeover."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any, Final

from swarm.api.overswarm.v1.migration_pb2 import NodeWorkload
from swarm.docker.network_choice import NetworkChoice
from swarm.errors import PermissionDeniedError, PreconditionError
from swarm.reports.migration import Code, Loss
from swarmctl.diagnose.check import Status
from swarmctl.diagnose.local.firewall import check_firewall
from swarmctl.migrate import bridging, engine_settings, network_defaults, network_ids, probes
from swarmctl.migrate.converter import Output, Report, convert
from swarmctl.migrate.docker import Docker, hostname, manager_addresses
from swarmctl.migrate.dockerd import is_mount_point
from swarmctl.migrate.findings import Finding, Subject
from swarmctl.migrate.journal import SWARM_DIR, Plan
from swarmctl.migrate.pauses import role_bound_services
from swarmctl.migrate.plan import announce
from swarmctl.migrate.rehearsal import Rehearsal, engine_workload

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
    return _concluded(report, ())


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
    plan.mesh_subnets = _mesh_subnets(docker)
    rehearsed = _rehearse(rehearsal, NodeWorkload.FromString(workload), plan, plan.bridged)
    if network_defaults.drop_unusable_encryption(docker, plan, rehearsed):
        return check_swarm(rehearsal, ask_key, plan, force=force)
    findings = [finding for finding in report["Findings"] if finding["Code"] != Code.LOCAL_TASKS]
    findings += _unreachable_managers(nodes)
    findings += _election_stops_tasks(docker, own, nodes)
    findings += _host_obstacles(docker, plan)
    findings += rehearsed
    findings += _host_changes(docker, plan)
    stranded = report["StrandedByDrain"] if plan.drains else ()
    for problem in stranded:
        advice = (
            f"leave out {DRAIN_OPTION}, or constrain the service to this node;"
            " 'swarm migrate --drain --force' accepts it"
        )
        finding = Subject.of_node(own).error(Code.LOCAL_DATA, problem, advice)
        if force:
            late_advice = "if it has moved, constrain the service to this node"
            finding |= {"Severity": "warning", "LateAdvice": late_advice}
        findings.append(finding)
    lines = [*announce(plan), *network_defaults.announce(plan.networks.defaults)]
    return _concluded(report | {"Findings": findings, "Plan": lines}, plan.accepted_losses)


def check_host(rehearsal: Rehearsal, plan: Plan) -> Report:
    """Run only the checks of this host, which may be any manager or worker."""
    docker = rehearsal.docker
    swarm = docker.swarm()
    directory = docker.root() / SWARM_DIR
    findings = list(_host_obstacles(docker, plan))
    if swarm["ControlAvailable"]:
        report, data = _convert(directory, docker.unlock_key, plan.networks, "workload")
        findings += _rehearse(rehearsal, NodeWorkload.FromString(data), plan, report["Bridged"])
        if network_defaults.drop_unusable_encryption(docker, plan, findings):
            return check_host(rehearsal, plan)
        networks = engine_workload(docker).networks.networks
        findings += bridging.unmet_needs(networks, plan.networks, is_taken_over=False)
        findings += _default_options(docker, plan, None)
        findings += _host_changes(docker, plan)
    else:
        findings += check_worker(rehearsal, plan)["Findings"]
    return _concluded({"Findings": findings, "Plan": list(announce(plan))}, plan.accepted_losses)


def check_worker(rehearsal: Rehearsal, plan: Plan) -> Report:
    """Rehearse a worker's networks and tasks, and check its containers and its firewall.

    If the managers cannot describe its workload, only the engine's networks are tried.
    """
    bridging.require_no_choice(plan.networks)
    described = rehearsal.worker_workload()
    workload = engine_workload(rehearsal.docker) if described is None else described
    is_taken_over = described is not None
    findings = rehearsal.run(workload)
    network_defaults.advise_on_encryption(
        findings, plan.networks.defaults, is_taken_over=is_taken_over
    )
    findings += bridging.unmet_needs(
        workload.networks.networks, plan.networks, is_taken_over=is_taken_over
    )
    findings += _default_options(rehearsal.docker, plan, described)
    findings += _host_changes(rehearsal.docker, plan)
    return _concluded({"Findings": findings}, plan.accepted_losses)


def _default_options(
    docker: Docker, plan: Plan, workload: NodeWorkload | None
) -> Iterator[Finding]:
    """Judge this host's ``default-network-opts``. ``workload`` is None before the takeover."""
    defaults = plan.networks.defaults
    if workload is None:
        node = Subject.of_engine(docker.call("GET", "/info"))
        return network_defaults.before_takeover(node, defaults)
    copies = network_defaults.engine_options(docker)
    return network_defaults.after_takeover(workload.networks.networks, copies, defaults)


def _rehearse(
    rehearsal: Rehearsal, workload: NodeWorkload, plan: Plan, bridged: Collection[str]
) -> list[Finding]:
    """Return the agent's findings. A refused network may still work as routed, or unencrypted."""
    findings = rehearsal.run(workload)
    for finding in findings:
        name = finding["Name"]
        if finding["Kind"] == "network" and name in bridged and finding["Code"] == Code.KERNEL:
            finding["Advice"] += f", or let it become routed with --routed {shlex.quote(name)}"
    network_defaults.advise_on_encryption(findings, plan.networks.defaults, is_taken_over=False)
    return findings


def _mesh_subnets(docker: Docker) -> tuple[str, ...]:
    """Return the subnets of the ingress network, if any service publishes a port through it."""
    if not probes.read_mesh(docker).ports:
        return ()
    ingress = [network for network in docker.call("GET", "/networks") if network.get("Ingress")]
    return tuple(config["Subnet"] for network in ingress for config in network["IPAM"]["Config"])


def _host_obstacles(docker: Docker, plan: Plan) -> Iterator[Finding]:
    node = Subject.of_engine(docker.call("GET", "/info"))
    if plan.obstacles:
        problem = f"this host's tasks cannot keep running, because {'; '.join(plan.obstacles)}"
        yield node.error(
            Code.LOCAL_TASKS, problem, f"change that, or restart them with {DRAIN_OPTION}"
        )
    if problem := immovable(docker.root() / SWARM_DIR):
        yield node.error(Code.MOUNT_POINT, problem, MOUNT_ADVICE)


def _host_changes(docker: Docker, plan: Plan) -> Iterator[Finding]:
    """Yield what will act differently in this host's firewall, engine and containers."""
    for check in check_firewall():
        if check.status is not Status.OK:
            node = Subject.of_engine(docker.call("GET", "/info"))
            advice = check.fix or "look for rules that name docker_gwbridge or its subnet"
            loss = Loss.FIREWALL if check.opens_ports else None
            yield node.warning(Code.FIREWALL, check.text, advice, loss)
    yield from engine_settings.findings(docker, plan)
    yield from network_ids.findings(docker, restarts_engine=plan.adopts)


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


def _unreachable_managers(nodes: list[dict[str, Any]]) -> Iterator[Finding]:
    for node in nodes:
        reachable = node.get("ManagerStatus", {}).get("Reachability") == "reachable"
        if node["Spec"]["Role"] == "manager" and not reachable:
            yield Subject.of_node(node).error(
                Code.MANAGER_UNREACHABLE,
                "this manager is unreachable, and would not learn that it has been replaced",
                "start and unlock it; or, if it is gone for good:"
                f" docker node demote {node['ID']} && docker node rm {node['ID']}",
            )


def _election_stops_tasks(
    docker: Docker, own: dict[str, Any], nodes: list[dict[str, Any]]
) -> Iterator[Finding]:
    """Yield an error if demoting Docker's leader would stop tasks of global services.

    A new leader enforces their ``node.role`` constraints even on paused nodes.
    """
    leader = next((node for node in nodes if node.get("ManagerStatus", {}).get("Leader")), own)
    specs = [service["Spec"] for service in role_bound_services(docker)]
    global_names = [spec["Name"] for spec in specs if "Global" in spec["Mode"]]
    if leader is not own and global_names:
        names = ", ".join(sorted(global_names))
        problem = f"demoting the leader would stop tasks of {names}, because of node.role"
        yield Subject.of_node(own).error(
            Code.NOT_LEADER, problem, f"take the swarm over on {hostname(leader)}"
        )


def _concluded(report: Report, accepted_losses: Collection[str]) -> Report:
    """Decide whether the migration may begin. It may end only the protections that are accepted."""
    for finding in report["Findings"]:
        loss = finding.get("Loss")
        if loss and loss not in accepted_losses and finding["Severity"] != "error":
            finding["Severity"] = "error"
            finding["Problem"] += (
                f". To accept that, add --accept-loss {loss}"
                f" (in the playbook, add {loss} to overswarm_accepted_losses)"
            )
    report["Findings"].sort(key=lambda finding: finding["Severity"])
    report["Ready"] = all(finding["Severity"] != "error" for finding in report["Findings"])
    return report
