"""Converts the findings of ``swarm doctor`` to JSON for the web page."""

from __future__ import annotations

import re
from collections import Counter
from typing import Final

from swarm.api import codec
from swarm.scheduler import ClusterState
from swarmctl.diagnose.check import Check, Status
from swarmctl.diagnose.health.cluster import judge_cluster
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.ui.state import Json
from swarmctl.warnings.policy import Finding, Specs

MAX_FINDINGS: Final = 500

_SEVERITIES: Final = ("bad", "warn", "note")
_RECOVERED: Final = {"down": "is ready again", "incomplete": "has recovered"}


class SpecFindings:
    """Caches the findings about labels and rules until a service or network spec changes."""

    def __init__(self) -> None:
        self._checked: object = None
        self._findings: list[Finding] = []

    def of(self, cluster: ClusterState) -> list[Finding]:
        services = [service.spec for service in cluster.services.values()]
        networks = {key: network.spec for key, network in cluster.networks.items()}
        if (services, networks) != self._checked:
            encoded = {key: codec.encode(spec) for key, spec in networks.items()}
            self._findings = list(Specs(map(codec.encode, services), encoded).findings())
            self._checked = services, networks
        return self._findings


def describe_findings(facts: ClusterFacts) -> list[Json]:
    """Return the doctor's findings, most severe first. Each has a stable ``id``."""
    names = {node.id: name for name, node in facts.nodes.items()}
    names |= {key: service.spec.annotations.name for key, service in facts.services.items()}
    known = frozenset(names.values())
    seen: Counter[str] = Counter()
    findings = []
    # A paused update explains the missing tasks of its service, so it leads.
    checks = sorted(judge_cluster(facts), key=lambda check: check.fault != "update-paused")
    for check in checks:
        if check.status in {Status.OK, Status.UNKNOWN}:  # the page tests no paths
            continue
        finding = _describe(check, known)
        subject = check.node or check.service
        identity = subject or re.sub(r"\b\d+", "", finding["title"])
        key = f"{check.name} {check.fault} {identity}"
        seen[key] += 1
        recovered = f"Resolved: {finding['title']}"
        if check.fault in _RECOVERED:
            recovered = f"{names[subject]} {_RECOVERED[check.fault]}"
        findings.append(finding | {"id": f"{key} {seen[key]}", "recovered": recovered})
    findings.sort(key=lambda finding: _SEVERITIES.index(finding["severity"]))
    return findings[:MAX_FINDINGS]


def _describe(check: Check, names: frozenset[str]) -> Json:
    def sentence(text: str) -> str:
        first = text.partition(" ")[0].rstrip(":,")
        return text[0].upper() + text[1:] if first.isalpha() and first not in names else text

    title, _, effect = check.text.partition(": ")
    if check.title:
        title = check.title
        effect = check.text
    elif title.partition(",")[0] in names:
        title = check.text
        effect = ""
    fix = check.fix
    if check.command:
        fix = "" if fix == check.command else fix.replace(f"'{check.command}'", "this command")
    if effect:
        effect = sentence(effect).rstrip(".") + "."
    if fix:
        fix = sentence(fix)
        if not fix.endswith(("?", ".")):
            fix += "."
    optional = {
        "effect": effect,
        "fix": fix,
        "command": check.command,
        "service": check.service,
        "hosts": [check.node] if check.node else [],
    }
    if check.status is Status.FAILED:
        severity = "bad"
    elif check.is_note:
        severity = "note"
    else:
        severity = "warn"
    required = {"check": check.name, "severity": severity, "title": sentence(title)}
    return required | {key: value for key, value in optional.items() if value}
