"""Serves the CNI plugin's requests on a Unix socket that only root can use."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import structlog

from agent.engines.cni import requests
from agent.engines.cni.requests import ConnectivityError, Request
from agent.engines.cni.restarts import RefusedContainers
from agent.engines.links import has_default_route
from agent.linux.rtnetlink import RTN_UNICAST, RouteSocket
from agent.networks import Attachment, AttachRequest, Networks, NetworksGate
from swarm.errors import (
    HostError,
    InvalidArgumentError,
    InvariantError,
    NotFoundError,
    SwarmError,
    UnavailableError,
    first_error,
)
from swarm.linux.netns import in_netns
from swarm.net.sockets import check_unix_path
from swarm.reports.session import explain_no_session
from swarm.util.ip import IPInterface, IPNetwork

MAX_CALLS: Final = 256
"""Maximum number of CNI requests handled concurrently. Further requests wait."""

READ_TIMEOUT: Final = 10.0

log = structlog.get_logger(component="cni")


class CniServer:
    """Handles CNI and netavark requests to attach and detach containers.

    Args:
        path: socket path.
        gate: provides the node's networks while they are running.
        no_manager: returns why no manager can allocate an address now; empty if one can.

    Attributes:
        refused: the containers whose last attach failed temporarily.
    """

    def __init__(self, path: Path, gate: NetworksGate, *, no_manager: Callable[[], str]) -> None:
        self.refused = RefusedContainers(path)
        self._no_manager = no_manager
        self._path = path
        self._gate = gate
        self._calls = asyncio.Semaphore(MAX_CALLS)

    async def run(self) -> None:
        """Serve until cancelled.

        Raises:
            HostError: the socket cannot be created.
        """
        check_unix_path(self._path)
        async with asyncio.TaskGroup() as group:

            def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                group.create_task(self._serve(reader, writer))

            self._path.unlink(missing_ok=True)
            try:
                server = await asyncio.start_unix_server(accept, self._path, backlog=MAX_CALLS)
                self._path.chmod(0o600)
            except OSError as error:
                raise HostError(f"cannot listen on {self._path}: {error.strerror}") from error
            # Since Python 3.12, "async with" would wait for the calls instead of cancelling them.
            with contextlib.closing(server):
                await asyncio.get_running_loop().create_future()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            async with self._calls:
                async with asyncio.timeout(READ_TIMEOUT):
                    data = await _read(reader)
                writer.write(await self.answer(data))
                await writer.drain()
        except (OSError, TimeoutError) as error:
            log.info("cni.connection.lost", reason=str(error))
        finally:
            writer.close()

    async def answer(self, data: bytes) -> bytes:
        """Handle a raw request. The first byte of the response is the plugin's exit code."""
        fields = requests.fields_untrusted(data)
        content: Mapping[str, Any] = {}
        try:
            fields, content = requests.parse_untrusted(data)
            answer = await self._perform(requests.read_untrusted(fields, content))
        except Exception as failure:
            error = first_error(failure)
            if error is None or isinstance(error, InvariantError):
                log.exception("cni.request.failed")
                error = error or SwarmError(f"internal error: {failure}")
            else:
                command = fields.get("CNI_COMMAND") or fields.get("1")
                log.info("cni.request.refused", reason=str(error), command=command)
            refusal = requests.failure(fields, error, content.get("cniVersion"))
            return b"1" + json.dumps(refusal).encode()
        return b"0" + (b"" if answer is None else json.dumps(answer).encode())

    async def _perform(self, request: Request) -> Mapping[str, Any] | None:
        match request.command:
            case "ADD" if request.attach is not None:
                attachment = await self._add(request.attach)
                overlay = (await self._gate.require()).local.find(attachment.network_id).overlay
                gateways = {subnet.cidr: subnet.gateway for subnet in overlay.subnets}
                return requests.result(request.version, attachment, request.previous, gateways)
            case "DEL":
                # If the networks are not running, the endpoint is released later, once its
                # namespace is found to be gone.
                if networks := await self._gate.wait():
                    detach = networks.detacher.detach_interface(
                        request.container_id, request.interface
                    )
                    await networks.detacher.unless_stalled(detach)
            case "CHECK":
                await self._check(request)
            case "GC":
                # Other runtimes may share the network, so detach only containers whose namespace is
                # gone.
                if networks := await self._gate.wait():
                    await networks.detacher.detach_vanished()
            case "STATUS":
                self._require_ready()
            case "create":
                return request.network
            case _:
                raise InvalidArgumentError(f"unknown command {request.command!r:.40}")
        return None

    async def _add(self, request: AttachRequest) -> Attachment:
        try:
            attachment = await _attach(await self._gate.require(), request)
        except SwarmError as error:
            if error.retryable:
                self.refused.add(request.container_id)
            raise
        self.refused.discard(request.container_id)
        return attachment

    async def _check(self, request: Request) -> None:
        attachment = _find(await self._gate.require(), request.container_id, request.interface)
        addresses = requests.expected_addresses(request, attachment)
        routes = requests.expected_routes(request, attachment)
        await asyncio.to_thread(check_interface, attachment, addresses, routes)

    def _require_ready(self) -> None:
        """Raise UnavailableError if a CNI ``ADD`` request would currently fail."""
        if self._gate.current is None:
            raise UnavailableError(
                f"the swarm's networks are not available: {self._gate.status.why_no_networks}"
            )
        if problem := self._gate.status.problem:
            raise ConnectivityError(f"the swarm's networks do not work on this node: {problem}")
        if problem := self._no_manager():
            raise UnavailableError(explain_no_session(problem))


async def _read(reader: asyncio.StreamReader) -> bytes:
    """Read a request until EOF, discarding further data once it exceeds the size limit."""
    data = bytearray()
    while chunk := await reader.read(65536):
        if len(data) <= requests.MAX_REQUEST:
            data += chunk
    return bytes(data)


async def _attach(networks: Networks, request: AttachRequest) -> Attachment:
    """Attach a container, or return its existing endpoint if the request is a repeat.

    The plugin repeats a request if the agent ended before it answered.
    """
    for attachment in networks.attachments(request.container_id):
        if attachment.interface == request.interface:
            if (attachment.netns, attachment.target) == (request.netns, request.target):
                return await networks.connector.complete(attachment)
            # The runtime was killed, and starts the container again in another namespace.
            await networks.detacher.detach_interface(request.container_id, request.interface)
    has_route = await asyncio.to_thread(has_default_route, request.netns)
    return await networks.connector.attach(dataclasses.replace(request, outbound=not has_route))


def _find(networks: Networks, container_id: str, interface: str) -> Attachment:
    for attachment in networks.attachments(container_id):
        if attachment.interface == interface:
            return attachment
    raise NotFoundError(f"the container has no interface {interface} on a swarm network")


def check_interface(
    attachment: Attachment, addresses: set[IPInterface], routes: set[IPNetwork]
) -> None:
    """Verify that a container's interface is up and has the expected addresses and routes.

    Only route destinations are compared, because later plugins may change the table or gateway.
    """
    name = attachment.interface
    with in_netns(attachment.netns), RouteSocket() as netlink:
        link = netlink.link(name)
        if link is None:
            raise NotFoundError(f"interface {name} is missing from the container")
        if not link.up:
            raise HostError(f"interface {name} is down")
        assigned = {address for index, address in netlink.addresses() if index == link.index}
        reached = set()
        for version in {target.version for target in routes}:
            for route in netlink.routes(version):
                if route.kind == RTN_UNICAST:
                    reached.add(route.target)
    if missing := sorted(map(str, addresses - assigned)):
        raise HostError(f"interface {name} lacks the address {', '.join(missing)}")
    if missing := sorted(map(str, routes - reached)):
        raise HostError(f"the container has no route to {', '.join(missing)}")
