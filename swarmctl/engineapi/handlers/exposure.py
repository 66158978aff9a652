"""The handler that reads this host's firewall and engine settings for ``swarm deploy``."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from typing import Final

from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.transport.responses import Response, answer

SECONDS: Final = 50.0
"""Time limit of the check. It ends before the client gives up."""


async def judge(call: Call) -> Response:
    """Say for each port why it is private under Compose, if it is. Docker lacks this route.

    The check has a process of its own, because it is slow and loads much that nothing else needs.
    """
    body = await call.body()
    ports = body.get("ports")
    if not isinstance(ports, list):
        raise RefusedError(400, "ports must be a list")
    engine = (await call.daemon.info()).engine
    question = {"engine_socket": engine, "ports": ports, "has_ipv6": bool(body.get("has_ipv6"))}
    try:
        result = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-P", "-m", "swarmctl.exposure"],
            input=json.dumps(question),
            capture_output=True,
            text=True,
            timeout=SECONDS,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise RefusedError(503, f"the check has taken over {SECONDS:.0f} s") from error
    if result.returncode:
        raise RefusedError(503, result.stderr.strip().rpartition("\n")[2] or "the check has failed")
    return answer({"verdicts": json.loads(result.stdout)})
