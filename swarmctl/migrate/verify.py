"""Verifies that containers, services and ports work as before a migration or an undo."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from swarm.errors import DeadlineError, PreconditionError
from swarmctl.migrate import inventory, plain_docker, probes
from swarmctl.migrate.host import Host
from swarmctl.migrate.inventory import Difference, Inventory, Promise


class DiffersError(PreconditionError):
    """Raised when a migration or an undo has completed, but left unexpected ``differences``."""

    def __init__(self, differences: list[Difference]) -> None:
        super().__init__(
            "not everything is as it was. Repair it and run this command again, or add --accept"
            " to finish with these differences"
        )
        self.differences = differences


def verify(
    host: Host,
    before: Inventory,
    promise: Promise,
    tasks: Callable[[], tuple[Mapping[str, int], Mapping[str, str]]],
) -> None:
    """Wait until the host matches the inventory ``before``, or raise DiffersError.

    ``tasks`` returns the current values of the inventory's ``running`` and ``elsewhere``.
    """
    host.progress.step("Comparing containers, services and ports with the inventory")
    differences: list[Difference] = []

    def pending() -> str:
        running, elsewhere = tasks()
        containers = inventory.read_containers(host.docker)
        now = Inventory(
            containers=containers,
            open_ports=probes.open_ports(before.open_ports),
            open_paths=probes.open_paths(host.docker, containers, before.open_paths),
            running=running,
            elsewhere=elsewhere,
            plain_docker=plain_docker.sees(host.docker),
            is_redirected=plain_docker.is_redirected(host.docker),
        )
        differences[:] = inventory.differences(before, now, promise)
        for difference in differences:
            if not difference.is_final:
                return f"this to change: {difference.problem}"
        return ""

    try:
        host.wait(pending)
    except DeadlineError:
        if not differences:
            raise
    if differences:
        raise DiffersError(differences)
    host.progress.detail(_summary(before))


def _summary(compared: Inventory) -> str:
    """Say what was compared, so that a comparison of nothing is not mistaken for a success."""
    counts = {
        "containers": len(compared.containers),
        "services": len(compared.running),
        "addresses of published ports": len(compared.open_ports),
        "overlay paths": len(compared.open_paths),
    }
    return "; ".join(f"{name}: {count or 'none compared'}" for name, count in counts.items())
