"""Runs :mod:`manager.migrate` in a subprocess to validate and convert Docker's swarm state."""

from __future__ import annotations

import dataclasses
import json
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Literal, TypeAlias

from swarm.docker.network_choice import NetworkChoice
from swarm.errors import HostError, error_of

Report: TypeAlias = dict[str, Any]
"""The JSON report of a migration check. See :func:`manager.migrate.report.describe`."""

Output: TypeAlias = Literal["state", "workload"]
"""What the converter can return besides the report: the swarm's state, or this node's workload."""


def convert(
    directory: Path,
    unlock_key: str,
    *,
    output: Output | None = None,
    drained: Iterable[str] = (),
    networks: NetworkChoice | None = None,
) -> tuple[Report, bytes]:
    """Check a Docker manager's directory. Return the report and the serialized ``output``, if any.

    ``drained`` are ids of tasks that must be replaced, whatever their restart condition.
    ``networks`` helps to decide which networks stay bridged.

    Raises:
        PermissionDeniedError: the unlock key is missing or wrong.
        SwarmError: the files cannot be used.
    """
    options = [f"--output={output}"] if output else []
    options += [f"--drained={task_id}" for task_id in drained]
    if networks is not None:
        options.append(f"--networks={json.dumps(dataclasses.asdict(networks))}")
    result = subprocess.run(
        [sys.executable, "-P", "-m", "manager.migrate", *options, "--", str(directory)],
        input=unlock_key.encode(),
        capture_output=True,
        check=False,
    )
    line, _, rest = result.stdout.partition(b"\n")
    report: Report = json.loads(line) if line.endswith(b"}") else {}
    if "Error" in report:
        raise error_of(report["Status"], report["Error"])
    if result.returncode or not report:
        last = result.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise HostError(f"the conversion exited with status {result.returncode}: {last}")
    return report, rest
