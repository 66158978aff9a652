"""Compares ``swarm doctor`` with the run's own clients: it must name an unreachable service."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from http.client import HTTPException
from subprocess import TimeoutExpired

from endurance import traffic
from endurance.snapshot import Json, Snapshot
from endurance.testbed import Testbed
from swarm.errors import HostError, SwarmError

REACHABILITY = ("tasks", "published", "overlay")
"""The checks whose warnings mean that a service does not answer. Others warn of its settings."""


def ask_doctor(bed: Testbed, manager: str) -> list[Json]:
    """Return the doctor's checks. Raises HostError if it prints none."""
    state_dir = bed.lab.state.state_dir(manager)
    result = bed.run(manager, "swarm", "doctor", f"--state-dir={state_dir}", "--format=json")
    if not result.stdout:
        raise HostError(f"swarm doctor fails: {result.stderr.strip()}")
    return json.loads(result.stdout)[0]["Checks"]


def names(checks: Iterable[Json], service: str) -> bool:
    """Return whether the doctor reports a service as broken."""
    return any(
        re.search(rf"\b{re.escape(service)}\b", check["Text"])
        for check in checks
        if check["Status"] == "failed"
        or (check["Status"] == "warning" and check["Name"] in REACHABILITY)
    )


def quoted(checks: Iterable[Json]) -> list[str]:
    """Return a line for each check that has not passed."""
    lines = [
        f"swarm doctor says: [{check['Status']}] {check['Name']}: {check['Text']}"
        for check in checks
        if check["Status"] != "ok"
    ]
    return lines or ["swarm doctor says that all is well"]


def second_opinion(bed: Testbed, now: Snapshot) -> Iterator[str]:
    """Yield what the doctor says about a violation, and the unreachable services that it misses.

    A service counts only if it is unreachable both before and after the doctor runs.
    """
    try:
        before = traffic.unreachable(bed, now, now.services)
        checks = ask_doctor(bed, now.manager)
        yield from quoted(checks)
        unnamed = [service for service in before if not names(checks, service)]
        for service, error in traffic.unreachable(bed, now, unnamed).items():
            yield f"swarm doctor does not name {service}, although {error}"
    except (OSError, HTTPException, SwarmError, TimeoutExpired) as error:
        yield f"cannot compare with swarm doctor: {error!r}"
