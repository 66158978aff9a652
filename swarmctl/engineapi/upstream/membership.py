"""Detects that this node has left its swarm, so that nothing of that swarm reaches the next one."""

from __future__ import annotations

import asyncio
from typing import Final

from swarm.api.overswarm.v1 import local_pb2
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.upstream.daemon import Daemon

_CALL_SECONDS: Final = 86_400.0
_RETRY_SECONDS: Final = 0.5


async def wait_for_leave(daemon: Daemon, node_id: str = "") -> None:
    """Wait until this host is no longer the given node, by default the one that it is now."""
    while True:
        try:
            node_id = node_id or (await daemon.info()).node_id
            request = local_pb2.AwaitLeaveRequest(node_id=node_id)
            await daemon.local.AwaitLeave(request, timeout=_CALL_SECONDS)
        except RefusedError:
            await asyncio.sleep(_RETRY_SECONDS)
        else:
            return
