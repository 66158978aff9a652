"""``swarm migrate undo``: returns this host to Docker, along with the swarm if this host took it over.

Docker reads its files only when it starts, and restarting it stops containers that have nothing to do with the swarm.
That step is therefore left to the user, and the command is run once before and once after it.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial

from swarm.api.overswarm.v1 import local_pb2
from swarm.contract import AGENT_VERSION_LABEL, CERTIFICATES
from swarm.errors import PreconditionError, SwarmError, UnimplementedError
from swarm.files import read_texts
from swarm.identity.certs import CertificateError, verify_chain
from swarm.identity.keystore import CERT_FILE, ROOT_FILE
from swarm.model import NodeRole
from swarmctl.migrate import attached
from swarmctl.migrate.changes import inventory, lost_changes
from swarmctl.migrate.check import require_active
from swarmctl.migrate.converter import convert
from swarmctl.migrate.docker import hostname
from swarmctl.migrate.drain import drain, resume, worker_credentials
from swarmctl.migrate.forward import name_of, runs_our_agent
from swarmctl.migrate.host import ENTER_TIMEOUT, Host
from swarmctl.migrate.journal import Record
from swarmctl.migrate.network_keys import rewind_keys


def undo(host: Host, confirm: Callable[[list[str]], None], *, force: bool) -> bool:
    """Take the next steps back; return False if Docker must be restarted before the last ones.

    Args:
        host: this host.
        confirm: gets what will be lost, and raises unless the user agrees.
        force: go on although our managers cannot be asked, or tasks have no replacement.
    """
    record = host.journal.load()
    if record is None:
        raise PreconditionError("this host has not been migrated, so there is nothing to undo")
    if host.journal.aside.exists():
        if not record.undoing:
            _check_certificate(host)
            confirm(
                _swarm_losses(host, record, force=force)
                if record.manager
                else _node_losses(host, record)
            )
            if record.manager:
                _prepare_swarm(host, record, force=force)
            elif host.is_member(record):
                _drain(host, record, force=force)
            record.undoing = True
            host.journal.save(record)
        _give_back(host, record)
        return False
    if record.joined and not record.undoing:
        raise PreconditionError(f"there is no way back, because {host.journal.aside} is gone")
    swarm = host.docker.swarm()
    if swarm["LocalNodeState"] == "inactive":
        return False
    if swarm["LocalNodeState"] == "locked":
        host.progress.step("Unlocking Docker")
        host.docker.call("POST", "/swarm/unlock", {"UnlockKey": host.unlock_key()})
    host.wait(partial(_docker_starting, host))
    require_active(host.docker.swarm())
    (_restore_managers if record.manager else _resume)(host, record)
    attached.reconnect(host, record)
    host.journal.remove()
    return True


def _check_certificate(host: Host) -> None:
    root, certificate = read_texts(host.journal.aside / CERTIFICATES, (ROOT_FILE, CERT_FILE))
    try:
        verify_chain(certificate.encode(), root.encode(), datetime.now(UTC))
    except CertificateError as error:
        raise PreconditionError(
            f"there is no way back, because Docker's certificate is no longer valid: {error}"
        ) from error


def _swarm_losses(host: Host, record: Record, *, force: bool) -> list[str]:
    """Return what the swarm loses; raise if managers of ours might go on beside Docker's."""
    if not host.is_member(record) and not record.joined:
        return []
    try:
        nodes, now = host.daemon.nodes(), inventory(host.daemon)
    except SwarmError as error:
        if force:
            return ["all changes since the takeover; they cannot be listed"]
        raise PreconditionError(
            f"cannot ask the manager on this host ({error}). If you are sure that no Overswarm"
            " manager of this swarm runs on another host, use --force"
        ) from error
    others = [node for node in nodes if node.id != record.node_id]
    managers = [node for node in others if NodeRole.MANAGER in {node.role, node.spec.desired_role}]
    if managers:
        raise PreconditionError(
            "the other managers would keep running alongside Docker's: first run 'swarm node demote"
            f" {' '.join(sorted(map(name_of, managers)))}'"
        )
    if not record.inventory:
        return ["all changes since the takeover, which was interrupted; they cannot be listed"]
    lines = lost_changes(record.inventory, now)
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


def _prepare_swarm(host: Host, record: Record, *, force: bool) -> None:
    """Make sure that Docker can open its files, and give the nodes the network keys that are in them."""
    if not host.is_member(record):
        return
    host.progress.step("Reading Docker's files")
    _, state = convert(host.journal.aside, host.unlock_key() if record.autolock else "", state=True)
    try:
        rewind_keys(host, state)
    except SwarmError as error:
        if not force:
            raise
        host.progress.warn(
            f"the network keys were not changed back ({error}): if the takeover was more than a day"
            " ago, restart Docker on every node afterwards, one at a time"
        )


def _node_losses(host: Host, record: Record) -> list[str]:
    if not host.is_member(record):
        return []
    if (info := host.daemon.info()).manager:
        raise PreconditionError(
            f"this node is a manager now: first run 'swarm node demote {info.hostname}'"
        )
    return ["the tasks on this node are replaced, and its other containers lose their networks"]


def _drain(host: Host, record: Record, *, force: bool) -> None:
    host.progress.step("Draining this node")
    record.managers = [peer.addr for peer in host.daemon.info().managers] or record.managers
    try:
        drain(host, record.managers, worker_credentials(host.journal.aside), force=force)
    except UnimplementedError:
        host.progress.detail("the managers are Docker's, which a worker cannot ask for that")
    except SwarmError as error:
        if not force:
            raise
        host.progress.warn(f"this node was not drained: {error}")


def _give_back(host: Host, record: Record) -> None:
    # Docker may still be in swarm mode, if the migration was interrupted.
    host.leave_swarm_mode(record)
    if host.is_member(record):
        host.progress.step("Leaving the swarm")
        host.daemon.local.Leave(local_pb2.LeaveRequest(force=True), timeout=ENTER_TIMEOUT)
    host.progress.step(f"Moving Docker's files back to {host.journal.swarm_dir}")
    host.journal.move_back()


def _docker_starting(host: Host) -> str:
    pending = host.docker.swarm()["LocalNodeState"] == "pending"
    return "Docker to join the swarm" if pending else ""


def _restore_managers(host: Host, record: Record) -> None:
    """Give this node its availability back, and the other managers their role."""

    def promote(node_id: str) -> str:
        node = next((each for each in host.docker.nodes() if each["ID"] == node_id), None)
        if node is None:
            return ""
        name, state = hostname(node), node["Status"]["State"]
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
