"""The files in the run directory through which daemons and keepers share the stopping of tasks.

After an upgrade or a downgrade, another release reads them, so their formats may only be extended.
"""

from __future__ import annotations

import base64
import contextlib
import json
from collections.abc import Callable
from json.encoder import encode_basestring_ascii as quote
from pathlib import Path
from typing import Final

import structlog

from agent.keeper.orders import Briefing
from swarm.errors import HostError
from swarm.util.files import load, replace_file

BRIEFING: Final = "keeper.json"

STOPPED_TASKS: Final = "stopped-tasks"
"""Name of the file that has a line for each stop signal: the task's ID, and the monotonic time."""

log = structlog.get_logger(component="keeper")


def load_briefing(run_dir: Path) -> Briefing | None:
    """Return the last daemon's briefing, or None if there is none that can be read."""
    try:
        return load(Briefing, run_dir / BRIEFING)
    except HostError as error:
        log.warning("keeper.briefing.unreadable", reason=str(error))
        return None


def save_briefing(run_dir: Path, briefing: Briefing) -> None:
    """Save a briefing. If that fails, delete the old one, whose answers could be untrue."""
    try:
        replace_file(run_dir / BRIEFING, _encode(briefing).encode())
    except HostError as error:
        log.warning("keeper.briefing.unsaved", reason=str(error))
        (run_dir / BRIEFING).unlink(missing_ok=True)


def _encode(briefing: Briefing) -> str:
    """Return a briefing as JSON, without encoding the unchanged tasks again."""
    key = base64.b64encode(briefing.key).decode()
    head = {"node_id": briefing.node_id, "key": key, "host": briefing.host, "lease": briefing.lease}
    tasks = [f"{quote(task_id)}: {task.encoded}" for task_id, task in briefing.tasks.items()]
    return json.dumps(head).removesuffix("}") + ', "tasks": {' + ", ".join(tasks) + "}}\n"


def stop_signals(run_dir: Path) -> dict[str, float]:
    """Return the monotonic times at which tasks were sent their stop signal, by task ID."""
    try:
        lines = (run_dir / STOPPED_TASKS).read_text(errors="replace").splitlines()
    except OSError as error:
        if not isinstance(error, FileNotFoundError):
            log.warning("task.stops.unreadable", reason=str(error))
        return {}
    times: dict[str, float] = {}
    for line in lines:
        task_id, _, text = line.partition(" ")
        with contextlib.suppress(ValueError):  # A full disk has cut the line short.
            times.setdefault(task_id, float(text))
    return times


def record_stop_signal(run_dir: Path, task_id: str, now: float) -> None:
    """Record that a task is sent its stop signal, so that no later process sends another."""
    try:
        with (run_dir / STOPPED_TASKS).open("a") as file:
            file.write(f"{task_id} {now}\n")
    except OSError as error:
        log.warning("task.stop.unrecorded", task=task_id, reason=str(error))


def prune_stop_signals(run_dir: Path, keeps: Callable[[str], bool]) -> None:
    """Forget the stop signals of all tasks except those for whose ID ``keeps`` returns true."""
    times = stop_signals(run_dir)
    lines = [f"{task_id} {at}\n" for task_id, at in times.items() if keeps(task_id)]
    if len(lines) < len(times):
        try:
            replace_file(run_dir / STOPPED_TASKS, "".join(lines).encode())
        except HostError as error:
            log.warning("task.stops.unpruned", reason=str(error))
