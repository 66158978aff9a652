"""A checksummed ``docker exec`` and an event stream on every host, which last through a round.

They may fail only if a fault hits the engine or the API process, and never silently.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from endurance.plan import Round
from endurance.testbed import Testbed
from endurance.workload import probe
from swarmctl.lab.engine import IMAGE

BLOCK_BYTES = 8192
BLOCK_SECONDS = 0.25


class Streams:
    """The streams of one host. ``stack`` ends their processes."""

    def __init__(self, bed: Testbed, host: str, plan: Round, stack: ExitStack) -> None:
        self._bed = bed
        self._host = host
        self._stack = stack
        self._folder = Path(stack.enter_context(TemporaryDirectory()))
        kinds = [fault.kind for fault in plan.faults if host in fault.hosts]
        self._may_fail = any(kind.cuts_streams for kind in kinds)
        self._sent = hashlib.sha256()
        self._finishing = threading.Event()
        self._end_ns = 0
        events = ("events", f"--since={time.time():.6f}", "-fscope=local", "--format={{.TimeNano}}")
        self._events = self._start("events", *events)
        self._control = self._start("control", f"-Hunix://{bed.engines[host].socket}", *events)
        self._exec = self._start("exec", "exec", "-i", probe(host), "cat")
        threading.Thread(target=self._feed, daemon=True).start()

    def _start(self, name: str, *words: str) -> subprocess.Popen[bytes]:
        command, env = self._bed.lab.argv(self._host, ("docker", *words))
        with (
            (self._folder / name).open("w") as out,
            (self._folder / f"{name}.err").open("w") as err,
        ):
            client = subprocess.Popen(
                command, env=env, bufsize=0, stdin=subprocess.PIPE, stdout=out, stderr=err
            )
        self._stack.enter_context(client)
        self._stack.callback(client.kill)
        return client

    def _feed(self) -> None:
        with suppress(BrokenPipeError, ValueError), self._exec.stdin as pipe:
            while not self._finishing.wait(BLOCK_SECONDS):
                block = os.urandom(BLOCK_BYTES)
                self._sent.update(block)
                pipe.write(block)

    def _read(self, name: str) -> bytes:
        return (self._folder / name).read_bytes()

    def _times(self, name: str) -> list[int]:
        complete_lines = self._read(name).split(b"\n")[:-1]
        return sorted(map(int, complete_lines))

    def unopened(self, *_: object) -> Iterator[str]:
        for name in ("exec", "events", "control"):
            if not self._read(name):
                yield f"the {name} stream on {self._host} is empty: {self._read(f'{name}.err')}"

    def finish(self) -> None:
        """End the exec's input, and cause an event that every open stream must show."""
        self._finishing.set()
        self._end_ns = time.time_ns()
        self._bed.engines[self._host].docker("tag", IMAGE, IMAGE)

    def losses(self, *_: object) -> Iterator[str]:
        """Yield what is wrong or still missing after :meth:`finish`."""
        if problem := self._exec_problem():
            yield f"docker exec on {self._host} {problem}"
        if problem := self._events_problem():
            yield f"docker events on {self._host} {problem}"

    @property
    def outcomes(self) -> list[str]:
        return [
            "exec intact" if self._exec.returncode == 0 else "exec hit by a fault",
            "events intact" if self._events.returncode is None else "events hit by a fault",
        ]

    def _exec_problem(self) -> str:
        status = self._exec.poll()
        if status == 0:
            is_intact = hashlib.sha256(self._read("exec")).digest() == self._sent.digest()
            return "" if is_intact else "has lost data, but exited with 0"
        if self._may_fail:  # Docker can also miss its end, after a crash of containerd.
            return ""
        return "does not end" if status is None else f"has failed: {self._read('exec.err')}"

    def _events_problem(self) -> str:
        status = self._events.poll()
        if status is not None:
            is_excused = status != 0 and self._may_fail
            return "" if is_excused else f"has exited with {status}: {self._read('events.err')}"
        shown = self._times("events")
        if shown[-1] < self._end_ns:
            return "is open, but silent"
        if self._control.poll() is not None:  # The engine has restarted.
            return ""
        ours = [at for at in shown if at < self._end_ns]
        engines = [at for at in self._times("control") if at < self._end_ns]
        return "" if ours == engines else f"shows {len(ours)} of {len(engines)} events"
