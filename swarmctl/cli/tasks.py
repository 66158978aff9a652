"""Prints the tasks of services, for ``service ps`` and ``node ps``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from swarmctl.cli.output import (
    ListOptions,
    Row,
    columns,
    has_label,
    matches,
    natural,
    show_ports,
    since,
    timestamp,
)

MAX_ERROR: Final = 30
_COLUMNS: Final = columns(
    "ID", "Name", "Image", "Node", "DesiredState", "CurrentState", "Error", "Ports"
)
ENDED: Final = frozenset({"shutdown", "failed", "rejected", "remove", "orphaned"})
"""Desired states of tasks that do not run any more, or shall end."""


def print_tasks(tasks: Iterable[Row], node_names: Mapping[str, str], options: ListOptions) -> None:
    """Print tasks, the newest of each slot first and the previous ones below it."""
    rows, seen = [], set()
    for task in sorted(tasks, key=_order):
        name = f"{_service_name(task)}.{task.get('Slot') or task.get('NodeID', '')}"
        node = node_names.get(task.get("NodeID", ""), task.get("NodeID", ""))
        is_previous = name in seen and options.form == "table"
        seen.add(name)
        if matches(options.filters, _filter_tests(task, name, node)):
            rows.append(_row(task, f" \\_ {name}" if is_previous else name, node, options))
    options.print(rows, _COLUMNS)


def _service_name(task: Row) -> str:
    name: str = task["ServiceAnnotations"]["Name"]
    return name


def _order(task: Row) -> tuple[Any, ...]:
    slot = task.get("Slot", 0)
    return (
        natural(_service_name(task)),
        slot,
        "" if slot else task.get("NodeID", ""),
        task["DesiredState"] in ENDED,
        -timestamp(task["CreatedAt"]),
    )


def _filter_tests(task: Row, name: str, node: str) -> dict[str, Any]:
    return {
        "id": task["ID"].startswith,
        "name": name.startswith,
        "node": {node, task.get("NodeID")}.__contains__,
        "label": has_label(task["ServiceAnnotations"]["Labels"]),
        "desired-state": lambda text: text == task["DesiredState"],
    }


def _row(task: Row, name: str, node: str, options: ListOptions) -> dict[str, Any]:
    status = task["Status"]
    state, time, error = (
        status["State"].capitalize(),
        timestamp(status["Timestamp"]),
        status.get("Err", ""),
    )
    if not options.no_trunc and len(error) > MAX_ERROR:
        error = f"{error[: MAX_ERROR - 1]}…"
    return {
        "ID": options.id(task["ID"]),
        "Name": name,
        "Image": task["Spec"].get("ContainerSpec", {}).get("Image", ""),
        "Node": node,
        "DesiredState": task["DesiredState"].capitalize(),
        "CurrentState": f"{state} {since(time).lower()} ago" if time > 0 else state,
        "Error": f'"{error}"' if error else "",
        "Ports": show_ports(status["PortStatus"].get("Ports", ()), "host"),
    }
