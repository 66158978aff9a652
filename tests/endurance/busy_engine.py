"""Faults in which a healthy engine hangs on the container of one job.

The job must run once, and another task must run on the same host meanwhile.
"""

from __future__ import annotations

import atexit
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from support.docker.blocks import FLOOD, slow_volume, stalled_collector
from support.waiting import wait_until

from endurance.testbed import COMMAND_SECONDS, SURVIVOR, Testbed
from swarm.errors import DeadlineError
from swarmctl.lab.engine import IMAGE

STEPS = ("create", "mount", "log", "unmount")
BLOCK_SECONDS = 55
"""The least time for which the engine hangs. A daemon gives up other tasks sooner."""

JOB, BYSTANDER = "blocked", "bystander"

_plugins = ExitStack()
"""Keeps the volume plugins until the run ends, because dockerd asks each about every volume."""
atexit.register(_plugins.close)  # Later, their threads could no longer end.


class HeldUpError(Exception):
    """A job has not run exactly once, or has held up another task."""


@contextmanager
def block(step: str, bed: Testbed, host: str) -> Iterator[None]:
    engine = bed.engines[host]
    with TemporaryDirectory() as folder:
        runs = Path(folder, "runs")
        script = "echo run >>/data/runs; sleep 5"
        volume = _plugins.enter_context(slow_volume(engine, folder, step.title()))
        with stalled_collector(engine) as log_flags:
            if step == "log":
                _create(bed, host, JOB, f"{FLOOD} & {script}", volume.flag, *log_flags)
            else:
                _create(bed, host, JOB, script, volume.flag)
            _require(runs.exists if step == "log" else volume.reached.is_set, "nothing is blocked")
            ends_at = time.monotonic() + BLOCK_SECONDS
            yield
            _create(bed, host, BYSTANDER, "true")
            _require(lambda: "Complete" in _states(bed, BYSTANDER), "another task does not run")
            time.sleep(max(ends_at - time.monotonic(), 0))
        volume.released.set()
        _require(lambda: "Complete" in _states(bed, JOB), "the job does not complete")
        if (count := len(runs.read_text().split())) != 1:
            raise HeldUpError(f"the job has run {count} times: {_states(bed, JOB)}")
        for name in JOB, BYSTANDER:
            _insist(bed, "not found", "rm", name)
        removal = ("volume", "rm", "--force", volume.name)
        _require(lambda: not engine.attempt(*removal).returncode, "the job's container remains")


def _create(bed: Testbed, host: str, name: str, script: str, *flags: str) -> None:
    _insist(
        bed, "already exists", "create", "-d", "--no-resolve-image", f"--name={name}",
        "--mode=replicated-job", f"--constraint=node.hostname=={host}", "--network=front", *flags,
        IMAGE, "sh", "-c", script,
    )  # fmt: skip


def _insist(bed: Testbed, repeated: str, *words: str) -> None:
    """Run a service command until it succeeds, or fails as it does when it is ``repeated``."""

    def has_effect() -> bool:
        result = bed.run(SURVIVOR, "docker", "service", *words)
        return not result.returncode or repeated in result.stderr

    _require(has_effect, f"'docker service {' '.join(words)}' keeps failing")


def _states(bed: Testbed, name: str) -> str:
    form = "--format={{.CurrentState}} {{.Error}}"
    return bed.run(SURVIVOR, "docker", "service", "ps", "--no-trunc", form, name).stdout


def _require(condition: Callable[[], bool], problem: str) -> None:
    try:
        wait_until(condition, seconds=COMMAND_SECONDS, what=problem, pause=1)
    except DeadlineError:
        raise HeldUpError(problem) from None
