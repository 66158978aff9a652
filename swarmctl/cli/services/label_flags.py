"""Service options for sticky slots and job schedules, each of which sets one label."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from swarm.contract import PAUSED_LABEL, SCHEDULE_LABEL, STICKY_LABEL, TIMEOUT_LABEL, TIMEZONE_LABEL
from swarmctl.cli.parsing.options import option, switch

_LABELS: Final = {
    "--sticky": STICKY_LABEL,
    "--schedule": SCHEDULE_LABEL,
    "--schedule-timezone": TIMEZONE_LABEL,
    "--schedule-timeout": TIMEOUT_LABEL,
    "--schedule-paused": PAUSED_LABEL,
}


def label_options() -> list[Any]:
    """Return the option decorators for ``--sticky`` and the ``--schedule`` options."""
    return [
        switch("--sticky", "Keep each replica on the node that has its volumes"),
        option(
            "--schedule", "Run a job at these times, such as '30 2 * * *'", type=str, metavar="CRON"
        ),
        option(
            "--schedule-timezone",
            "Time zone of the schedule (default UTC)",
            type=str,
            metavar="ZONE",
        ),
        option("--schedule-timeout", "Stop a run that takes longer", type=str, metavar="DURATION"),
        switch("--schedule-paused", "Skip the scheduled runs"),
    ]


def edit_labels(spec: dict[str, Any], flags: Mapping[str, Any]) -> None:
    """Store ``--sticky`` and the ``--schedule`` options in a spec's labels."""
    for name, key in _LABELS.items():
        value = flags.get(name)
        if value is not None:
            text = str(value).lower() if isinstance(value, bool) else value
            spec["Labels"] = {**(spec.get("Labels") or {}), key: text}
