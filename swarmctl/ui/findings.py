"""The findings of ``swarm policy check``, as the page receives them."""

from __future__ import annotations

from typing import Final

from swarm.api import codec
from swarm.scheduler import ClusterState
from swarmctl.policy.findings import SERVICE, Specs
from swarmctl.ui.state import Json

MAX_FINDINGS: Final = 500


class Findings:
    """Checks the cluster again only when the spec of a service or network has changed."""

    def __init__(self) -> None:
        self._checked: object = None
        self._found: list[Json] = []

    def of(self, cluster: ClusterState) -> list[Json]:
        """Return the findings, problems first; those about a service have its id."""
        services = {key: each.spec for key, each in cluster.services.items()}
        networks = {key: each.spec for key, each in cluster.networks.items()}
        if (services, networks) != self._checked:
            ids = {spec.annotations.name: key for key, spec in services.items()}
            specs = Specs(
                map(codec.encode, services.values()),
                {key: codec.encode(spec) for key, spec in networks.items()},
            )
            findings = sorted(specs.findings(), key=lambda each: not each.is_problem)
            self._checked = services, networks
            self._found = [
                {"name": each.name, "text": each.text, "fix": each.fix, "problem": each.is_problem}
                | ({"service": ids[each.name]} if each.kind == SERVICE else {})
                for each in findings[:MAX_FINDINGS]
            ]
        return self._found
