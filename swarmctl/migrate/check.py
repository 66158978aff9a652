"""``swarm migrate check``: what a takeover would find. Nothing here changes anything."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from swarm.errors import PermissionDeniedError, PreconditionError
from swarmctl.migrate.converter import Report, convert
from swarmctl.migrate.docker import Docker, hostname
from swarmctl.migrate.journal import SWARM_DIR

LOCAL_TASKS: Final = "local-tasks"
UNSUPPORTED: Final = "unsupported"


class CheckFailedError(PreconditionError):
    """The check has found errors, which are in ``report``."""

    def __init__(self, report: Report) -> None:
        super().__init__("the check failed: resolve the errors above, and try again")
        self.report = report


def check_files(directory: Path, ask_key: Callable[[], str], *, drain: bool = False) -> Report:
    """Check a manager's directory. ``ask_key`` is called if it is locked; ``drain`` allows tasks on its host."""
    try:
        report, _ = convert(directory, "")
    except PermissionDeniedError:
        report, _ = convert(directory, ask_key())
    for finding in report["Findings"]:
        if drain and finding["Code"] == LOCAL_TASKS:
            finding |= {"Severity": "warning", "Advice": "nothing: --drain restarts them"}
    return _concluded(report)


def check_swarm(docker: Docker, ask_key: Callable[[], str], *, drain: bool = False) -> Report:
    """Check the swarm that the engine of this host manages. The arguments are those of :func:`check_files`."""
    swarm = docker.swarm()
    require_active(swarm)
    if not swarm["ControlAvailable"]:
        managers = ", ".join(peer["Addr"] for peer in swarm.get("RemoteManagers") or ())
        raise PreconditionError(f"this host is a worker: run the check on a manager ({managers})")
    nodes = docker.nodes()  # fails without a leader, whose files may be out of date
    report = check_files(docker.root() / SWARM_DIR, ask_key, drain=drain)
    report["Findings"] += _unreachable_managers(nodes)
    return _concluded(report)


def require_active(swarm: dict[str, Any]) -> None:
    """Raise PreconditionError unless Docker takes part in a swarm, according to :meth:`Docker.swarm`."""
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
            yield {
                "Severity": "error",
                "Code": "manager-unreachable",
                "Kind": "node",
                "ID": node["ID"],
                "Name": hostname(node),
                "Problem": "this manager is unreachable, and would not learn that it has been replaced",
                "Advice": "start and unlock it; or, if it is gone for good:"
                f" docker node demote {node['ID']} && docker node rm {node['ID']}",
            }


def _concluded(report: Report) -> Report:
    report["Findings"].sort(key=lambda finding: finding["Severity"])
    report["Ready"] = all(finding["Severity"] != "error" for finding in report["Findings"])
    return report
