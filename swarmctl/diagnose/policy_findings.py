"""The findings of :mod:`swarmctl.policy` as checks."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from swarm.client import Client
from swarm.errors import SwarmError
from swarmctl.diagnose.check import Check, failed, passed, unknown, warning
from swarmctl.policy.cluster import read_specs
from swarmctl.policy.findings import Finding

MAX_IN_DOCTOR: Final = 10

_NAME: Final = "policy"


def as_checks(findings: Iterable[Finding]) -> list[Check]:
    """Return a failed check for each problem, then a warning for each note; or one that has passed."""
    checks = [
        (failed if each.is_problem else warning)(_NAME, each.text, each.fix, each.fault)
        for each in sorted(findings, key=lambda each: not each.is_problem)
    ]
    return checks or [passed(_NAME, "no problems in policy labels and rules")]


def check_policy(client: Client) -> list[Check]:
    """Return the checks for ``swarm doctor``. They are warnings at most, because the cluster itself works."""
    try:
        checks = as_checks(read_specs(client).findings())
    except SwarmError as error:
        return [unknown(_NAME, str(error))]
    shown = [
        warning(_NAME, each.text, each.fix, each.fault) if each.fault else each
        for each in checks[:MAX_IN_DOCTOR]
    ]
    if more := len(checks) - len(shown):
        shown.append(warning(_NAME, f"and {more} more", "run 'swarm policy check'"))
    return shown
