"""Builds and prints the entries of a check's ``Findings``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple, TypeAlias

from swarm.reports.migration import Code, Loss
from swarmctl.migrate.docker import hostname

Finding: TypeAlias = dict[str, str]


class Subject(NamedTuple):
    """The node, network or container that a finding is about."""

    kind: str
    id: str
    name: str

    @classmethod
    def of_node(cls, node: Mapping[str, Any]) -> Subject:
        return cls("node", node["ID"], hostname(node))

    @classmethod
    def of_engine(cls, info: Mapping[str, Any]) -> Subject:
        return cls("node", info["Swarm"]["NodeID"], info["Name"])

    @classmethod
    def of_container(cls, details: Mapping[str, Any]) -> Subject:
        return cls("container", details["Id"], details["Name"].lstrip("/"))

    def error(self, code: Code, problem: str, advice: str) -> Finding:
        return {
            "Severity": "error",
            "Code": code,
            "Kind": self.kind,
            "ID": self.id,
            "Name": self.name,
            "Problem": problem,
            "Advice": advice,
        }

    def warning(self, code: Code, problem: str, advice: str, loss: Loss | None = None) -> Finding:
        finding = self.error(code, problem, advice) | {"Severity": "warning"}
        return finding | {"Loss": loss} if loss else finding


def steps_of(finding: Finding) -> list[str]:
    """Return the shell commands that belong to a finding's advice."""
    return finding.get("Steps", "").splitlines()


def late_warning(finding: Finding) -> str:
    """Describe a finding for a migration that goes ahead, with advice that still helps then."""
    advice = finding.get("LateAdvice", finding["Advice"])
    return f"{finding['Kind']} {finding['Name']}: {finding['Problem']}. What to do: {advice}"
