"""Records what a restarted agent has yet to take over from its predecessor."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from agent.dataplane.kernel.runner import CheckResult
from agent.dataplane.model import ReconcileFailure


@dataclass(slots=True)
class Inherited:
    """The routers and containers that have not been compared with their wanted state yet.

    Attributes:
        routers: the IDs of their networks.
        endpoints: the IDs of the endpoints whose interfaces in the container are unchecked.
        gone, failures: the findings that have not been reported yet.
    """

    routers: set[str] = field(default_factory=set)
    endpoints: set[str] = field(default_factory=set)
    gone: list[str] = field(default_factory=list)
    failures: list[ReconcileFailure] = field(default_factory=list)

    def among(self, endpoint_ids: Iterable[str]) -> list[str]:
        """Return those of some endpoints that are unchecked."""
        return [endpoint_id for endpoint_id in endpoint_ids if endpoint_id in self.endpoints]

    def record(self, network_id: str, result: CheckResult) -> None:
        """Keep the findings of a first check. Differences are no drift: upgrades cause them."""
        self.gone += result.gone
        self.failures += [ReconcileFailure("network", network_id, text) for text in result.failures]
