"""The options of ``swarm service create`` and ``update`` that each set one label for the scheduler."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from swarm.contract import SCHEDULE_LABEL, STICKY_LABEL, TIMEZONE_LABEL
from swarmctl.cli.options import option, switch


def label_options() -> list[Any]:
    """Return the options for :func:`swarmctl.cli.options.add_options`."""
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
    ]


def edit_labels(spec: dict[str, Any], flags: Mapping[str, Any]) -> None:
    """Apply the options to a spec."""
    if (sticky := flags.get("--sticky")) is not None:
        spec["Labels"] = {**(spec.get("Labels") or {}), STICKY_LABEL: str(sticky).lower()}
    for name, key in ("--schedule", SCHEDULE_LABEL), ("--schedule-timezone", TIMEZONE_LABEL):
        if (value := flags.get(name)) is not None:
            spec["Labels"] = {**(spec.get("Labels") or {}), key: value}
