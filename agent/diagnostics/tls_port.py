"""Checks the operator's own TLS files for the Docker API."""

from __future__ import annotations

import asyncio
from typing import Final

from agent.config import Options
from swarm.errors import HostError
from swarm.reports.problems import Problem
from swarm.util.disk import DiskQueue

READ_TIMEOUT: Final = 2.0
"""Seconds for which a diagnosis waits for the files."""

_disk: Final = DiskQueue()


async def tls_problems(options: Options) -> tuple[Problem, ...]:
    """Return a problem if clients of ``api-addr`` cannot connect with the current files."""
    if not (options.api_addr and options.api_tls):
        return ()
    try:
        await asyncio.wait_for(_disk.run(options.api_tls.validate), READ_TIMEOUT)
    except (HostError, TimeoutError) as error:
        reason = str(error) or "their disk does not answer"
        text = f"the TLS files of the Docker API on {options.api_addr} are unusable: {reason}"
        remedy = "correct them, check with 'swarm daemon --validate', and restart the daemon"
        return (Problem(text=text, remedy=remedy),)
    return ()
