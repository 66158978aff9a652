"""Connects back to a node to detect whether NAT makes it unreachable for other nodes."""

from __future__ import annotations

import asyncio
import ipaddress
import os
from typing import Final

from manager.rpc.access import Caller
from swarm.api.overswarm.v1 import reachability_pb2 as pb
from swarm.contract import GOSSIP_PORT
from swarm.errors import InvalidArgumentError

CONNECT_SECONDS: Final = 3.5
"""Timeout of a NAT probe, in seconds. It lets TCP send its SYN three times."""


class NatProbe:
    """Tests whether a node accepts connections (``overswarm.v1.Reachability``).

    It only opens a connection to the gossip port, and sends nothing.
    """

    async def Probe(self, request: pb.ProbeRequest, caller: Caller) -> pb.ProbeResponse:
        response = pb.ProbeResponse(source=caller.address)
        if request.address:
            address = node_address_untrusted(request.address)
            try:
                async with asyncio.timeout(CONNECT_SECONDS):
                    _, writer = await asyncio.open_connection(address, GOSSIP_PORT)
            except OSError as error:  # including TimeoutError
                response.error = os.strerror(error.errno).lower() if error.errno else "no answer"
            else:
                writer.close()
        return response


def node_address_untrusted(text: str) -> str:
    """Normalize an IP address, or raise InvalidArgumentError if no other node could have it."""
    try:
        ip = ipaddress.ip_address(text)
    except ValueError:
        raise InvalidArgumentError(f"{text!r:.60} is not an IP address") from None
    special = ip.is_unspecified or ip.is_loopback or ip.is_link_local or ip.is_multicast
    if special or ip.is_reserved or "%" in text:
        raise InvalidArgumentError(f"{ip} cannot be the address of another node")
    return str(ip)
