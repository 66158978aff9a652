"""Remembers that release 0.11 or earlier has turned the host's forwarding on, until the next boot.

Those releases wrote 1 to the sysctl, so a Docker that started later has not set its own policy.
The table must therefore stay, although the sysctl looks like the operator's choice.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import structlog

from agent.dataplane.plan import firewall
from agent.dataplane.plan.objects import PlannedTable, ScopeState, SetElement
from swarm.errors import HostError, SwarmError
from swarm.util.files import from_json, read_json, write_json

FILE: Final = "forwarding.json"

log = structlog.get_logger(component="agent.dataplane")


@dataclass(frozen=True, slots=True)
class InheritedClosure:
    """The IP versions that an earlier release has closed, and the bridges that existed then."""

    versions: tuple[int, ...] = ()
    bridges: tuple[str, ...] = ()


def recall(observed: ScopeState, run_dir: Path | None) -> InheritedClosure:
    """Read the record from our nftables table and save it, or else load the saved copy."""
    tables = [item for item in observed.values() if isinstance(item, PlannedTable)]
    versions = firewall.inherited_versions(tables[0].definition.chains if tables else ())
    if not versions:
        return _load(run_dir / FILE) if run_dir else InheritedClosure()
    bridges = (item.value for item in observed.values() if isinstance(item, SetElement))
    closure = InheritedClosure(tuple(sorted(versions)), tuple(sorted(bridges)))
    if run_dir and closure != _load(run_dir / FILE):
        try:
            write_json(run_dir / FILE, closure)
        except HostError as error:
            log.warning("forwarding.unsaved", reason=str(error))
    return closure


def forget(run_dir: Path | None) -> None:
    """Delete the saved copy, once forwarding is off again."""
    if run_dir:
        (run_dir / FILE).unlink(missing_ok=True)


def _load(path: Path) -> InheritedClosure:
    with contextlib.suppress(SwarmError, OSError, TypeError, ValueError):
        return from_json(InheritedClosure, read_json(path))
    return InheritedClosure()
