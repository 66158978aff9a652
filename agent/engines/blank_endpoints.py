"""Endpoints without an interface or an allocated address, for :mod:`agent.engines.refused`.

dockerd tells an IPAM driver nothing about an endpoint but its requested address. So a blank
endpoint asks for the subnet's own address, which no container can have.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from swarm.contract import BLANK_OPTION
from swarm.util.ip import IPNetwork


class BlankEndpoints:
    """Answers dockerd's calls for one blank endpoint at a time, in place of the driver."""

    def __init__(self) -> None:
        self._subnets: Collection[IPNetwork] = ()
        self._endpoint_id: object = None

    @contextlib.contextmanager
    def expect(self, subnets: Collection[IPNetwork]) -> Iterator[dict[str, Any]]:
        """Yield the settings that connect a blank endpoint to a network during the block."""
        self._subnets = subnets
        addresses = {f"IPv{subnet.version}Address": str(subnet[0]) for subnet in subnets}
        try:
            yield {"IPAMConfig": addresses, "DriverOpts": {BLANK_OPTION: "true"}}
        finally:
            self._subnets = ()

    def answer(self, name: str, request: Mapping[str, Any]) -> Mapping[str, Any] | None:
        """Return the response to a driver call, or None if it concerns another endpoint."""
        if not self._subnets:
            return None
        match name:
            case "IpamDriver.RequestAddress":
                for subnet in self._subnets:
                    if request.get("Address") == str(subnet[0]):
                        return {"Address": str(subnet), "Data": {}}
            case "NetworkDriver.CreateEndpoint" if BLANK_OPTION in (request.get("Options") or ()):
                self._endpoint_id = request.get("EndpointID")
                return {"Interface": {}}
            case "NetworkDriver.Join" if request.get("EndpointID") == self._endpoint_id:
                return {"DisableGatewayService": True}
        return None
