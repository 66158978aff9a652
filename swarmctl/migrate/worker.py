"""Moves a worker from Docker's swarm mode to our agent.

The agent continues with the worker's own certificate. For the managers it is therefore the same
node, with the same id, labels and addresses, and no join token is needed.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from dataclasses import replace

from swarm.api.overswarm.v1 import local_pb2
from swarm.errors import PreconditionError, UnimplementedError
from swarm.net.sockets import split_target
from swarm.util.files import read_json
from swarmctl.migrate.check import MOUNT_ADVICE, immovable
from swarmctl.migrate.drain import drain, hold, inspect, resume, worker_credentials
from swarmctl.migrate.host import Host
from swarmctl.migrate.inventory import Inventory
from swarmctl.migrate.journal import Journal, Plan, Record


def check(journal: Journal, managers: list[str], plan: Plan, *, force: bool) -> list[str]:
    """Check that this worker can be migrated, and complete the plan with data from a manager.

    Returns the drain risks that ``force`` overrides. Raises PreconditionError if the check fails.
    """
    if problem := immovable(journal.swarm_dir):
        raise PreconditionError(f"{problem}: {MOUNT_ADVICE}")
    service_ids = {task.service_id for task in plan.before.tasks}
    try:
        answer = inspect(managers, worker_credentials(journal.swarm_dir), service_ids)
    except UnimplementedError:
        raise PreconditionError(
            "this host is a worker, and the swarm's managers are still Docker's: run 'swarm"
            f" migrate' on one of them first ({', '.join(managers)})"
        ) from None
    plan.drains = not plan.adopts
    holds_socket = any(container.has_socket for container in plan.kept)
    plan.awaits_promotion = holds_socket and answer.awaits_promotion
    plan.before = replace(plan.before, running=dict(answer.running))
    risks = list(answer.drain_risks) if plan.drains else []
    if risks and not force:
        why = "of --drain"
        if plan.obstacles:
            why = f"its tasks cannot be adopted ({'; '.join(plan.obstacles)})"
        raise PreconditionError(
            f"this node would be drained because {why}, and {'; '.join(risks)}. Avoid the drain,"
            " change these services, or add --force"
        )
    return risks


def prepare(host: Host, record: Record, plan: Plan, *, force: bool) -> None:
    """Drain this node before Docker leaves the swarm, if the plan requires it."""
    if plan.drains:
        host.progress.step("Draining this node")
        drain(host, record.managers, worker_credentials(host.journal.swarm_dir), force=force)


def hold_tasks(host: Host, record: Record) -> None:
    """Keep the managers from rescheduling this node's tasks while it misses heartbeats."""
    journal = host.journal
    directory = journal.aside if journal.aside.exists() else journal.swarm_dir
    hold(host, record.managers, worker_credentials(directory))


def join(host: Host, record: Record) -> None:
    """Join our daemon to the swarm under the Docker node's identity."""
    host.progress.step("Joining the swarm as the same node")
    credentials = worker_credentials(host.journal.aside)
    request = local_pb2.JoinRequest(
        remote_addrs=record.managers,
        listen_addr=record.listen_addr,
        advertise_addr="" if detects_address(host.journal, record) else record.advertise_addr,
        data_path_addr=record.data_path_addr,
        root_ca=credentials.root_pem,
        certificate=credentials.cert_pem or b"",
        key=credentials.key_pem or b"",
    )
    host.daemon.local.Join(request, timeout=host.enter_timeout)


def detects_address(journal: Journal, record: Record) -> bool:
    """Return whether Docker chose this node's address at each start, and our agent finds the same.

    It must then stay free to follow the host's address.
    """
    saved = read_json(journal.aside / "docker-state.json") or {}
    if saved.get("AdvertiseAddr") or saved.get("LocalAddr"):
        return False
    sources = set()
    for address, port in map(split_target, record.managers):
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            try:
                probe.connect((address, port))  # sends nothing
            except OSError:
                return False
            sources.add(probe.getsockname()[0])
    return sources == {record.advertise_addr}


def awaits_promotion(host: Host, record: Record) -> bool:
    """Return whether this former manager has yet to be promoted again.

    If a promotion is in progress, wait for it.
    """
    info = host.daemon.info()
    if not info.manager:
        managers = [peer.addr for peer in info.managers] or record.managers
        answer = inspect(managers, worker_credentials(host.journal.aside), ())
        if not answer.is_promoted:
            return answer.awaits_promotion

    def pending() -> str:
        return "" if host.daemon.info().manager and host.daemon.nodes() else "the manager to start"

    host.wait(pending)
    return False


def make_available(host: Host, record: Record) -> None:
    """Let a node that was drained take tasks again."""
    resume(host, record.managers, worker_credentials(host.journal.aside))


def tasks(
    journal: Journal, record: Record, before: Inventory
) -> tuple[Mapping[str, int], Mapping[str, str]]:
    """Fetch the running task counts of an inventory's services.

    The second result, the tasks on other nodes, is always empty because a worker cannot list them.
    """
    directory = journal.aside if journal.aside.exists() else journal.swarm_dir
    credentials = worker_credentials(directory)
    service_ids = {task.service_id for task in before.tasks}
    answer = inspect(record.managers, credentials, service_ids)
    # The managers omit a service once its last task on this node has been deleted.
    return {**before.running, **answer.running}, {}
