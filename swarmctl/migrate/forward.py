"""``swarm migrate``: the order of the steps on one host, and what comes next on the others."""

from __future__ import annotations

from swarm.contract import AGENT_VERSION_LABEL
from swarm.errors import PreconditionError, SwarmError
from swarm.model import Node, NodeRole
from swarmctl.migrate import attached, takeover, worker
from swarmctl.migrate.check import require_active
from swarmctl.migrate.host import Host
from swarmctl.migrate.journal import Record


def migrate(host: Host, *, drain: bool, force: bool) -> Record:
    """Migrate this host, or continue with that.

    Args:
        host: this host.
        drain: on a manager, restart its tasks instead of refusing.
        force: on a worker, do not wait for replacements of its tasks.
    """
    record = host.journal.load()
    if record is not None and record.undoing:
        raise PreconditionError("this host is going back to Docker: run 'swarm migrate undo' first")
    if record is None or not host.journal.aside.exists():
        record = _prepare(host, record, drain=drain, force=force)
    if not host.is_member(record):
        if record.joined:
            raise PreconditionError(
                "this host has left the swarm since its migration, and Docker's files are out of"
                " date: use 'swarm join' or 'swarm migrate undo'"
            )
        _change_sides(host, record)
    if not record.finished:
        record.joined = True
        host.journal.save(record)
        (takeover if record.manager else worker).finish(host, record)
        attached.reconnect(host, record)
        record.finished = True
        host.journal.save(record)
    return record


def next_steps(nodes: list[Node], record: Record) -> list[tuple[str, str, str]]:
    """Return what is left to do after a takeover: where, which command, and why."""
    here = next((name_of(node) for node in nodes if node.id == record.node_id), "a manager")
    steps = []
    for node in sorted(nodes, key=lambda node: (node.id not in record.demoted, name_of(node))):
        name = name_of(node)
        if not runs_our_agent(node):
            steps.append((name, "swarm migrate", "moves it to our agent, and restarts its tasks"))
        if node.id in record.demoted and node.spec.desired_role is NodeRole.WORKER:
            steps.append((here, f"swarm node promote {name}", "makes it a manager again"))
    return steps


def name_of(node: Node) -> str:
    return (node.description.hostname if node.description else "") or node.id


def runs_our_agent(node: Node) -> bool:
    engine = node.description.engine if node.description else None
    return engine is not None and AGENT_VERSION_LABEL in engine.labels


def _prepare(host: Host, earlier: Record | None, *, drain: bool, force: bool) -> Record:
    if earlier is not None and earlier.joined:
        raise PreconditionError("this host has already been migrated")
    swarm = host.docker.swarm()
    require_active(swarm)
    record = host.new_record(swarm)
    if host.is_member(record):
        raise PreconditionError(
            "the Swarm daemon and Docker are both running as this node: stop one of them"
        )
    if earlier is not None and earlier.node_id == record.node_id:
        # Docker no longer knows what an interrupted attempt has changed.
        record.availability, record.demoted = earlier.availability, earlier.demoted
        record.attached = earlier.attached
    if record.manager:
        takeover.prepare(host, record, drain=drain)
    else:
        worker.prepare(host, record, swarm, force=force)
    return record


def _change_sides(host: Host, record: Record) -> None:
    host.progress.step(f"Taking Docker out of swarm mode; its files move to {host.journal.aside}")
    try:
        host.leave_swarm_mode(record)
        if record.manager:
            takeover.restore(host, record)
        else:
            worker.join(host, record)
    except SwarmError as error:
        raise SwarmError(
            f"{error}. The containers on other hosts keep running: run 'swarm migrate' again to"
            " continue, or 'swarm migrate undo' to go back"
        ) from error
