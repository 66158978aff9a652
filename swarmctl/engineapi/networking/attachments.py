"""Asks the managers whether a standalone container may join a network, as dockerd's swarm does."""

from __future__ import annotations

from collections.abc import Iterable

from swarm.api.overswarm.v1 import local_pb2
from swarmctl.engineapi.errors import RefusedError, not_found
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.upstream.daemon import JOIN_TIMEOUT


def not_attachable(name: str, advice: str = "") -> RefusedError:
    """Return dockerd's error for a network that only services may use."""
    text = (
        f"Could not attach to network {name}: rpc error: code = PermissionDenied desc ="
        f" network {name} not manually attachable"
    )
    return RefusedError(403, f"{text}. {advice}" if advice else text)


async def find_refusal(
    call: Call, network: str, addresses: Iterable[str] = (), *, seconds: float = JOIN_TIMEOUT
) -> RefusedError | None:
    """Return the error that joining a network would have now, if any."""
    if not network.isascii():  # It may not be valid UTF-8.
        return not_found("network", network)
    request = local_pb2.CheckAttachmentRequest(network=network, addresses=addresses)
    try:
        await call.daemon.local.CheckAttachment(request, timeout=seconds)
    except RefusedError as error:
        return error
    return None
