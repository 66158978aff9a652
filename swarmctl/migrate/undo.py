"""``swarm migrate undo``: returns this host to Docker, and the swarm if this host took it over.

Docker reads its files only when it starts, and restarting it stops containers that have nothing to
do with the swarm. That step is therefore left to the user, and the command is run once before and
once after it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final

from swarm.api.overswarm.v1 import local_pb2
from swarm.contract import (
    AGENT_VERSION_LABEL,
    CERTIFICATES,
    ENCRYPTED_OPTION,
    LAYER2_OPTION,
    TASK_LABEL,
)
from swarm.docker.client import EngineError
from swarm.errors import DeadlineError, HostError, PreconditionError, SwarmError, UnimplementedError
from swarm.identity.certs import CertificateError, verify_chain
from swarm.identity.keystore import CERT_FILE, ROOT_FILE
from swarm.model import Node, NodeRole
from swarm.settings.allowlists import effective_key
from swarm.timing import LEAVE_CALL_TIMEOUT
from swarm.util.files import read_texts
from swarmctl.migrate import (
    adoption,
    attached,
    leak_guard,
    network_ids,
    pauses,
    plain_docker,
    stopped,
    takeover,
    worker,
)
from swarmctl.migrate.changes import inventory, lost_changes
from swarmctl.migrate.check import require_active
from swarmctl.migrate.converter import convert
from swarmctl.migrate.docker import hostname
from swarmctl.migrate.dockerd import Dockerd
from swarmctl.migrate.drain import drain, inspect, resume, worker_credentials
from swarmctl.migrate.forward import UNDOING, name_of, runs_our_agent
from swarmctl.migrate.host import Host
from swarmctl.migrate.inventory import Inventory, Promise, docker_tasks, read_containers
from swarmctl.migrate.journal import Plan, Record
from swarmctl.migrate.network_keys import rewind_keys
from swarmctl.migrate.verify import verify

PLACEMENT_SECONDS: Final = 30.0
"""How long the other nodes stay paused, so that tasks return to their volumes on this host."""


def undo(
    host: Host, confirm: Callable[[list[str]], None], *, force: bool, accept: bool = False
) -> bool:
    """Run the next stage of an undo. Return False if Docker must be restarted to continue.

    Args:
        host: this host.
        confirm: called with the list of losses. It raises unless the user agrees.
        force: continue even if our managers are unreachable, or tasks have no replacement.
        accept: finish without comparing the inventory.

    Raises:
        DiffersError: the host is back, but not everything runs as before.
    """
    record = host.journal.load()
    if record is None:
        raise PreconditionError("this host has not been migrated, so there is nothing to undo")
    plan = host.journal.load_plan()
    if host.journal.aside.exists():
        _warn_of_edits(host)
        if not record.undoing:
            _check_certificate(host)
            if record.manager:
                losses = _swarm_losses(host, record, plan, force=force)
            else:
                losses = _node_losses(host, record, force=force)
            now = _inventory(host, record, plan)
            confirm(losses + _local_losses(host))
            plan.before_undo = plan.before_undo or now
            host.journal.save_plan(plan)
            attached.remember(host, record)
            if record.manager:
                _prepare_swarm(host, record, force=force)
            elif host.is_member(record) and host.daemon.info().node_id == record.node_id:
                _drain(host, record, force=force)
            record.undoing = True
            host.journal.save(record)
        _give_back(host, record, plan)
        return False
    if record.joined and not record.undoing:
        raise PreconditionError(f"there is no way back, because {host.journal.aside} is gone")
    if plan.redirects_socket:
        plain_docker.redirect(host.docker, on=False)
    swarm = host.docker.swarm()
    if swarm["LocalNodeState"] == "inactive":
        return False
    if swarm["LocalNodeState"] == "locked":
        host.progress.step("Unlocking Docker")
        host.docker.call("POST", "/swarm/unlock", {"UnlockKey": host.unlock_key()})
    host.wait(partial(_docker_starting, host))
    require_active(host.docker.swarm())
    host.set_notice("")
    leak_guard.remove()
    if record.manager:
        _restore_managers(host, record)
    else:
        _resume(host, record)
    before = plan.before_undo
    if before is not None:
        attached.reconnect(host, record)
        _start_containers(host, before)
    if record.manager:
        _replace_local_tasks(host, record, before or plan.before)
        pauses.resume(host)
    if before is not None and not accept:
        verify(host, before, Promise.RESTART, partial(_tasks, host, record, before))
    host.journal.remove()
    return True


def _warn_of_edits(host: Host) -> None:
    """Warn if the restart that the undo needs could hide Docker's containers and images."""
    try:
        Dockerd(host.docker).check_storage()
    except HostError as error:
        host.progress.warn(f"{error}: check Docker's settings before you restart it")


def _inventory(host: Host, record: Record, plan: Plan) -> Inventory:
    """Return the inventory to expect after the undo.

    On a manager, task counts are capped at their values from the takeover.
    """
    if not record.joined:
        return replace(plan.before, elsewhere={}, open_paths=())
    now = Inventory(containers=read_containers(host.docker))
    running: Mapping[str, int] = {}
    with contextlib.suppress(SwarmError):  # the managers are unreachable or Docker's
        if record.manager:
            running, _ = takeover.tasks(host, record)
            earlier = plan.before.running
            running = {name: min(count, running.get(name, 0)) for name, count in earlier.items()}
        else:
            running, _ = worker.tasks(host.journal, record, now)
    return replace(now, running=running)


def _tasks(
    host: Host, record: Record, before: Inventory
) -> tuple[Mapping[str, int], Mapping[str, str]]:
    if not record.manager:
        try:
            return worker.tasks(host.journal, record, before)
        except UnimplementedError:  # Docker's managers do not report tasks to a worker
            return before.running, {}
    running, _ = docker_tasks(host.docker, record.node_id)
    return running, {}


def _local_tasks(host: Host) -> set[str]:
    containers = host.docker.call("GET", "/containers/json")
    return {(container["Labels"] or {}).get(TASK_LABEL, "") for container in containers}


def _local_losses(host: Host) -> list[str]:
    containers = read_containers(host.docker)
    lines = []
    services = sorted({container.service for container in containers if container.task_id})
    if services:
        lines.append(
            "the tasks on this host are stopped now, and replaced without their unnamed volumes:"
            f" {', '.join(services)}"
        )
    names = sorted(container.name for container in containers if not container.task_id)
    if names:
        lines.append(
            "containers lose any overlay networks now, and stop when Docker restarts:"
            f" {', '.join(names)}"
        )
    for container in network_ids.modes_by_id(host.docker):
        lines.append(f"{container.name} must be created again, because it has a network's ID")
    return lines


def _start_containers(host: Host, before: Inventory) -> None:
    """Start the standalone containers that the restart of Docker has stopped."""
    for container in before.containers:
        if not container.task_id:
            try:
                host.docker.call("POST", f"/containers/{container.id}/start")
            except EngineError as error:
                host.progress.warn(f"cannot start {container.name}: {error}")


def _replace_local_tasks(host: Host, record: Record, before: Inventory) -> None:
    """Wait for Docker to replace this host's tasks, forcing it for services that never restart."""

    def local_tasks() -> list[dict[str, Any]]:
        return [task for task in host.docker.tasks_on(record.node_id) if task.get("ServiceID")]

    def stale() -> str:
        ids = {task["ID"] for task in local_tasks() if task["Status"]["State"] == "running"}
        return "Docker to replace this host's tasks" if ids - _local_tasks(host) else ""

    host.wait(stale)
    running, _ = docker_tasks(host.docker, record.node_id)
    for service in host.docker.call("GET", "/services"):
        spec = service["Spec"]
        name = spec["Name"]
        template = spec["TaskTemplate"]
        is_final = (template.get("RestartPolicy") or {}).get("Condition") == "none"
        # Skip services with tasks elsewhere, which the update would also restart. The final
        # verification reports them.
        if is_final and before.running.get(name) and name not in running:
            host.progress.detail(f"starting {name}, which has the restart condition none")
            template["ForceUpdate"] = template.get("ForceUpdate", 0) + 1
            query = {"version": str(service["Version"]["Index"]), "registryAuthFrom": "spec"}
            host.docker.call("POST", f"/services/{service['ID']}/update", spec, query)

    def unplaced() -> str:
        with_volumes = {task.service for task in before.tasks if task.named_volumes}
        wanted = with_volumes & before.running.keys()
        services = host.docker.call("GET", "/services")
        names = {service["ID"]: service["Spec"]["Name"] for service in services}
        active = [task for task in local_tasks() if task["DesiredState"] in {"ready", "running"}]
        missing = wanted - {names.get(task["ServiceID"]) for task in active}
        return f"{', '.join(sorted(missing))} to return to this host" if missing else ""

    with contextlib.suppress(DeadlineError):  # the final verification reports this
        host.wait(unplaced, timeout=min(PLACEMENT_SECONDS, host.timeout))


def _check_certificate(host: Host) -> None:
    root, certificate = read_texts(host.journal.aside / CERTIFICATES, (ROOT_FILE, CERT_FILE))
    try:
        verify_chain(certificate.encode(), root.encode(), datetime.now(UTC))
    except CertificateError as error:
        raise PreconditionError(
            f"there is no way back, because Docker's certificate is no longer valid: {error}"
        ) from error


def _swarm_losses(host: Host, record: Record, plan: Plan, *, force: bool) -> list[str]:
    """List the changes that undoing the takeover would lose.

    Raises PreconditionError if other Overswarm managers could keep running alongside Docker's.
    """
    if not host.is_member(record) and not record.joined:
        return []
    try:
        nodes = host.daemon.nodes()
        now = inventory(host.daemon)
        specs = [service.spec for service in host.daemon.services()]
    except SwarmError as error:
        if force:
            return ["all changes since the takeover; they cannot be listed"]
        raise PreconditionError(
            f"cannot ask the manager on this host ({error}). If you are sure that no Overswarm"
            " manager of this swarm runs on another host, use --force"
        ) from error
    own_id = host.daemon.info().node_id
    others = [node for node in nodes if node.id not in {own_id, record.node_id}]
    managers = [node for node in others if NodeRole.MANAGER in {node.role, node.spec.desired_role}]
    if managers:
        raise PreconditionError(
            "the other managers would keep running alongside Docker's: first run 'swarm node demote"
            f" {' '.join(sorted(map(name_of, managers)))}'"
        )
    lines = _lost_defaults(plan, others)
    if not record.inventory:
        return [
            *lines,
            "all changes since the takeover, which was interrupted; they cannot be listed",
        ]
    if own_id != record.node_id:  # The swarm was restored. Docker continues as the earlier node.
        now["node"].pop(own_id, None)
        now["node"][record.node_id] = record.inventory["node"][record.node_id]
    lines += lost_changes(record.inventory, now)
    for name in plan.bridged:
        lines.append(
            f"network {name} loses {LAYER2_OPTION}: broadcast and added addresses stop crossing"
            " hosts, and it is routed on any node that keeps our agent"
        )
    for spec in specs:
        if key := effective_key(spec):
            name = spec.annotations.name
            lines.append(f"service {name} is open to all clients, because Docker ignores {key}")
    if now["root"] != record.inventory["root"] and not force:
        raise PreconditionError(
            "the root CA has been replaced since the takeover, so no node would trust Docker's"
            " manager: use --force, and let all nodes join again"
        )
    return lines + [
        f"node {name_of(node)} runs our agent, and stays a worker: run 'swarm migrate undo' there"
        for node in others
        if runs_our_agent(node) and node.id in record.inventory["node"]
    ]


def _lost_defaults(plan: Plan, others: list[Node]) -> list[str]:
    """List the default network options that our other agents lose under Docker's managers."""
    names = ", ".join(sorted(name_of(node) for node in others if runs_our_agent(node)))
    lines = []
    for key in sorted(plan.networks.defaults) if names else ():
        line = f"networks on {names} lose the option {key} from default-network-opts"
        if key == ENCRYPTED_OPTION:
            line += ", and send UNENCRYPTED traffic; to avoid that, first undo the migration there"
        lines.append(line)
    return lines


def _prepare_swarm(host: Host, record: Record, *, force: bool) -> None:
    """Check that Docker's saved files are readable, and revert the nodes to their network keys."""
    if not host.is_member(record):
        return
    host.progress.step("Reading Docker's files")
    unlock_key = host.unlock_key() if record.autolock else ""
    _, state = convert(host.journal.aside, unlock_key, output="state")
    try:
        rewind_keys(host, state)
    except SwarmError as error:
        if not force:
            raise
        host.progress.warn(
            f"the network keys were not changed back ({error}): if the takeover was more than a day"
            " ago, restart Docker on every node afterwards, one at a time"
        )


def _node_losses(host: Host, record: Record, *, force: bool) -> list[str]:
    if not host.is_member(record):
        return []
    info = host.daemon.info()
    if info.manager:
        raise PreconditionError(
            f"this node is a manager now: first run 'swarm node demote {info.hostname}'. If it is"
            " the only one, first promote the host that took the swarm over"
        )
    record.managers = [peer.addr for peer in info.managers] or record.managers
    if info.node_id != record.node_id:
        loss = (
            f"this host has joined again as {info.node_id}, which is not drained. Docker returns as"
            f" the node {record.node_id}, and must join again if that was removed"
        )
        return [loss]
    risks = []
    with contextlib.suppress(SwarmError):  # the drain reports this error later
        risks = list(
            inspect(record.managers, worker_credentials(host.journal.aside), ()).drain_risks
        )
    if risks and not force:
        raise PreconditionError(
            f"going back drains this node, and {'; '.join(risks)}. Change these services, or add"
            " --force"
        )
    return risks


def _drain(host: Host, record: Record, *, force: bool) -> None:
    host.progress.step("Draining this node")
    try:
        drain(host, record.managers, worker_credentials(host.journal.aside), force=force)
    except UnimplementedError:
        host.progress.detail("skipped, as the managers are Docker's: they replace the tasks later")
    except SwarmError as error:
        if not force:
            raise
        host.progress.warn(f"this node was not drained: {error}")


def _give_back(host: Host, record: Record, plan: Plan) -> None:
    host.set_notice(UNDOING)
    if plan.config is not None:  # Docker does not start with both live-restore and a swarm
        adoption.restore_config(host, plan.config)
    if not record.finished:
        stopped.restore_policies(host.docker, plan.restart_policies)
    # Docker may still be in swarm mode, if the migration was interrupted.
    host.leave_swarm_mode(record)
    if host.is_member(record):
        host.progress.step("Leaving the swarm")
        host.daemon.local.Leave(local_pb2.LeaveRequest(force=True), timeout=LEAVE_CALL_TIMEOUT)
    host.progress.step(f"Moving Docker's files back to {host.journal.swarm_dir}")
    host.journal.move_back()
    if plan.redirects_socket:
        plain_docker.redirect(host.docker, on=False)


def _docker_starting(host: Host) -> str:
    pending = host.docker.swarm()["LocalNodeState"] == "pending"
    return "Docker to join the swarm" if pending else ""


def _restore_managers(host: Host, record: Record) -> None:
    """Restore this node's availability, and promote the former managers again."""

    def promote(node_id: str) -> str:
        node = next((member for member in host.docker.nodes() if member["ID"] == node_id), None)
        if node is None:
            return ""
        name = hostname(node)
        state = node["Status"]["State"]
        if state not in {"ready", "down"}:
            return f"{name} to reconnect"
        labels = node["Description"].get("Engine", {}).get("Labels") or {}
        if state == "down" or AGENT_VERSION_LABEL in labels:
            host.progress.warn(
                f"{name} stays a worker; once Docker runs in swarm mode there, run"
                f" 'docker node promote {name}'"
            )
            return ""
        host.docker.update_node(node_id, Role="manager")
        reachable = node.get("ManagerStatus", {}).get("Reachability") == "reachable"
        return "" if reachable else f"{name} to join the Raft group"

    def make_available() -> str:
        host.docker.update_node(record.node_id, Availability=record.availability)
        return ""

    host.wait(make_available)
    if record.demoted:
        host.progress.step("Promoting the former managers")
    for node_id in record.demoted:
        host.wait(partial(promote, node_id))


def _resume(host: Host, record: Record) -> None:
    host.progress.step("Making this node available again")
    try:
        resume(host, record.managers, worker_credentials(host.journal.swarm_dir))
    except UnimplementedError:
        host.progress.detail("the managers are Docker's, which have not drained it")
