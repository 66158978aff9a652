"""Records calls that wait for a disk in an event loop, or in the threads of ``asyncio.to_thread``.

The calls still succeed, so the product behaves as usual. Which of them count depends on their paths
alone, not on how long they take or on the file systems of the test machine.

Sockets and files in memory are exempt, and so is code: any instruction may have to be paged in.
``stat`` counts only in the state directory, since elsewhere it is used for sockets and programs.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
import re
import sys
import threading
import traceback
from collections.abc import Callable
from pathlib import Path

REPORT_VARIABLE = "SWARM_TEST_DISK_REPORT"
"""The environment variable that names the file to which the calls are appended."""

TESTS = str(Path(__file__).parents[2])
PROJECT = str(Path(TESTS).parent)
PRODUCT = tuple(f"{PROJECT}/{package}/" for package in ("agent", "manager", "swarm"))

_IN_MEMORY = ("/proc", "/sys", "/dev", "/run", "/var/run", "/tmp")
_CODE = ("/usr", sys.prefix, sys.base_prefix, PROJECT)
_ASYNCIO = str(Path(asyncio.__file__).parent)
_OTHER_ROOT = re.compile(r"^/proc/\d+/root(?=/)")
_AUDITED = frozenset(
    {
        *("open", "os.chmod", "os.chown", "os.link", "os.listdir", "os.mkdir", "os.remove"),
        *("os.rename", "os.rmdir", "os.scandir", "os.truncate", "os.utime", "shutil.rmtree"),
        "sqlite3.connect",
    }
)

_thread = threading.local()
_reported: set[str] = set()


def watch_syncs() -> None:
    """Record syncs, for a process in which tests also use files from their event loop."""
    for name in ("fsync", "fdatasync"):
        _wrap(name, lambda _: True)


def watch_daemon() -> None:
    """Record all calls that wait for a disk. The state directory is on the command line."""
    arguments = sys.orig_argv + sys.argv
    state_dir = arguments[arguments.index("--state-dir") + 1]
    exempt = tuple(f"{directory}/" for directory in (*_IN_MEMORY, *_CODE))

    def is_state(path: object) -> bool:
        return isinstance(path, str | Path) and f"{path}/".startswith(f"{state_dir}/")

    def is_on_disk(path: object) -> bool:
        text = _OTHER_ROOT.sub("", f"{path}/")
        if is_state(path):
            return True
        if ".sock" in text:  # The engines of a lab have their sockets outside /run.
            return False
        return text[0] == "/" and text != "//" and not text.startswith(exempt)

    def audit(event: str, details: tuple) -> None:
        if event in _AUDITED and _must_not_wait() and is_on_disk(details[0]):
            _record(event, details[0])

    watch_syncs()
    for name in ("stat", "lstat", "statvfs"):
        _wrap(name, is_state)
    asyncio.to_thread = functools.partial(asyncio.to_thread, _in_shared_thread)
    sys.addaudithook(audit)


def _wrap(name: str, counts: Callable[[object], bool]) -> None:
    """Watch a function of ``os`` that has no audit event."""
    original = getattr(os, name)

    @functools.wraps(original)
    def watched(target, *args, **kwargs):
        if _must_not_wait() and counts(target):
            _record(f"os.{name}", target)
        return original(target, *args, **kwargs)

    for abilities in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        if original in abilities:
            abilities.add(watched)
    setattr(os, name, watched)


def _in_shared_thread(call, /, *args, **kwargs):
    _thread.is_shared = True
    return call(*args, **kwargs)


def _must_not_wait() -> bool:
    return asyncio._get_running_loop() is not None or hasattr(_thread, "is_shared")


def _record(event: str, target: object) -> None:
    """Report a call once for each place, unless a test made it or stands in for its thread."""
    caller = sys._getframe(2)
    frames = []
    for frame, line in traceback.walk_stack(caller):
        code = frame.f_code
        if code.co_filename.startswith("<frozen importlib"):
            return
        if code.co_filename.startswith(TESTS) and code.co_filename != __file__:
            return
        if code.co_filename.startswith(_ASYNCIO):
            break
        if code.co_filename.startswith(PRODUCT):
            frames.append(f"  {code.co_filename}:{line} in {code.co_name}\n")
            if code.co_flags & inspect.CO_COROUTINE:
                break
    place = "".join(reversed(frames))
    if place and place not in _reported:
        _reported.add(place)
        with Path(os.environ[REPORT_VARIABLE]).open("a") as report:
            report.write(f"{event}({target})\n{place}")
