"""Implements the network driver and the IPAM driver that dockerd calls.

To connect a container, dockerd calls ``RequestAddress`` for each IP version, ``CreateEndpoint`` and
``Join``. The container's namespace may not exist before ``Join`` is answered. So the answer names
an interface of the host, which dockerd moves into the container. As soon as it is there, we
configure the rest and announce the container. After ``Leave``, dockerd moves it back, so it is
deleted only in ``DeleteEndpoint``.

Source: moby ``libnetwork/drivers/remote``, ``libnetwork/ipams/remote``, ``libnetwork/endpoint.go``.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import ipaddress
import re
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import structlog

from agent.dns.redirect import ADDRESS as ENGINE_RESOLVER
from agent.engines.descriptions import Container
from agent.engines.detect import TASK_OPTION
from agent.engines.gateways import GatewayBridge, inherited_servers
from agent.engines.hosts_file import remove_address, unmap_address
from agent.engines.links import (
    SYSCTLS_OPTION,
    name_prefix,
    rename_link,
    sysctl_names,
)
from agent.engines.plugin import NAME, Call
from agent.networks import AttachRequest, NetnsOwner, Networks, NetworksGate
from agent.networks.attachment import Attachment, Exposure
from agent.networks.expected import TaskEndpoint
from agent.watched import wait_for
from swarm.contract import DERIVED_MAC_OPTION, KEPT_MAC_OPTION, SHORT_ID, TASK_LABEL
from swarm.docker.client import EngineError
from swarm.docker.interface_names import NAME_OPTION
from swarm.errors import (
    DeadlineError,
    HostError,
    InvalidArgumentError,
    NotFoundError,
    PermissionDeniedError,
    SwarmError,
    UnavailableError,
)
from swarm.linux.netns import netns_exists
from swarm.linux.peers import below
from swarm.settings import policy
from swarm.settings.ineffective_labels import check_labels, check_mode
from swarm.settings.labels import Place
from swarm.util.backoff import Backoff
from swarm.util.disk import on_disk
from swarm.util.ip import parse_interface

START_SECONDS: Final = 300.0
"""Timeout from ``Join`` until the container has its interface, in seconds (typically 0.3)."""

POLL: Final = 0.01
MAX_NAMESPACE_POLL: Final = 0.05
"""Maximum polling interval for a container's network namespace to appear, in seconds.

Engines before Docker 28 create the namespace after ``Join``. The interval grows with the number of
starting containers. It must stay short, because DNS has to be ready before the command runs.
"""

RESERVATION_SECONDS: Final = 60.0
"""Seconds for which an address stays reserved between ``RequestAddress`` and ``Join``.

An engine that crashes between the two calls never releases the address.
"""

RESUME_SECONDS: Final = 5.0
"""How long the restart of a task's container waits for a new daemon to resume that task."""

RENAME_SECONDS: Final = 5.0
"""Timeout for synchronizing a change of interface name or MAC address with dockerd, in seconds."""

GATEWAY_SECONDS: Final = 60.0
"""Longest time for which a container's command waits for its ``gw0``, in seconds."""

MAX_SETUP_PAUSE: Final = 4.0
"""Longest delay between attempts to finish an endpoint's setup, in seconds."""

POLICY_ATTEMPTS: Final = 8
"""Maximum number of attempts to identify a container that joins a network with a policy."""

INTERFACE_PREFIX: Final = "ov"
MAC_OPTION: Final = "com.docker.network.endpoint.macaddress"
MAX_TEXT: Final = 4096
MAX_LEFT: Final = 4096
"""Maximum number of endpoint removals queued while the node's networks are not running.

Any others are found later by comparing with the engine's list of endpoints.
"""

_FIXED_RESPONSES: Final[Mapping[str, Mapping[str, Any]]] = {
    "Plugin.Activate": {"Implements": ["NetworkDriver", "IpamDriver"]},
    "NetworkDriver.GetCapabilities": {"Scope": "local", "ConnectivityScope": "global"},
    "NetworkDriver.CreateNetwork": {},
    "NetworkDriver.DiscoverNew": {},
    "NetworkDriver.DiscoverDelete": {},
    "NetworkDriver.ProgramExternalConnectivity": {},
    "NetworkDriver.RevokeExternalConnectivity": {},
    "IpamDriver.GetCapabilities": {"RequiresMACAddress": True},
    "IpamDriver.GetDefaultAddressSpaces": {
        "LocalDefaultAddressSpace": NAME,
        "GlobalDefaultAddressSpace": NAME,
    },
    "IpamDriver.ReleasePool": {},
}
"""Fixed responses to driver calls that need no handler, by call name."""

log = structlog.get_logger(component="engines")


@dataclass(slots=True, kw_only=True)
class _PendingEndpoint:
    """An endpoint whose addresses dockerd has requested, and which has not joined yet.

    Attributes:
        id: the reservation's ID. It is empty for a task, which has its addresses already.
        networks: the instance that holds the reservation.
        endpoint_id: empty until dockerd has created the endpoint.
        interface: the interface name that the user has chosen, if any.
        sysctls: the interface's sysctls that the user has set.
        final_mac: replaces ``mac``, which dockerd chose, once it has set the interface up. If it is
            empty, it is derived from the IP address.
    """

    id: str
    networks: Networks
    task: TaskEndpoint | None = None
    network_id: str
    mac: str
    addresses: tuple[str, ...]
    endpoint_id: str = ""
    interface: str = ""
    sysctls: tuple[str, ...] = ()
    final_mac: str = ""
    is_joining: bool = False

    def address(self, version: int) -> str:
        """Return the reserved IPv4 or IPv6 address in CIDR form, or an empty string."""
        for address in self.addresses:
            if parse_interface(address).version == version:
                return address
        return ""


@dataclass(slots=True)
class _Setup:
    """The last changes to an interface, which follow dockerd's and precede the container's command.

    ``name`` is the name that the user chose, if any. dockerd may ignore it. ``seconds`` limits
    how long the command waits.
    """

    name: str
    netns: str
    seconds: float
    may_begin: asyncio.Event = field(default_factory=asyncio.Event)
    has_ended: asyncio.Event = field(default_factory=asyncio.Event)


class Driver:
    """The ``overswarm`` network and IPAM driver for one Docker engine.

    Args:
        gate: provides this node's networks while they are running. Only new addresses need them.
        joining: returns a container that is being connected, given the ids of Docker's network and
            endpoint, and its namespace; None if it is not known yet.
        settled: is called with the ids of Docker's network and the endpoint once the container has
            its interface.
        removing: is called with the ID of a network that dockerd is removing.
        data_root: returns the directory of dockerd's files, below ``root``.
        name_servers: returns the DNS servers in dockerd's configuration.
        group: owns the tasks that wait for interfaces.
        await_link: waits for an interface with a MAC address in a namespace, and returns its name.
        bridge: decides which containers use Docker's gateway bridge.
        checks_mac: returns whether dockerd fails if a MAC address changes while it sets a link up.

    Attributes:
        root: dockerd's root directory.
        turned_away: set when a container got no address because no manager answered.
    """

    def __init__(
        self,
        gate: NetworksGate,
        *,
        joining: Callable[[str, str, str], Awaitable[Container | None]],
        settled: Callable[[str, str], Awaitable[None]],
        removing: Callable[[str], Awaitable[None]],
        data_root: Callable[[], Awaitable[str]],
        name_servers: Callable[[], Awaitable[tuple[str, ...]]],
        group: asyncio.TaskGroup,
        await_link: Callable[[str, str], Awaitable[str]],
        bridge: GatewayBridge,
        checks_mac: Callable[[], bool],
    ) -> None:
        self.root = Path("/")
        self.turned_away = asyncio.Event()
        self._gate = gate
        self._left: deque[str] = deque(maxlen=MAX_LEFT)
        self._joining = joining
        self._settled = settled
        self._removing = removing
        self._data_root = data_root
        self._name_servers = name_servers
        self._checks_mac = checks_mac
        self._group = group
        self._await_link = await_link
        self._bridge = bridge
        self._pending: list[_PendingEndpoint] = []
        self._waiting: dict[str, asyncio.Task[None]] = {}
        self._setups: dict[str, _Setup] = {}
        self._mac_changes: dict[str, asyncio.Event] = {}  # set once dockerd is done with the link

    @property
    def calls(self) -> Mapping[str, Call]:
        """The handler for each driver call, by call name."""
        return {
            **{name: partial(_answer, answer) for name, answer in _FIXED_RESPONSES.items()},
            "IpamDriver.RequestPool": self._request_pool,
            "IpamDriver.RequestAddress": self._request_address,
            "IpamDriver.ReleaseAddress": self._release_address,
            "NetworkDriver.DeleteNetwork": self._delete_network,
            "NetworkDriver.CreateEndpoint": self._create_endpoint,
            "NetworkDriver.DeleteEndpoint": self._delete_endpoint,
            "NetworkDriver.Join": self._join,
            "NetworkDriver.EndpointOperInfo": self._describe_endpoint,
            "NetworkDriver.Leave": self._leave,
        }

    async def _delete_network(self, request: Mapping[str, Any]) -> Mapping[str, Any]:
        await self._removing(_text(request, "NetworkID"))
        return {}

    # -- addresses -----------------------------------------------------------------------------

    async def _request_pool(self, request: Mapping[str, Any]) -> Mapping[str, Any]:
        network_id = _text(request.get("Options") or {}, "network")
        pool = _text(request, "Pool")
        if not network_id or not pool:
            raise InvalidArgumentError(
                "create the network with 'swarm network create --attachable' on a manager; "
                "it is then available on every engine"
            )
        return {"PoolID": f"{network_id}/{pool}", "Pool": pool, "Data": {}}

    async def _request_address(self, request: Mapping[str, Any]) -> Mapping[str, Any]:
        options = request.get("Options") or {}
        network_id, subnet = _pool(request)
        wanted = _text(request, "Address").partition("/")[0]
        if _text(options, "RequestAddressType") == "com.docker.network.gateway":
            return {"Address": f"{wanted or subnet[1]}/{subnet.prefixlen}", "Data": {}}
        mac = _text(options, MAC_OPTION).lower()
        try:
            pending = await self._reserve(network_id, subnet.version, wanted, mac)
        except (UnavailableError, DeadlineError):
            self.turned_away.set()
            raise
        address = pending.address(subnet.version)
        if not address:
            self._drop(pending)
            raise NotFoundError(f"the network has no IPv{subnet.version} addresses")
        return {"Address": address, "Data": {}}

    async def _reserve(
        self, network_id: str, version: int, wanted: str, mac: str
    ) -> _PendingEndpoint:
        """Find or create the pending endpoint for a ``RequestAddress`` call.

        One reservation covers both IP versions, although dockerd requests each separately.
        """
        networks = await self._gate.require()
        pending = self._find_pending(
            lambda held: mac != "" and (held.network_id, held.mac) == (network_id, mac)
        )
        task = None
        if pending is not None:
            address = pending.address(version)
            if pending.task or (address and wanted in {"", address.partition("/")[0]}):
                return pending
            # dockerd has the other address already, so that one has to stay.
            other_version = 6 if version == 4 else 4
            other = pending.address(other_version).partition("/")[0]
            self._pending.remove(pending)
            both = tuple(filter(None, (other, wanted)))
            reservation_id, addresses = await networks.reservations.replace(
                pending.id, network_id, both
            )
        elif (task := await _unconnected_task(networks, network_id, wanted)) is not None:
            reservation_id, addresses = "", task.addresses
        else:
            fixed = (wanted,) if wanted else ()
            reservation_id, addresses = await networks.reservations.obtain(network_id, fixed)
        pending = _PendingEndpoint(
            id=reservation_id,
            networks=networks,
            task=task,
            network_id=network_id,
            mac=mac,
            addresses=addresses,
        )
        self._pending.append(pending)
        asyncio.get_running_loop().call_later(RESERVATION_SECONDS, self._expire, pending)
        return pending

    async def _release_address(self, request: Mapping[str, Any]) -> Mapping[str, Any]:
        network_id, subnet = _pool(request)
        ip = _text(request, "Address").partition("/")[0]

        def has_address(pending: _PendingEndpoint) -> bool:
            if pending.network_id != network_id:
                return False
            return pending.address(subnet.version).partition("/")[0] == ip

        pending = self._find_pending(has_address)
        if pending is not None:
            self._drop(pending)
        return {}

    def _find_pending(
        self, condition: Callable[[_PendingEndpoint], bool]
    ) -> _PendingEndpoint | None:
        # A reservation ends when the Networks instance that holds it stops.
        self._pending = [held for held in self._pending if held.networks is self._gate.current]
        return next((pending for pending in self._pending if condition(pending)), None)

    def _expire(self, pending: _PendingEndpoint) -> None:
        if self._find_pending(lambda held: held is pending) and not pending.is_joining:
            log.warning("reservation.expired", addresses=pending.addresses)
            self._drop(pending)
            self.turned_away.set()  # The reservation may have blocked its container's address.

    def _drop(self, pending: _PendingEndpoint) -> None:
        self._pending.remove(pending)
        pending.networks.reservations.release(pending.id)

    # -- endpoints -----------------------------------------------------------------------------

    async def _create_endpoint(self, request: Mapping[str, Any]) -> Mapping[str, Any]:
        interface = request.get("Interface") or {}
        mac = _text(interface, "MacAddress").lower()
        addresses = {_text(interface, key) for key in ("Address", "AddressIPv6")} - {""}
        pending = self._find_pending(
            lambda held: addresses <= set(held.addresses) and mac in {"", held.mac}
        )
        if pending is None or not addresses:
            raise self._reservation_lost()
        options = request.get("Options") or {}
        if pending.task and _text(options, TASK_OPTION) != pending.task.task_id:
            raise PermissionDeniedError(f"the address belongs to task {pending.task.task_id}")
        pending.endpoint_id = _text(request, "EndpointID")
        pending.interface = _text(options, NAME_OPTION)
        pending.sysctls = sysctl_names(options.get(SYSCTLS_OPTION))
        pending.final_mac = _final_mac(options, pending.mac)
        return {"Interface": {} if mac else {"MacAddress": pending.mac}}

    async def _join(self, request: Mapping[str, Any]) -> Mapping[str, Any]:
        endpoint_id = _text(request, "EndpointID")
        docker_network = _text(request, "NetworkID")
        pending = self._find_pending(lambda held: held.endpoint_id == endpoint_id)
        if pending is None:
            raise self._reservation_lost()
        pending.is_joining = True
        netns = str(below(self.root, _text(request, "SandboxKey")))
        networks = pending.networks
        task = pending.task
        interface = INTERFACE_PREFIX + endpoint_id[:SHORT_ID]
        container = None
        if task is None:
            container = await self._container(pending, netns, docker_network, endpoint_id)
            if container is not None and container.is_new:  # An older one must keep starting.
                _check_restrictions(container, pending)
            wanted = AttachRequest(
                target=pending.network_id,
                container_id=container.id if container else _placeholder_id(netns),
                container_name=container.name if container else endpoint_id[:SHORT_ID],
                netns=netns,
                outbound=False,
                labels=container.labels if container else None,
            )
        else:
            wanted = task.request
        # Docker's resolver forwards queries from inside the container, where outbound rules would
        # block them.
        upstreams: tuple[str, ...] = (ENGINE_RESOLVER,)
        if policy.OUTBOUND in (wanted.labels or ()):
            upstreams = wanted.upstreams or await self._name_servers()
        wanted = replace(
            wanted,
            netns=netns,
            interface=interface,
            mac=pending.final_mac,
            owner=NetnsOwner.DOCKER,
            upstreams=upstreams,
            endpoint_id=endpoint_id,
        )
        wanted = await self._choose_gateway(pending, wanted, request.get("Options"))
        if task is None:
            attachment = await networks.connector.attach_reserved(wanted, pending.id)
        else:
            attachment = await networks.connector.attach_task(wanted, task.task_id, task.assigned)
        self._pending = [held for held in self._pending if held is not pending]
        if pending.sysctls:
            await networks.editor.change(endpoint_id, user_sysctls=pending.sysctls)
        if container is not None and endpoint_id in container.aliases:
            await networks.editor.change(endpoint_id, **container.fields_of(endpoint_id))
        changes_mac = pending.mac not in {"", attachment.mac}
        if changes_mac and self._checks_mac():
            self._mac_changes[endpoint_id] = asyncio.Event()
        self.await_interface(networks, docker_network, attachment, pending.mac)
        # With DstName, Docker 29.8 would also apply a name that is taken or reserved.
        names = {"SrcName": interface, "DstPrefix": name_prefix(pending.interface, endpoint_id)}
        # On a bridged network, the command may begin by rearranging the interface.
        is_bridged = networks.network_of(attachment).overlay.l2
        sets_mac = changes_mac and pending.final_mac
        if pending.interface or is_bridged or sets_mac or wanted.is_overflow:
            seconds = GATEWAY_SECONDS if wanted.is_overflow else RENAME_SECONDS
            self._setups[endpoint_id] = _Setup(pending.interface, netns, seconds)
        answer = {"InterfaceName": names, "StaticRoutes": []}
        own_gateway = wanted.is_overflow or networks.expected.has_outbound(wanted.container_id)
        return {**answer, "DisableGatewayService": own_gateway}

    async def _choose_gateway(
        self, pending: _PendingEndpoint, wanted: AttachRequest, options: object
    ) -> AttachRequest:
        """Add outbound access to a request, if Docker's gateway bridge has no room for it."""
        networks = pending.networks
        task = pending.task
        assigned = task.assigned if task else networks.reservations[pending.id].networks[0]
        if assigned.network.spec.internal or networks.expected.has_outbound(wanted.container_id):
            return wanted
        others = networks.external_endpoints(Path(wanted.netns).name)
        if not await self._bridge.overflows(wanted.endpoint_id, wanted.netns, options, others):
            return wanted
        upstreams = wanted.upstreams
        if not await self._name_servers():
            containers = self.root / (await self._data_root()).lstrip("/") / "containers"
            own = containers / wanted.container_id
            upstreams += await on_disk(inherited_servers, self.root, own)
        return replace(wanted, outbound=True, is_overflow=True, upstreams=upstreams)

    async def _describe_endpoint(self, request: Mapping[str, Any]) -> Mapping[str, Any]:
        """Handle ``EndpointOperInfo`` by making the final changes to a container's interface.

        Docker 28 and later make this call after setting the interface up and before running the
        container's command.
        """
        endpoint_id = _text(request, "EndpointID")
        self._bridge.settled(endpoint_id)
        if may_change := self._mac_changes.get(endpoint_id):
            may_change.set()
        await self._edit_hosts_file(endpoint_id, unmap_address)
        setup = self._setups.get(endpoint_id)
        if setup is not None and netns_exists(setup.netns):
            setup.may_begin.set()
            await wait_for(setup.has_ended, setup.seconds)
        return {"Value": {}}

    async def _edit_hosts_file(
        self, endpoint_id: str, edit: Callable[[Path, str, str], None]
    ) -> None:
        networks = self._gate.current
        if networks is None:
            return
        if attachment := networks.attachment(endpoint_id):
            ip = attachment.ips[0]
            if ip.version == 4:
                containers = self.root / (await self._data_root()).lstrip("/") / "containers"
                await on_disk(edit, containers, attachment.container_id, str(ip))

    def _reservation_lost(self) -> SwarmError:
        self.turned_away.set()
        return NotFoundError("the container's address is no longer reserved: start it again")

    async def _container(
        self, pending: _PendingEndpoint, netns: str, docker_network: str, endpoint_id: str
    ) -> Container | None:
        """Return the container that owns a network namespace, or None if it is not known yet.

        All endpoints of a container share its ID, so none is identified before the others.
        """
        for sibling in pending.networks.sandbox_attachments(Path(netns).name):
            if sibling.owner is not NetnsOwner.DOCKER or sibling.netns != netns:
                continue
            if sibling.labels is None:
                return None
            if sibling.service is None:
                container = await self._joining(docker_network, endpoint_id, netns)
                if container is not None and container.id == sibling.container_id:
                    return replace(container, labels=sibling.labels)
            name = sibling.container_name
            return Container(id=sibling.container_id, name=name, labels=sibling.labels)
        # Under a policy, a container without name and labels has no rights until they are known.
        network = pending.networks.reservations[pending.id].networks[0].network
        is_open = policy.mode_of(network.spec.annotations.labels) is policy.Mode.OPEN
        for _ in range(1 if is_open else POLICY_ATTEMPTS):
            container = await self._joining(docker_network, endpoint_id, netns)
            if container is not None:
                check_docker_labels(container.labels)
                return container
        return None

    async def _leave(self, request: Mapping[str, Any]) -> Mapping[str, Any]:
        """Handle ``Leave`` by preparing the interface for dockerd to move back to the host.

        If that move failed, dockerd would keep listing the interface, which breaks ``docker
        stats``.
        """
        endpoint_id = _text(request, "EndpointID")
        waiting = self._waiting.get(endpoint_id)
        if waiting is not None:
            waiting.cancel()
        networks = self._gate.current
        if networks is not None:
            interface = INTERFACE_PREFIX + endpoint_id[:SHORT_ID]
            await networks.detacher.unless_stalled(
                networks.detacher.hand_back(endpoint_id, interface)
            )
            await self._edit_hosts_file(endpoint_id, remove_address)
        return {}

    async def _delete_endpoint(self, request: Mapping[str, Any]) -> Mapping[str, Any]:
        endpoint_id = _text(request, "EndpointID")
        waiting = self._waiting.get(endpoint_id)
        if waiting is not None:
            waiting.cancel()
        networks = self._gate.current
        self._bridge.settled(endpoint_id)
        if networks is None:
            self._left.append(endpoint_id)
        else:
            await networks.detacher.unless_stalled(networks.detacher.detach(endpoint_id))
        return {}

    async def detach_left(self, networks: Networks) -> None:
        """Detach the endpoints that dockerd removed while the node's networks were down."""
        while self._left:
            await networks.detacher.detach(self._left.popleft())

    def relocate(self, netns: str) -> str:
        """Rebase a namespace path onto dockerd's current root, which a restart may have changed."""
        _, moved, inside = netns.partition("/root/")
        return str(self.root / inside) if moved else netns

    # -- interfaces ----------------------------------------------------------------------------

    def await_interface(
        self, networks: Networks, docker_network: str, attachment: Attachment, mac: str = ""
    ) -> None:
        """Finish configuring an endpoint in the background once its interface is in place.

        ``mac`` is the address that dockerd gives the interface, by default the endpoint's.
        """
        endpoint_id = attachment.endpoint_id
        if endpoint_id not in self._waiting:
            task = self._group.create_task(self._settle(networks, docker_network, attachment, mac))
            self._waiting[endpoint_id] = task
            task.add_done_callback(lambda _: self._waiting.pop(endpoint_id))

    async def _settle(
        self, networks: Networks, docker_network: str, attachment: Attachment, mac: str
    ) -> None:
        # Older engines ask only their gateway bridge for EndpointOperInfo. But they connect a
        # container to it before they create its namespace, and before they let it be inspected.
        try:
            had_netns = netns_exists(attachment.netns)
            async with asyncio.timeout(START_SECONDS):
                while True:  # Poll: there is no notification for a new namespace.
                    netns = self.relocate(attachment.netns)
                    if netns_exists(netns):
                        break
                    await asyncio.sleep(min(POLL * len(self._waiting), MAX_NAMESPACE_POLL))
                if not had_netns:
                    self._bridge.settled(attachment.endpoint_id)
                if netns != attachment.netns:  # it joined before we noticed a restart of dockerd
                    await networks.editor.change(attachment.endpoint_id, netns=netns)
                    attachment = replace(attachment, netns=netns)
                with contextlib.suppress(HostError):  # _finish tries again, and logs the error
                    await networks.editor.refresh_dns(attachment.container_id)
                with contextlib.suppress(SwarmError):  # the task tries again, and reports the error
                    await networks.connector.attach_expected(attachment.container_id)
                name = await self._await_link(attachment.netns, mac or attachment.mac)
                if may_change := self._mac_changes.get(attachment.endpoint_id):
                    await wait_for(may_change, RENAME_SECONDS)
            setup = self._setups.get(attachment.endpoint_id)
            if setup is not None and setup.name not in {"", name}:
                name = await _renamed(attachment, name, setup)
            await self._finish(docker_network, attachment, name)
        except (SwarmError, OSError) as error:
            log.warning(
                "endpoint.unfinished", container=attachment.container_name, reason=str(error)
            )
        finally:
            self._mac_changes.pop(attachment.endpoint_id, None)
            self._end_setup(attachment.endpoint_id)

    async def _finish(self, docker_network: str, attachment: Attachment, interface: str) -> None:
        """Configure an interface that dockerd has moved, and look up its container's names.

        If the kernel or the engine fails, this is repeated for as long as the endpoint exists.
        """
        endpoint_id = attachment.endpoint_id
        backoff = Backoff(1, MAX_SETUP_PAUSE)
        reason = None
        while (networks := self._gate.current) and networks.attachment(endpoint_id):
            try:
                await networks.editor.change(endpoint_id, waiting=False, interface=interface)
                if reason is not None:  # The change may have failed only in its update of DNS.
                    await networks.editor.refresh_dns(attachment.container_id)
                self._end_setup(endpoint_id)
                if attachment.service is None:  # Only standalone containers have unknown names.
                    await self._settled(docker_network, endpoint_id)
                    self._bridge.settled(endpoint_id)
            except (HostError, UnavailableError, EngineError) as error:
                if str(error) != reason:
                    reason = str(error)
                    container = attachment.container_name
                    log.warning("endpoint.delayed", container=container, reason=reason)
                self._end_setup(endpoint_id)  # dockerd must not wait for the next attempt.
                await asyncio.sleep(backoff.failed())
            else:
                return

    def _end_setup(self, endpoint_id: str) -> None:
        setup = self._setups.pop(endpoint_id, None)
        if setup is not None:
            setup.has_ended.set()


def _placeholder_id(netns: str) -> str:
    """Return the key under which a container's endpoints are kept until its ID is known."""
    return hashlib.sha256(netns.encode()).hexdigest()


def _final_mac(options: Mapping[str, Any], from_docker: str) -> str:
    """Return the MAC address that an endpoint's options ask for, or "" for a derived one."""
    if _text(options, DERIVED_MAC_OPTION) == "true":
        return ""
    kept = _text(options, KEPT_MAC_OPTION)
    if not kept or MAC_OPTION in options:
        return from_docker
    digits = re.sub(r"[-:.]", "", kept)
    if not re.fullmatch(r"[0-9a-fA-F]{12}", digits):
        raise InvalidArgumentError(f"{KEPT_MAC_OPTION} must be a MAC address")
    return bytes.fromhex(digits).hex(":")


async def _unconnected_task(networks: Networks, network_id: str, ip: str) -> TaskEndpoint | None:
    """Return the endpoint of a task with this address, unless its container is using it."""
    if not ip:
        return None
    expected = partial(networks.expected.with_address, network_id, ip)
    reservations = networks.reservations
    if expected() is None and await reservations.is_of_running_task(network_id, ip, RESUME_SECONDS):
        await networks.expected.changes.until(expected, RESUME_SECONDS)
    task = expected()
    if task is None:
        return None

    def in_use() -> list[Attachment]:
        attachments = networks.attachments(task.request.container_id)
        return [each for each in attachments if each.network_id == network_id]

    # The endpoint of a run that has ended is no longer announced, and about to be removed.
    if all(networks.network_of(it).exposure(it.endpoint_id) is Exposure.NONE for it in in_use()):
        await networks.store.changes.until(lambda: not in_use(), RESUME_SECONDS)
    return None if in_use() else task


async def _renamed(attachment: Attachment, name: str, setup: _Setup) -> str:
    """Try to rename a container's interface, and return the name that it ends up with."""
    await wait_for(setup.may_begin, RENAME_SECONDS)
    try:
        await asyncio.to_thread(rename_link, attachment.netns, name, setup.name)
    except SwarmError as error:
        log.warning(
            "interface.not_renamed",
            container=attachment.container_name,
            name=name,
            wanted=setup.name,
            reason=str(error),
        )
        return name
    return setup.name


def _check_restrictions(container: Container, pending: _PendingEndpoint) -> None:
    """Raise InvalidArgumentError if a standalone container's restrictions would have no effect."""
    if TASK_LABEL in container.labels:
        return
    check_labels(container.labels, Place.CONTAINER)
    if policy.ALLOW in container.labels:
        check_mode(pending.networks.reservations[pending.id].networks[0].network.spec)


def check_docker_labels(labels: Mapping[str, str]) -> None:
    """Raise InvalidArgumentError if a standalone Docker container has invalid policy labels."""
    policy.check_labels(labels, standalone=True)
    if policy.OUTBOUND in labels:
        raise InvalidArgumentError(
            f"label {policy.OUTBOUND} cannot limit a container of 'docker run', "
            "whose outbound traffic uses Docker's own bridge: "
            "run it as a service, or use an internal network"
        )


async def _answer(constant: Mapping[str, Any], _: object) -> Mapping[str, Any]:
    return constant


def _pool(request: Mapping[str, Any]) -> tuple[str, ipaddress.IPv4Network | ipaddress.IPv6Network]:
    """Parse a request's ``PoolID`` into a network ID and a subnet."""
    network_id, _, subnet = _text(request, "PoolID").partition("/")
    try:
        return network_id, ipaddress.ip_network(subnet)
    except ValueError as error:
        raise InvalidArgumentError(f"the address pool is malformed: {error}") from error


def _text(request: object, key: str) -> str:
    """Return a string field of a JSON object, or an empty string if the field is missing."""
    value = (request.get(key) or "") if isinstance(request, Mapping) else None
    if not isinstance(value, str) or len(value) > MAX_TEXT:
        raise InvalidArgumentError(f"{key} must be a string")
    return value
