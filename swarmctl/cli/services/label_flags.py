"""Service options for sticky slots, schedules and load balancing, each of which sets one label."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import click

from swarm.contract import PAUSED_LABEL, SCHEDULE_LABEL, STICKY_LABEL, TIMEOUT_LABEL, TIMEZONE_LABEL
from swarm.settings import balancing
from swarmctl.cli.parsing.options import option, switch

_LABELS: Final = {
    "--sticky": STICKY_LABEL,
    "--schedule": SCHEDULE_LABEL,
    "--schedule-timezone": TIMEZONE_LABEL,
    "--schedule-timeout": TIMEOUT_LABEL,
    "--schedule-paused": PAUSED_LABEL,
    "--affinity": balancing.AFFINITY,
    "--prefer": balancing.PREFER,
    "--weight": balancing.WEIGHT,
    "--grace": balancing.GRACE,
}


def label_options() -> list[Any]:
    """Return the decorators of these options."""
    return [
        _switch("--sticky", "Keep each replica on the node that has its volumes"),
        _option("--schedule", "Run a job at these times, such as '30 2 * * *'", metavar="CRON"),
        _option("--schedule-timezone", "Time zone of the schedule; UTC by default", metavar="ZONE"),
        _option("--schedule-timeout", "Stop a run that takes longer", metavar="DURATION"),
        _switch("--schedule-paused", "Skip the scheduled runs"),
        _option(
            "--affinity", "Send each client to the same task", click.Choice(["client", "none"])
        ),
        _option("--prefer", "Prefer tasks on the client's node", click.Choice(["local", "none"])),
        _option(
            "--weight", "A task's share of connections", click.IntRange(1, balancing.MAX_WEIGHT)
        ),
        _option(
            "--grace",
            "Time for which a stopping task keeps its connections",
            click.IntRange(0, balancing.MAX_GRACE),
            metavar="SECONDS",
        ),
    ]


def _switch(name: str, help_text: str) -> Any:
    return switch(name, f"{help_text} (label {_LABELS[name]})")


def _option(name: str, help_text: str, kind: object = str, metavar: str | None = None) -> Any:
    return option(name, f"{help_text} (label {_LABELS[name]})", type=kind, metavar=metavar)


def edit_labels(spec: dict[str, Any], flags: Mapping[str, Any]) -> None:
    """Store these options in a spec's labels."""
    for name, key in _LABELS.items():
        value = flags.get(name)
        if value is not None:
            text = str(value).lower() if isinstance(value, bool) else str(value)
            spec["Labels"] = {**(spec.get("Labels") or {}), key: text}
