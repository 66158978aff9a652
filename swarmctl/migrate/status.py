"""The report of ``swarm migrate status``, which automation can request on any host at any time."""

from __future__ import annotations

from swarm.docker.network_choice import NetworkChoice
from swarm.errors import PreconditionError
from swarmctl.migrate.check import check_host, check_swarm, require_active
from swarmctl.migrate.converter import Report
from swarmctl.migrate.forward import UNDOING
from swarmctl.migrate.journal import Journal
from swarmctl.migrate.plan import make_plan
from swarmctl.migrate.rehearsal import Rehearsal


def host_status(
    rehearsal: Rehearsal, *, drain: bool, networks: NetworkChoice, losses: tuple[str, ...]
) -> Report:
    """Report this host's migration progress.

    Before the migration, this also checks the host and, on the leader, the whole swarm.
    """
    docker = rehearsal.docker
    journal = Journal(docker.root())
    swarm = docker.swarm()
    record = journal.load()
    if record is not None and record.is_obsolete(swarm):
        record = None
    if record is not None and record.undoing:
        raise PreconditionError(UNDOING)
    if record is not None and (record.joined or journal.aside.exists()):
        return {
            "NodeID": record.node_id,
            "TakesOver": record.manager,
            "Started": True,
            "Finished": record.finished and not journal.load_plan().awaits_promotion,
            "Ready": True,
            "Findings": [],
            "Plan": [],
            "NetworkDefaults": dict(journal.load_plan().networks.defaults),
        }
    require_active(swarm)
    node_id = swarm["NodeID"]
    plan = make_plan(docker, drain=drain, networks=networks, losses=losses)
    started = record is not None and record.node_id == node_id
    takes_over = swarm["ControlAvailable"] and (
        started or docker.call("GET", f"/nodes/{node_id}")["ManagerStatus"].get("Leader", False)
    )
    if takes_over:
        report = check_swarm(rehearsal, docker.unlock_key, plan, force=False)
    else:
        report = check_host(rehearsal, plan)
    progress = {"NodeID": node_id, "TakesOver": takes_over, "Started": started, "Finished": False}
    return report | progress | {"NetworkDefaults": dict(plan.networks.defaults)}
