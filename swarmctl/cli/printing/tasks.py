"""Prints the tasks of services, for ``service ps`` and ``node ps``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from swarmctl.cli.printing.output import (
    ListOptions,
    Row,
    columns,
    has_label,
    is_table,
    matches,
    short_image,
    show_task_ports,
    since,
    timestamp,
)
from swarmctl.text import natural

MAX_ERROR: Final = 30
_COLUMNS: Final = columns(
    "ID", "Name", "Image", "Node", "DesiredState", "CurrentState", "Error", "Ports"
)
ENDED: Final = frozenset({"shutdown", "failed", "rejected", "remove", "orphaned"})
"""Desired states of tasks that have stopped or are being stopped."""


def print_tasks(
    tasks: Iterable[Row],
    node_names: Mapping[str, str],
    options: ListOptions,
    *,
    resolve: bool = True,
) -> None:
    """Print tasks by slot, newest first. Without ``resolve``, show IDs instead of names."""
    rows = []
    seen = set()
    indents = is_table(options.form)
    for task in sorted(tasks, key=lambda task: _order(task, _name(task, resolve=resolve))):
        name = _name(task, resolve=resolve)
        node_id = task.get("NodeID", "")
        node = node_names.get(node_id) or node_id
        if matches(options.filters, _filter_tests(task, node)):
            shown = f" \\_ {name}" if name in seen and indents else name
            shown_node = node if resolve else node_id
            rows.append(_row(task, shown, shown_node, options))
            seen.add(name)
    options.print(rows, _COLUMNS)


def _name(task: Row, *, resolve: bool = True) -> str:
    service = task["ServiceAnnotations"]["Name"] if resolve else task.get("ServiceID", "")
    return f"{service}.{task.get('Slot') or task.get('NodeID', '')}"


def _order(task: Row, name: str) -> tuple[Any, ...]:
    age = -timestamp(task["CreatedAt"])
    has_ended = task["DesiredState"] in ENDED
    return natural(name), age, has_ended


def _filter_tests(task: Row, node: str) -> dict[str, Any]:
    return {
        "id": task["ID"].startswith,
        "name": f"{_name(task)}.{task['ID']}".startswith,
        "node": {node, task.get("NodeID")}.__contains__,
        "label": has_label(task["ServiceAnnotations"]["Labels"]),
        "desired-state": lambda text: text == task["DesiredState"],
    }


def _row(task: Row, name: str, node: str, options: ListOptions) -> dict[str, Any]:
    status = task["Status"]
    state = status["State"].capitalize()
    time = timestamp(status["Timestamp"])
    error = status.get("Err", "")
    if not options.no_trunc and len(error) > MAX_ERROR:
        error = f"{error[: MAX_ERROR - 1]}…"
    image = task["Spec"].get("ContainerSpec", {}).get("Image", "")
    shown_image = image if options.no_trunc else short_image(image)
    current_state = f"{state} {since(time).lower()} ago" if time > 0 else state
    quoted_error = f'"{error}"' if error else ""
    return {
        "ID": options.id(task["ID"]),
        "Name": name,
        "Image": shown_image,
        "Node": node,
        "DesiredState": task["DesiredState"].capitalize(),
        "CurrentState": current_state,
        "Error": quoted_error,
        "Ports": show_task_ports(status["PortStatus"].get("Ports", ())),
    }
