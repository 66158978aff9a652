"""The options of ``swarm service create`` and ``update`` that each set one label for the scheduler."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from swarm.contract import STICKY_LABEL
from swarmctl.cli.options import switch


def label_options() -> list[Any]:
    """Return the options for :func:`swarmctl.cli.options.add_options`."""
    return [switch("--sticky", "Keep each replica on the node that has its volumes")]


def edit_labels(spec: dict[str, Any], flags: Mapping[str, Any]) -> None:
    """Apply the options to a spec."""
    if (sticky := flags.get("--sticky")) is not None:
        spec["Labels"] = {**(spec.get("Labels") or {}), STICKY_LABEL: str(sticky).lower()}
