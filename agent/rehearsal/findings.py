"""The results of a rehearsal, in the form in which ``swarm migrate check`` reports them."""

from __future__ import annotations

from typing import NamedTuple

from swarm.errors import HostError, SwarmError
from swarm.reports.migration import Code


class Subject(NamedTuple):
    """A node, network, service or container that a finding is about."""

    kind: str
    id: str
    name: str


class Findings(list[dict[str, str]]):
    """Errors and warnings without duplicates, such as those of a service's replicas."""

    @property
    def has_errors(self) -> bool:
        return any(finding["Severity"] == "error" for finding in self)

    def add(
        self, subject: Subject, code: Code, problem: str, advice: str, *, is_error: bool
    ) -> None:
        finding = {
            "Severity": "error" if is_error else "warning",
            "Code": code,
            "Kind": subject.kind,
            "ID": subject.id,
            "Name": subject.name,
            "Problem": problem,
            "Advice": advice,
        }
        if finding not in self:
            self.append(finding)

    def refuse(self, subject: Subject, error: SwarmError, advice: str, *, is_error: bool) -> None:
        """Record that the agent refused something. That is a warning if it does not run here."""
        code = Code.KERNEL if isinstance(error, HostError) else Code.UNSUPPORTED
        problem = str(error) if is_error else f"this host could not run it: {error}"
        self.add(subject, code, problem, advice, is_error=is_error)
