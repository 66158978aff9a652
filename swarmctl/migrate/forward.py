"""Runs the steps of ``swarm migrate`` on one host, and lists those left for the other hosts."""

from __future__ import annotations

import contextlib
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Final

from swarm.contract import AGENT_VERSION_LABEL
from swarm.docker.network_choice import NetworkChoice
from swarm.errors import DeadlineError, PreconditionError, SwarmError
from swarm.model import Node, NodeRole
from swarmctl.migrate import (
    additions,
    adoption,
    attached,
    bridging,
    leak_guard,
    network_defaults,
    plain_docker,
    socket_holders,
    stopped,
    takeover,
    worker,
)
from swarmctl.migrate.check import CheckFailedError, check_worker, require_active
from swarmctl.migrate.docker import manager_addresses
from swarmctl.migrate.host import Host, new_record
from swarmctl.migrate.inventory import Promise
from swarmctl.migrate.journal import Plan, Record
from swarmctl.migrate.plan import announce, make_plan, with_answers
from swarmctl.migrate.rehearsal import Rehearsal
from swarmctl.migrate.verify import verify

UNFINISHED: Final = (
    "the migration of this host from Docker is not finished: run 'swarm migrate' to continue,"
    " or 'swarm migrate undo' to go back"
)
UNDOING: Final = "this host is going back to Docker: run 'swarm migrate undo' to continue"


def migrate(
    host: Host,
    *,
    drain: bool,
    force: bool,
    networks: NetworkChoice,
    losses: tuple[str, ...] = (),
    accept: bool = False,
) -> Record:
    """Migrate this host, or resume an interrupted migration.

    Args:
        host: this host.
        drain: replace its tasks instead of adopting them.
        force: drain even if data or services may be lost, and do not wait for replacements.
        networks: the networks that the user wants bridged or routed.
        losses: the protections that the migration may end.
        accept: finish without comparing the inventory.

    Raises:
        DiffersError: the host is migrated, but not everything runs as before.
    """
    record = host.journal.load()
    if record and record.is_obsolete(host.docker.swarm()) and not host.daemon.info().node_id:
        if kept := host.journal.retire():
            host.progress.warn(
                f"{kept} has the keys of an earlier swarm: delete it if that is gone"
            )
        record = None
    if record is not None and record.undoing:
        raise PreconditionError(UNDOING)
    if record is None or not host.journal.aside.exists():
        record = _prepare(host, record, drain=drain, force=force, networks=networks, losses=losses)
    plan = host.journal.load_plan()
    if not record.manager:
        bridging.require_no_choice(networks)
    bridging.require_unchanged(networks, plan)
    if drain and not plan.drains:
        host.progress.warn("--drain has no effect: this host's migration began without it")
    if not host.is_member(record):
        if record.joined:
            raise PreconditionError(
                "this host has left the swarm since its migration, and Docker's files are out of"
                " date: use 'swarm join' or 'swarm migrate undo'"
            )
        _switch_to_daemon(host, record, plan)
    if not record.finished:
        _finish(host, record, plan)
        try:
            if not accept:
                _verify(host, record, plan)
        finally:
            leak_guard.remove()
        record.finished = True
        host.journal.save(record)
    if plan.awaits_promotion and not worker.awaits_promotion(host, record):
        _renew_socket_holders(host, plan, accept=accept)
    return record


def next_steps(nodes: list[Node], record: Record) -> list[tuple[str, str, str]]:
    """Return the steps that remain after a takeover, as (host, command, purpose)."""
    here = next((name_of(node) for node in nodes if node.id == record.node_id), "a manager")
    steps = []
    for node in sorted(nodes, key=lambda node: (node.id not in record.demoted, name_of(node))):
        name = name_of(node)
        if not runs_our_agent(node):
            steps.append((name, "swarm migrate", "moves it to our agent, with its tasks"))
        if node.id in record.demoted and node.spec.desired_role is NodeRole.WORKER:
            steps.append((here, f"swarm node promote {name}", "makes it a manager again"))
            steps.append((name, "swarm migrate", "restarts any containers with Docker's socket"))
    return steps


def name_of(node: Node) -> str:
    return node.hostname or node.id


def runs_our_agent(node: Node) -> bool:
    engine = node.description.engine if node.description else None
    return engine is not None and AGENT_VERSION_LABEL in engine.labels


def _prepare(
    host: Host,
    earlier: Record | None,
    *,
    drain: bool,
    force: bool,
    networks: NetworkChoice,
    losses: tuple[str, ...],
) -> Record:
    if earlier is not None and earlier.joined:
        raise PreconditionError("this host has already been migrated")
    swarm = host.docker.swarm()
    require_active(swarm)
    record = new_record(host.journal, swarm)
    if host.is_member(record):
        raise PreconditionError(
            "Overswarm and Docker are both running as this node: stop one of them"
        )
    plan = make_plan(host.docker, drain=drain, networks=networks, losses=losses)
    rehearsal = Rehearsal(host.docker, host.daemon.info().state_dir)
    if record.manager:
        report = takeover.check(host, record, plan, rehearsal, force=force)
    else:
        record.managers = manager_addresses(swarm)
        for risk in worker.check(host.journal, record.managers, plan, force=force):
            host.progress.warn(risk)
        report = check_worker(rehearsal, plan)
        if not report["Ready"]:
            raise CheckFailedError(report)
        host.warn_of(report["Findings"])
    plan.before = with_answers(host.docker, plan, swarm["NodeAddr"], host.progress.warn)
    if earlier is not None and earlier.node_id == record.node_id:
        # Keep the original values: an interrupted attempt may have changed them in Docker.
        record.availability = earlier.availability
        record.demoted = earlier.demoted
        record.attached = earlier.attached
        attempt = host.journal.load_plan()
        plan.redirects_socket |= attempt.redirects_socket
        if attempt.drains and not plan.adopts:
            plan.before = attempt.before
            plan.drains = True
    host.progress.step("What will happen on this host")
    carried = plan.networks.defaults if record.manager else {}
    for line in (*announce(plan), *network_defaults.announce(carried)):
        host.progress.detail(line)
    host.journal.save_plan(plan)
    host.journal.save(record)
    try:
        if record.manager:
            takeover.prepare(host, record, plan, report)
        else:
            worker.prepare(host, record, plan, force=force)
    except SwarmError:
        host.progress.warn(UNFINISHED)  # nodes may already be demoted, paused or drained
        raise
    attached.remember(host, record)
    host.journal.save(record)
    return record


def _switch_to_daemon(host: Host, record: Record, plan: Plan) -> None:
    try:
        if plan.redirects_socket:
            plain_docker.redirect(host.docker, on=True)
        host.set_notice(UNFINISHED)
        if plan.adopts and not record.manager:
            worker.hold_tasks(host, record)
        host.progress.step(
            f"Taking Docker out of swarm mode; its files move to {host.journal.aside}"
        )
        leak_guard.install(host.docker)
        start = None
        if plan.config is not None:
            start = adoption.kill_engine(host, record, plan, plan.config)
        else:
            host.leave_swarm_mode(record)
        with ThreadPoolExecutor(1) as pool:
            release = partial(adoption.release_containers, host, plan, start)
            released = pool.submit(release) if plan.adopts else None
            state = takeover.converted(host, record, plan) if record.manager else b""
            if released is not None:
                released.result()
        if record.manager:
            takeover.restore(host, record, state)
        else:
            worker.join(host, record)
    except SwarmError as error:
        raise SwarmError(
            f"{error}. The containers on other hosts keep running: run 'swarm migrate' again to"
            " continue, or 'swarm migrate undo' to go back"
        ) from error


def _finish(host: Host, record: Record, plan: Plan) -> None:
    """Run the steps that remain after our daemon has joined, the most urgent first."""
    record.joined = True
    host.journal.save(record)
    if not record.manager:  # Even with adopted tasks: an earlier attempt may have begun a drain.
        worker.make_available(host, record)
    attached.reconnect(host, record)
    host.set_notice("")
    if plan.additions:
        _restore_routes(host, plan)
    if plan.config is not None:
        adoption.free_leaked_ports(host, plan, plan.config)
        stopped.restore_policies(host.docker, plan.restart_policies)
        adoption.restore_config(host, plan.config)
    if not plan.awaits_promotion:
        socket_holders.restart(host, plan.before)
    if record.manager:
        takeover.finish(host, record)


def _verify(host: Host, record: Record, plan: Plan) -> None:
    promise = Promise.ADOPT if plan.adopts else Promise.DRAIN
    if plan.awaits_promotion:
        promise = Promise.AWAIT_PROMOTION
    ask_manager = partial(takeover.tasks, host, record)
    ask_as_worker = partial(worker.tasks, host.journal, record, plan.before)
    read_tasks = ask_manager if record.manager else ask_as_worker
    verify(host, replace(plan.before, containers=plan.kept), promise, read_tasks)


def _restore_routes(host: Host, plan: Plan) -> None:
    pending = partial(additions.unconnected, host.docker, plan.additions)
    with contextlib.suppress(DeadlineError):  # what cannot be restored is reported
        host.wait(pending, timeout=min(attached.CONNECT_TIMEOUT, host.timeout))
    additions.restore(host.docker, plan.additions, host.progress.warn)


def _renew_socket_holders(host: Host, plan: Plan, *, accept: bool) -> None:
    """After the promotion, restart the standalone containers that mount Docker's socket.

    The agent replaces such tasks on its own.
    """
    socket_holders.restart(host, plan.before)
    if not accept:
        holders = tuple(container for container in plan.kept if container.has_socket)
        before = replace(plan.before, containers=holders, running={})
        verify(host, before, Promise.ADOPT, lambda: ({}, {}))
    plan.awaits_promotion = False
    host.journal.save_plan(plan)
