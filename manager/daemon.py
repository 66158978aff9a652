"""The manager's entry point, which handles signals, restarts and exit codes.

Exit codes are defined in :class:`swarm.contract.ManagerExit`. Errors are also sent to the
supervisor.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from argparse import Namespace
from typing import Final, NoReturn

import structlog
import uvloop

from manager.config import ManagerConfig
from manager.process.front import Front
from manager.process.gc_tuning import collect_garbage
from manager.process.liveness import answer_probes
from manager.process.log_migration import LogMovedError
from manager.process.manager import Manager
from manager.raft import RaftLockedError
from manager.replication import RemovedError
from swarm.contract import ManagerExit
from swarm.errors import SwarmError
from swarm.identity.keystore import LockedError
from swarm.identity.unlock import format_unlock_key, parse_unlock_key
from swarm.process import stderr
from swarm.process.footprint import imported
from swarm.process.notify import Notifier

SWITCH_SECONDS: Final = 0.001
"""The interpreter's thread switch interval, in seconds.

The Raft thread may wait this long for the GIL after every system call.
"""

log = structlog.get_logger("manager")


class _RestartError(Exception):
    """Raised after the manager has stopped, to request a restart."""

    def __init__(self, unlock_key: bytes | None) -> None:
        self.unlock_key = unlock_key


def main(options: Namespace, front: Front) -> int:
    """Run the manager until SIGTERM or SIGINT, and return the exit code.

    SIGHUP restarts the manager with its current configuration and keeps it unlocked.
    ``manager/__main__.py`` defines the options.
    """
    imported()
    stderr.write_in_background()
    sys.setswitchinterval(SWITCH_SECONDS)
    notifier = Notifier.from_environment()
    # Programs such as systemctl would report their own failures to the agent as this manager's.
    environment = dict(os.environ)
    os.environ.pop("NOTIFY_SOCKET", None)
    try:
        unlock_key = parse_unlock_key(sys.stdin.readline()) if options.unlock else None
        config = ManagerConfig.load(options.state_dir)
        uvloop.run(_run(options, config, unlock_key, notifier, front))
    except (LogMovedError, _RestartError) as restart:
        _start_again(restart.unlock_key, environment)
    except SwarmError as error:
        log.debug("manager.failed", exc_info=error)
        text = str(error)
        code = ManagerExit.FAILED
        if isinstance(error, LockedError | RaftLockedError):
            code = ManagerExit.LOCKED
        elif isinstance(error, RemovedError):
            code = ManagerExit.REMOVED
    except OSError as error:  # such as a full disk
        log.exception("manager.failed")
        about = f"{error.filename}: " if error.filename else ""
        text = f"{about}{error.strerror or error}"
        code = ManagerExit.FAILED
    except Exception as error:  # reported to the supervisor like any other failure
        log.exception("manager.failed")
        text = f"internal error: {type(error).__name__}: {error}"
        code = ManagerExit.FAILED
    else:
        return 0
    notifier.failed(text)
    with contextlib.suppress(OSError):
        print(" ".join(text.split()), file=sys.stderr)  # noqa: T201  # for the supervisor
    return code


async def _run(
    options: Namespace,
    config: ManagerConfig,
    unlock_key: bytes | None,
    notifier: Notifier,
    front: Front,
) -> None:
    manager = Manager(
        options.state_dir,
        options.run_dir,
        config=config,
        unlock_key=unlock_key,
        notifier=notifier,
        listener=front.listener,
    )
    task = asyncio.ensure_future(manager.run())
    signals: set[int] = set()

    def stop(number: int) -> None:
        if number != signal.SIGHUP:
            notifier.stopping()
        if number != signal.SIGHUP or not signals:
            task.cancel()
        signals.add(number)

    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, stop, number)
    collecting = asyncio.create_task(collect_garbage(manager.store))
    answering = asyncio.create_task(answer_probes(manager, options.run_dir))
    try:
        await task
    except asyncio.CancelledError:
        if not signals:
            raise
        if signals == {signal.SIGHUP}:
            raise _RestartError(manager.unlock_key) from None
    finally:
        collecting.cancel()
        answering.cancel()


def _start_again(unlock_key: bytes | None, environment: dict[str, str]) -> NoReturn:
    """Re-execute the manager. This keeps the process ID, which the agent monitors."""
    arguments = [argument for argument in sys.orig_argv[1:] if argument != "--unlock"]
    if unlock_key is not None:
        reader, writer = os.pipe()
        os.write(writer, f"{format_unlock_key(unlock_key)}\n".encode())
        os.close(writer)
        os.dup2(reader, 0)
        arguments.append("--unlock")
    stderr.drain()
    os.execve(sys.executable, [sys.executable, *arguments], environment)  # noqa: S606
