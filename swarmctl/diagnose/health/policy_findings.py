"""Converts the findings of :mod:`swarmctl.policy` to checks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from swarmctl.diagnose.check import Check, failed, note, passed, quoted_command, warning
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.warnings.policy import SERVICE, Finding

_NAME: Final = "policy"


def as_checks(findings: Iterable[Finding]) -> list[Check]:
    """Convert problems to failures and notes to warnings. No findings give one passed check."""
    checks = []
    for finding in sorted(findings, key=lambda finding: not finding.is_problem):
        report = failed if finding.is_problem else warning
        check = report(_NAME, finding.text, finding.fix, finding.fault)
        checks.append(check.with_commands(quoted_command(finding.fix)))
    return checks or [passed(_NAME, "no problems in labels and policy rules")]


def judge_specs(facts: ClusterFacts) -> Iterator[Check]:
    """Report policy findings. They are never failures, because the cluster itself works."""
    if facts.spec_findings is not None and not facts.spec_findings:
        yield from as_checks(())
    for finding in sorted(facts.spec_findings or (), key=lambda finding: not finding.is_problem):
        judge = warning if finding.is_problem else note
        service = facts.services_by_name.get(finding.name) if finding.kind == SERVICE else None
        verdict = "does not work as written" if finding.is_problem else "may not be intended"
        yield replace(
            judge(_NAME, finding.text, finding.fix, finding.fault),
            title=f"a setting of {finding.name} {verdict}",
            service=service.id if service else "",
        ).cured_by(quoted_command(finding.fix))
