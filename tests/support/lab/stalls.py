"""Makes processes stall. Each fault affects only those processes, and never a file system."""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from tempfile import NamedTemporaryFile

from swarm.errors import HostError
from swarmctl.lab.cluster import Lab
from swarmctl.lab.processes import send_signal, wait_until

HANG_SECONDS = 3600
"""A delay that outlasts every test."""
TRACER_SECONDS = 60
"""Time that strace has to attach or detach."""

STUTTERS = 3
STUTTER_SECONDS = 4
"""Length of each suspension of a stuttering process: just less than a heartbeat period."""
AWAKE_SECONDS = 0.3


@contextmanager
def suspended(pids: Sequence[int]) -> Iterator[None]:
    """Suspend processes while the block runs."""
    send_signal(pids, signal.SIGSTOP)
    try:
        yield
    finally:
        send_signal(pids, signal.SIGCONT)


def stutter(suspend: Callable[[], AbstractContextManager[None]]) -> None:
    """Suspend a process several times in a row, as on a host that is running out of memory."""
    for _ in range(STUTTERS):
        with suspend():
            time.sleep(STUTTER_SECONDS)
        time.sleep(AWAKE_SECONDS)


def delayed_syncs(
    pids: Sequence[int], seconds: float = HANG_SECONDS
) -> AbstractContextManager[None]:
    """Delay each ``fsync`` and ``fdatasync`` of processes. Leaving the block releases them."""
    return _delayed_calls(pids, "fsync,fdatasync", seconds, "--follow-forks")


def stalled_data_plane(daemon: int) -> AbstractContextManager[None]:
    """Make a daemon's data plane hang in the kernel, as behind a lock that is never released."""
    names = Path(f"/proc/{daemon}/task").glob("*/comm")
    threads = [int(name.parent.name) for name in names if "swarm-dataplane" in name.read_text()]
    return _delayed_calls([min(threads)], "sendto,sendmsg,setns", HANG_SECONDS)


@contextmanager
def stalled_start(lab: Lab, host: str) -> Iterator[None]:
    """Start a host's daemon, and make its data plane hang while it loads its BPF programs."""
    lab._start_daemon(lab.state, host)
    daemon = [lab.state.require(host).pid]
    with ExitStack() as stack:
        with suspended(daemon):
            stack.enter_context(_delayed_calls(daemon, "bpf", HANG_SECONDS, "--follow-forks"))
        yield


@contextmanager
def _delayed_calls(
    pids: Sequence[int], calls: str, seconds: float, *options: str
) -> Iterator[None]:
    command = [
        *("strace", *options, "--output=/dev/null", f"--trace={calls}"),
        f"--inject={calls}:delay_enter={seconds}s",
        *(f"--attach={pid}" for pid in pids),
    ]
    with NamedTemporaryFile() as log:
        tracer = subprocess.Popen(command, stderr=log)

        def is_attached() -> bool:
            has_exited = tracer.poll() is not None
            messages = Path(log.name).read_text()
            if has_exited:
                raise HostError(f"strace has exited: {messages}")
            return all(f"Process {pid} attached" in messages for pid in pids)

        try:
            wait_until(is_attached, seconds=TRACER_SECONDS, what="strace does not attach")
            yield
        finally:
            tracer.terminate()
            tracer.wait(TRACER_SECONDS)
