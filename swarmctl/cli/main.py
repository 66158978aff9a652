"""Runs a command, and turns errors into messages and exit codes."""

from __future__ import annotations

import contextlib
import gc
import os
import sys

from swarm.errors import InvalidArgumentError, SwarmError
from swarm.process.daemon_socket import ssh_sessions
from swarm.process.footprint import GC_THRESHOLDS
from swarm.ssh.protocol import RUN_AGAIN, SERVER_COMMAND
from swarmctl.cli.printing.output import print_error


def main() -> None:
    gc.set_threshold(*GC_THRESHOLDS)
    status = invoke(sys.argv[1:])
    for stream in filter(None, (sys.stdout, sys.stderr)):
        with contextlib.suppress(OSError):
            stream.flush()
    for session in ssh_sessions():
        with contextlib.suppress(KeyboardInterrupt):
            session.close()
    # A normal exit can hang: it stops gRPC's threads, and then runs finalizers that need their
    # locks.
    os._exit(status)


def invoke(arguments: list[str]) -> int:
    """Run a command and return its exit code; errors are printed as one line on standard error."""
    try:
        _refuse_old_output()
        status = 0 if _run_view(*arguments) else _call(arguments)
        print(end="", flush=True)  # a closed pipe is noticed here, and not at exit
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:
        # A reader such as head has closed the pipe. Python would fail again when it flushes at
        # exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0
    except (SwarmError, OSError) as error:
        print_error(_cause_of(str(error)))
        return getattr(error, "exit_code", 1)
    return status


def _refuse_old_output() -> None:
    """Compatibility with 0.13: a script that selects the old format would misread our output."""
    if os.environ.get("SWARM_OUTPUT") == "0.2":
        raise InvalidArgumentError(
            "SWARM_OUTPUT is no longer supported: unset it, and change the script to expect"
            " the values that docker prints"
        )


def _cause_of(error: str) -> str:
    """Return an error's text, unless it only results from a lost SSH connection."""
    for session in ssh_sessions():
        failure = session.failure() if session.directory else None
        if failure and str(failure).removesuffix(RUN_AGAIN) not in error:
            return str(failure)
    return error


def _run_view(*words: str) -> bool:
    """Run a simple command without importing click. Return False if it needs click."""
    # These load faster here, after main has set the garbage collector's thresholds.
    from swarmctl.cli.api import Api
    from swarmctl.cli.views import VIEWS, VIEWS_OF

    command = words[:2]
    names = words[2:]
    if names and command in VIEWS_OF and not any(name.startswith("-") for name in names):
        VIEWS_OF[command](Api(), names)
        return True
    if words == (SERVER_COMMAND,):
        from swarmctl.cli.serve_ssh import serve

        serve()
        return True
    if not names and command in VIEWS:
        VIEWS[command](Api())
        return True
    return False


def _call(arguments: list[str]) -> int:
    from swarmctl.cli.tree import call  # imports click

    return call(arguments)


if __name__ == "__main__":
    main()
