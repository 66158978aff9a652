"""A node whose session, gossip, data plane and DNS are fakes, for tests of ``agent.networks``."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from agent.dataplane.key_exchange import KeyExchange
from agent.dataplane.model import (
    LocalEndpoint,
    OverlayNetwork,
    ReconcileFailure,
    ReconcileReport,
    RemoteEndpoint,
    VxlanCounters,
    WantedState,
)
from agent.dns.names import NameTable
from agent.gossip import ChangeKind, MemberState, TableChange
from agent.gossip.records import (
    ENDPOINT_TABLE,
    PEER_TABLE,
    EndpointRecord,
    PeerRecord,
    decode_endpoint_untrusted,
    decode_peer_untrusted,
)
from agent.networks import AttachRequest, LocalNetwork, Networks, NetworkService, ServiceConfig
from agent.networks.current import CurrentNetworks
from agent.networks.files import NetworkFiles
from agent.networks.index import AttachmentIndex
from agent.places import HOST
from agent.runtime.watcher import ContainerWatcher
from agent.watched import ChangedKeys, Changes
from swarm import model
from swarm.errors import (
    NotFoundError,
    SwarmError,
    UnimplementedError,
)
from swarm.linux.nftables import Nftables
from swarm.model import (
    Annotations,
    Driver,
    IPAMConfig,
    IPAMFamily,
    IPAMOptions,
    NetworkAttachment,
    NetworkAttachmentSpec,
    NetworkSpec,
    Task,
    TaskSpec,
    TaskState,
    TaskStatus,
)
from swarm.presence import LiveTasks
from swarm.util.ip import IPAddress

VTEP = ipaddress.ip_address("192.0.2.10")
CONTAINER = "c" * 64


def network(number: int = 1, **options: str) -> model.Network:
    return model.Network(
        id=f"net{number}" + "0" * 21,
        spec=NetworkSpec(annotations=Annotations(name=f"backend{number}"), attachable=True),
        driver_state=Driver(
            name="overlay",
            options={
                "com.docker.network.driver.overlay.vxlanid_list": str(4096 + number),
                **options,
            },
        ),
        ipam=IPAMOptions(
            driver=Driver(name="default"),
            configs=(
                IPAMConfig(
                    family=IPAMFamily.IPV4, subnet=f"10.0.{number}.0/24", gateway=f"10.0.{number}.1"
                ),
            ),
        ),
    )


Log = list[tuple[Any, ...]]


@dataclass
class FakeSession:
    log: Log
    networks: dict[str, model.Network] = field(default_factory=dict)
    last_error: str = ""
    known: dict[str, Task] = field(default_factory=dict)
    statuses: dict[str, TaskState] = field(default_factory=dict)
    errors: list[SwarmError] = field(default_factory=list)
    detach_errors: list[SwarmError] = field(default_factory=list)
    delay: bool = False
    delayed: list[Task] = field(default_factory=list)
    assigned: Callable[[Task], None] = lambda _: None
    up: asyncio.Event = field(default_factory=asyncio.Event)
    next_host: int = 2
    changes: Changes = field(default_factory=Changes)
    changed_tasks: ChangedKeys = field(default_factory=ChangedKeys)
    has_all_tasks: bool = False
    live_tasks: LiveTasks = field(default_factory=LiveTasks)
    unconfirmed_services: frozenset[str] = frozenset()

    async def active(self, *, urgent: bool = False) -> None:
        await self.up.wait()

    async def follow(self, read: Any, ended: Callable[[SwarmError], None] = lambda _: None) -> None:
        await self.active()
        ended(UnimplementedError("these managers have no streams"))
        await asyncio.Future()

    def task(self, task_id: str) -> Task | None:
        return self.known.get(task_id)

    def tasks(self) -> tuple[Task, ...]:
        return tuple(self.known.values())

    def report(self, task_id: str, status: TaskStatus) -> None:
        self.statuses[task_id] = status.state
        self.log.append(("report", task_id, status.state.name))

    def forget(self, task_id: str) -> None:
        self.statuses.pop(task_id, None)

    async def attach_network(
        self, target: str, container_id: str, addresses: tuple[str, ...] = ()
    ) -> str:
        await asyncio.sleep(0)
        if self.errors:
            raise self.errors.pop(0)
        found = [n for n in self.networks.values() if target in {n.id, n.spec.annotations.name}]
        if not found:
            raise NotFoundError(f"network {target} not found")
        prefix = found[0].ipam.configs[0].subnet.rsplit(".", 1)[0]  # type: ignore[union-attr]
        address = addresses[0] if addresses else f"{prefix}.{self.next_host}"
        task_id = f"task{self.next_host}"
        self.next_host += 1
        task = Task(
            id=task_id,
            node_id="n1",
            spec=TaskSpec(attachment=NetworkAttachmentSpec(container_id=container_id)),
            status=TaskStatus(state=TaskState.ASSIGNED),
            desired_state=TaskState.RUNNING,
            networks=(NetworkAttachment(network=found[0], addresses=(f"{address}/24",)),),
        )
        self.log.append(("allocate", target, addresses))
        if self.delay:
            self.delayed.append(task)
        else:
            self.assign(task)
            for _ in range(5):  # the event arrives before the answer
                await asyncio.sleep(0)
        return task_id

    def assign(self, task: Task) -> None:
        self.known[task.id] = task
        self.assigned(task)

    async def detach_network(self, attachment_id: str) -> None:
        if self.detach_errors:
            raise self.detach_errors.pop(0)
        self.log.append(("release", attachment_id))
        self.known.pop(attachment_id, None)


@dataclass
class FakeGossip:
    log: Log
    node_name: str = "self"
    states: dict[str, MemberState] = field(default_factory=dict)
    joined: set[str] = field(default_factory=set)
    entries: dict[tuple[str, str, str], bytes] = field(default_factory=dict)

    def knows(self, name: str) -> bool:
        return name in self.states

    def suspects(self, name: str) -> bool:
        return self.states.get(name) is MemberState.SUSPECT

    def failed_host(self, name: str) -> str | None:
        return "192.0.2.1" if self.states.get(name) is MemberState.DEAD else None

    def join_network(self, network: str) -> None:
        if network not in self.joined:
            self.log.append(("join", network))
        self.joined.add(network)

    def leave_network(self, network: str) -> None:
        self.joined.discard(network)
        self.log.append(("leave", network))

    def put(self, table: str, network: str, key: str, value: bytes) -> None:
        assert network in self.joined
        if self.entries.get((table, network, key)) != value:
            self.entries[table, network, key] = value
            self.log.append(("put", table))

    def delete(self, table: str, network: str, key: str) -> None:
        if self.entries.pop((table, network, key), None) is not None:
            self.log.append(("delete", table))


class FakeLiveness:
    """All peers are reachable."""

    def watch(self, changed: Callable[[], None]) -> None:
        pass

    def unreachable(self, *, encrypted: bool) -> dict:
        return {}


@dataclass
class FakeDataplane:
    log: Log
    networks: dict[str, OverlayNetwork] = field(default_factory=dict)
    endpoints: dict[str, LocalEndpoint] = field(default_factory=dict)
    peers: dict[tuple[str, IPAddress], RemoteEndpoint] = field(default_factory=dict)
    errors: dict[str, list[SwarmError]] = field(default_factory=dict)
    updated: asyncio.Event = field(default_factory=asyncio.Event)
    kernel: set[str] = field(default_factory=set)
    wanted: WantedState | None = None
    unrepaired: str = ""
    key_exchange: KeyExchange = field(default_factory=lambda: KeyExchange(None, None, None))
    failed: tuple[ReconcileFailure, ...] = ()
    intact_networks: set[str] = field(default_factory=set)
    alive: set[IPAddress] = field(default_factory=set)
    """The nodes whose kernels answer."""
    liveness_probes: int = 0
    esp_in_udp: bool = True
    stalled_seconds: float = 0.0
    liveness: FakeLiveness = field(default_factory=FakeLiveness)

    async def set_routes(self, network_id, routes) -> None:
        """Accept the routes, which a background task sets if a test runs long enough."""

    async def answering(self, vteps: set[IPAddress]) -> set[IPAddress]:
        await asyncio.sleep(0.001)
        self.liveness_probes += 1
        return vteps & self.alive

    def _check(self, step: str) -> None:
        if self.errors.get(step):
            raise self.errors[step].pop(0)

    async def put_network(self, network: OverlayNetwork) -> None:
        await asyncio.sleep(0)
        self._check("put_network")
        self.networks[network.id] = network
        self.log.append(("put_network", network.id))

    async def remove_network(self, network_id: str) -> None:
        await asyncio.sleep(0)
        assert not [e for e in self.endpoints.values() if e.network_id == network_id]
        self.networks.pop(network_id, None)
        self.peers = {k: v for k, v in self.peers.items() if k[0] != network_id}
        self.log.append(("remove_network", network_id))

    async def attach(self, endpoint: LocalEndpoint) -> None:
        await asyncio.sleep(0)
        self._check("attach")
        assert endpoint.network_id in self.networks
        self.endpoints[endpoint.id] = endpoint
        self.log.append(("attach", endpoint.ifname))

    async def settle(self, endpoint: LocalEndpoint) -> None:
        assert endpoint.id in self.endpoints
        self.endpoints[endpoint.id] = endpoint
        self.log.append(("settle", endpoint.ifname))

    async def disable_forwarding(self) -> None:
        self.log.append(("forward",))

    async def detach(self, endpoint_id: str) -> None:
        await asyncio.sleep(0)
        self.endpoints.pop(endpoint_id, None)
        self.log.append(("detach",))

    async def change_remote_endpoints(
        self, network_id: str, changes: Mapping[IPAddress, RemoteEndpoint | None]
    ) -> tuple[ReconcileFailure, ...]:
        refused = []
        for ip, peer in changes.items():
            if self.errors.get("peer"):
                text = str(self.errors["peer"].pop())
                refused.append(ReconcileFailure(kind="peer", id=str(ip), text=text))
            elif peer is None:
                self.peers.pop((network_id, ip), None)
            else:
                self.peers[network_id, ip] = peer
        self.updated.set()
        return tuple(refused)

    async def reconcile(self, wanted: WantedState, *, defer: bool) -> ReconcileReport:
        self.wanted = wanted
        self.networks = {each.id: each for each in wanted.networks}
        gone = tuple(each.id for each in wanted.endpoints if each.id not in self.kernel)
        self.endpoints = {each.id: each for each in wanted.endpoints if each.id in self.kernel}
        self.peers = {(each.network_id, each.ip): each for each in wanted.peers}
        return ReconcileReport(adopted=tuple(self.endpoints), gone=gone, failed=self.failed)

    async def take_over(self, network_id: str, endpoint_ids: Any = ()) -> None:
        """Nothing is deferred."""

    async def continue_takeover(self) -> ReconcileReport:
        return ReconcileReport()

    async def counters(self, network_id: str) -> VxlanCounters:
        raise NotFoundError(network_id)

    async def outbound_addresses(self, endpoint_id: str) -> tuple[ipaddress.IPv4Address, ...]:
        found = self.endpoints.get(endpoint_id)
        return (ipaddress.IPv4Address("172.30.0.2"),) if found and found.default_route else ()

    def watch(self, callback: Callable[[str], None]) -> None:
        """Nothing changes this kernel."""

    watch_drift = watch

    async def run_in(self, network_id: str, step: Callable[[Nftables], Any]) -> Any:
        if network_id != HOST:
            raise NotFoundError(network_id)

    async def task_addresses(self, network_id):
        return {}

    async def tables(self, method: Any, place: str, *arguments: Any) -> None:
        if place != HOST:
            raise NotFoundError(place)

    async def disconnect_mesh(self) -> None:
        """It was never connected."""

    async def change_vips(self, network_id: str, add: Any, drop: Any) -> None:
        raise NotFoundError(network_id)


@dataclass
class FakeDns:
    log: Log
    names: NameTable = field(default_factory=NameTable)
    served: dict[str, tuple[str, ...]] = field(default_factory=dict)
    upstreams: dict[str, tuple[str, ...]] = field(default_factory=dict)
    links: dict[str, Any] = field(default_factory=dict)
    services: dict[str, str] = field(default_factory=dict)
    errors: list[SwarmError] = field(default_factory=list)

    async def serve(
        self,
        key: str,
        netns_path: str,
        *,
        networks: tuple[str, ...],
        upstreams: tuple[str, ...] = (),
        replaces: tuple[str, ...] = (),
        admit: object = None,
        service_id: str = "",
        links: Any = None,
        awaits_links: bool = False,
    ) -> None:
        await asyncio.sleep(0)
        if key not in self.served:
            if self.errors:
                raise self.errors.pop(0)
            self.log.append(("start_dns",))
        self.served[key] = networks
        self.upstreams[key] = upstreams
        self.services[key] = service_id
        self.links[key] = None if awaits_links else links

    async def rename(self, old: str, new: str) -> None:
        self.served[new] = self.served.pop(old)

    def restored(self) -> None:
        """There is no keeper."""

    async def stop(self, key: str) -> None:
        self.served.pop(key, None)
        self.log.append(("stop_dns",))


@dataclass
class SampleNode:
    """One node; each ``start`` is a start of its agent."""

    path: Path
    log: Log = field(default_factory=list)

    def __post_init__(self) -> None:
        self.run = NetworkFiles(self.path)
        self.session = FakeSession(self.log)
        self.session.up.set()
        self.gossip = FakeGossip(self.log)
        self.dataplane = FakeDataplane(self.log)
        self.dns = FakeDns(self.log)
        self.names = self.dns.names
        self.node: model.Node | None = None
        self.engine = None
        self.empty_namespaces: set[str] = set()
        for number in (1, 2):
            self.session.networks[f"backend{number}"] = network(number)

    @contextlib.asynccontextmanager
    async def start(self, *, gossip: bool = True) -> AsyncIterator[Networks]:
        self.service = NetworkService(
            vtep=VTEP,
            session=self.session,
            dataplane=self.dataplane,
            dns=self.dns,
            run_dir=self.path,
            node=self.node,
            keeper=None,
            watcher=ContainerWatcher(self.engine, find_empty=lambda _: self.empty_namespaces),
        )
        networks = self.service.networks
        self.balancer = networks.local.balancer
        self.session.assigned = self.service.events.task_assigned
        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            running = group.create_task(self.service.run(lambda _: None))
            await networks.local.restored.wait()
            if gossip:
                networks.local.set_gossip(self.gossip)
            yield networks
            running.cancel()

    def restarted(self) -> SampleNode:
        """Return the node after an agent restart; the kernel and the manager keep their state."""
        fresh = SampleNode(self.path)
        fresh.session.known = self.session.known
        fresh.session.next_host = self.session.next_host
        fresh.dataplane.kernel = set(self.dataplane.endpoints)
        return fresh


def local_network(of: model.Network, **arguments: Any) -> LocalNetwork:
    """Return a network whose changes nothing follows."""
    unwired = {"routes_changed": lambda: None, "own_changed": lambda _: None}
    return LocalNetwork(of, index=AttachmentIndex(), **unwired | arguments)


def current_networks(running: Any = None, adopted: Callable[[], int] = int) -> CurrentNetworks:
    return CurrentNetworks(running, changed=lambda: None, adopted=adopted)


def request(target: str = "backend1", **changes: Any) -> AttachRequest:
    values: dict[str, Any] = {
        "target": target,
        "container_id": CONTAINER,
        "container_name": "web",
        "netns": "/proc/1/ns/net",
    }
    return AttachRequest(**{**values, **changes})


def peer_change(
    key: str, ip: str, *, owner: str = "other", vtep: str = "192.0.2.20", kind: str = "create"
) -> TableChange:
    last = int(ip.partition("/")[0].rpartition(".")[2])
    record = PeerRecord(
        endpoint_ip=ip, endpoint_mac=f"02:42:0a:00:01:{last:02x}", tunnel_endpoint_ip=vtep
    )
    return TableChange(
        kind=ChangeKind(kind),
        table=PEER_TABLE,
        network=network().id,
        key=key,
        owner=owner,
        value=record.encode(),
    )


def name_change(key: str, name: str, ip: str, *, kind: str = "create") -> TableChange:
    return TableChange(
        kind=ChangeKind(kind),
        table=ENDPOINT_TABLE,
        network=network().id,
        key=key,
        owner="other",
        value=EndpointRecord(name=name, endpoint_ip=ip).encode(),
    )


VIP = ipaddress.ip_address("10.0.1.200")


def service_request(**changes: Any) -> AttachRequest:
    part = ServiceConfig(
        service_id="s1", service_name="web", virtual_ips=(str(VIP),), aliases=("www",)
    )
    return request("net1", container_name="web.1.t1", service=part, **changes)


async def service_endpoint(networks: Networks, address: str = "10.0.1.7/24") -> None:
    assigned = NetworkAttachment(network=network(1), addresses=(address,))
    await networks.connector.attach_task(service_request(), "t1", assigned)


def published(world: SampleNode) -> EndpointRecord | None:
    values = [v for (table, _, _), v in world.gossip.entries.items() if table == ENDPOINT_TABLE]
    return decode_endpoint_untrusted(values[0]) if values else None


def ingress_node() -> model.Node:
    base = network(1)
    ingress = replace(base, spec=replace(base.spec, ingress=True))
    return model.Node(
        id="n1", attachments=(NetworkAttachment(network=ingress, addresses=("10.0.1.3/24",)),)
    )


def identities(world: SampleNode) -> list[PeerRecord]:
    return [
        decode_peer_untrusted(value)
        for (table, _, _), value in world.gossip.entries.items()
        if table == PEER_TABLE
    ]
