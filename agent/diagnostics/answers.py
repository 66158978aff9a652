"""Answers diagnostic queries about this node's part of the network."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import platform
import time
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import islice
from typing import Final, TypeVar

from agent.dataplane import Dataplane
from agent.dataplane.drivers.host_routes import describe_routes
from agent.diagnostics.announcements import list_announcements
from agent.diagnostics.connections import Place, connect
from agent.diagnostics.disks import DiskUsage
from agent.diagnostics.endpoints import describe_endpoint, find_clients, parse_address
from agent.diagnostics.foreign_answers import ForeignAnswers, locate
from agent.diagnostics.host_checks import check_host
from agent.diagnostics.inventory import (
    find_compose_services,
    find_listeners,
    find_paths,
    find_volumes,
)
from agent.diagnostics.listeners import listeners
from agent.diagnostics.packet_answers import PacketAnswers
from agent.diagnostics.stalls import find_stalls
from agent.diagnostics.stats import answer_stats
from agent.diagnostics.survey import survey
from agent.diagnostics.tls_port import tls_problems
from agent.diagnostics.traffic import TrafficAnswers
from agent.dns.names import fold
from agent.engines.gateways import OVERFLOW
from agent.engines.project_volumes import find_project_volumes
from agent.flows import FlowRecorder
from agent.gossip.records import EndpointRecord
from agent.gossip.status import missing_hosts
from agent.lifecycle.side_jobs import SIDE_JOBS
from agent.member.certificate import expiry
from agent.member.member import Member
from agent.networks import Attachment, LocalNetwork
from agent.runtime.runtime import Runtime
from swarm.contract import SHORT_ID, VXLAN_PORT
from swarm.errors import InvalidArgumentError, NotFoundError, PreconditionError, SwarmError
from swarm.linux import cgroups
from swarm.release import version
from swarm.reports.facts import (
    ConnectionFacts,
    ConnectQuestion,
    ContainerFacts,
    EndpointFacts,
    Facts,
    ForeignFacts,
    ForeignQuestion,
    HostsQuestion,
    InventoryFacts,
    InventoryQuestion,
    NodeFacts,
    NodeQuestion,
    PathFacts,
    PathQuestion,
    PolicyFacts,
    PolicyQuestion,
    ProbeFacts,
    ProbeQuestion,
    Question,
    StatusFacts,
)
from swarm.reports.problems import Problem, problem_in
from swarm.util.disk import DiskQueue, on_disk
from swarm.util.durations import SECOND
from swarm.util.ip import IPAddress

MAX_ITEMS: Final = 1000
"""Maximum number of references, tunnels or targets in a query, and of endpoints in an answer."""

ENGINE_SECONDS: Final = 2.0
"""How long a slow engine may delay the answer about its node."""

ROUTES_SECONDS: Final = 1.0
"""How long a large routing table may delay that answer."""

_EVERYWHERE: Final = (ipaddress.ip_network("0.0.0.0/0"), ipaddress.ip_network("::/0"))

T = TypeVar("T")


class Answers:
    """Answers diagnostic queries. All except NodeQuestion require the node to be in a swarm.

    All error messages are user-facing.
    """

    def __init__(self, member: Member, runtime: Runtime) -> None:
        self._member = member
        self._runtime = runtime
        self._foreign = ForeignAnswers()
        self._disks = DiskUsage()
        self._container_files = DiskQueue()
        self._packets = PacketAnswers()
        self._traffic = TrafficAnswers()

    def stop_watches(self) -> None:
        """Begin to remove the tables that follow the doctor's test packets."""
        self._packets.watches.stop_all()

    async def answer(self, question: Question) -> Facts:
        if question.project_volumes is not None:
            volumes = await find_project_volumes(self._member.engine, question.project_volumes)
            return Facts(project_volumes=volumes)
        if question.find is not None:
            references = _limited(question.find.references)
            matches = islice(self._find(references), MAX_ITEMS)
            endpoints = [await self._with_listeners(endpoint) for endpoint in matches]
            return Facts(endpoints=tuple(endpoints))
        if question.path is not None:
            return Facts(path=await self._path(question.path))
        if question.policy is not None:
            return Facts(policy=self._policy(question.policy))
        if question.probe is not None:
            return Facts(probes=await self._probe(question.probe))
        if question.connect is not None:
            return Facts(connections=await self._connect(question.connect))
        if question.node is not None:
            return Facts(node=await self._node(question.node))
        if question.status is not None:
            return Facts(status=await self._status())
        if question.hosts is not None:
            return Facts(answering=await self._answering(question.hosts))
        if question.stalls is not None:
            return Facts(stalls=await find_stalls(self._member))
        if question.announcements is not None:
            in_use = list(self._member.networks().local.in_use())
            return Facts(announcements=await list_announcements(in_use, question.announcements))
        if question.inventory is not None:
            return Facts(inventory=await self._inventory(question.inventory))
        if question.foreign is not None:
            return Facts(foreign=await self._foreign_uses(question.foreign))
        if question.flows is not None:
            return await self._flows().answer(question.flows)
        if question.stats is not None:
            return Facts(stats=await answer_stats(question.stats, self._member.networks()))
        return await self._answer_doctor(question)

    async def _answer_doctor(self, question: Question) -> Facts:
        """Answer the queries with which the doctor tests services and other nodes' hosts."""
        member = self._member
        if question.survey is not None:
            networks = member.networks()
            running = member.running.running_tasks() if member.running else []
            _limited(question.survey.task_ids)
            disk = self._container_files
            facts = await survey(networks, member.engine, running, question.survey, disk)
            return Facts(survey=facts)
        if question.clients is not None:
            servers = _limited(question.clients.servers)
            preferred = set(question.clients.preferred)
            return Facts(clients=tuple(find_clients(member.networks().local, servers, preferred)))
        if question.send is not None:
            return Facts(replies=await self._packets.send(member.networks(), question.send))
        if question.watch is not None:
            _limited(question.watch.namespaces)
            run_dir = member.settings.run_dir
            return Facts(
                watch=await self._packets.watch(member.networks(), run_dir, question.watch)
            )
        if question.traffic is not None:
            traffic = await self._traffic.answer(
                member.networks(), self._flows(), member.engine, question.traffic
            )
            return Facts(traffic=traffic)
        if question.host_checks is not None:
            port = member.running.data_path_port if member.running else VXLAN_PORT
            return Facts(host_checks=await check_host(port))
        raise InvalidArgumentError("this node does not support this query: update its agent")

    # -- endpoints ---------------------------------------------------------------------------

    def _find(self, references: Iterable[str]) -> Iterator[EndpointFacts]:
        """Yield the endpoints and containers that match any of the names, addresses or IDs."""
        networks = self._member.networks()
        containers = self._runtime.list()
        states = {container.spec.id: container.state.value for container in containers}
        for reference in references:
            attached = set()
            for network in networks.local.in_use():
                if network.network.spec.ingress:
                    continue  # Containers cannot be addressed on the ingress network.
                for attachment in network.attachments.values():
                    if _matches(
                        reference, _names(attachment), attachment.ips, attachment.container_id
                    ):
                        attached.add(attachment.container_id)
                        default = "starting" if attachment.waiting else "running"
                        state = states.get(attachment.container_id, default)
                        endpoint = describe_endpoint(networks.local, attachment)
                        yield replace(endpoint, reference=reference, state=state)
                yield from _remote(reference, network)
            for container in containers:
                spec = container.spec
                if spec.id not in attached and _matches(reference, [spec.name], (), spec.id):
                    yield EndpointFacts(
                        reference=reference,
                        container_id=spec.id,
                        container=spec.name,
                        state=container.state.value,
                    )

    async def _with_listeners(self, endpoint: EndpointFacts) -> EndpointFacts:
        if endpoint.remote or not endpoint.endpoint_id:
            return endpoint
        try:
            netns = self._attachment(endpoint.endpoint_id).netns
            return replace(endpoint, listeners=await asyncio.to_thread(listeners, netns))
        except SwarmError:
            return endpoint  # the container has just ended

    def _attachment(self, endpoint_id: str) -> Attachment:
        """Look up an attachment by endpoint ID. Its container must have a network namespace."""
        for attachment in self._member.networks().attachments():
            if (
                attachment.endpoint_id == endpoint_id
                and attachment.netns
                and not attachment.waiting
            ):
                return attachment
        raise NotFoundError("the container is not running on this node, or has not started yet")

    # -- paths -------------------------------------------------------------------------------

    async def _path(self, question: PathQuestion) -> PathFacts:
        address = parse_address(question.address)
        return await self._dataplane().examine_path(question.endpoint_id, address)

    def _policy(self, question: PolicyQuestion) -> PolicyFacts | None:
        networks = self._member.networks()
        attachment = self._attachment(question.endpoint_id)
        return networks.local.explain(attachment, parse_address(question.address), question.port)

    async def _probe(self, question: ProbeQuestion) -> tuple[ProbeFacts, ...]:
        vteps = dict.fromkeys(map(parse_address, _limited(question.vteps)))
        running = self._member.running
        port = 0 if running is None else running.data_path_port
        probes = await self._dataplane().examine_tunnels(tuple(vteps))
        return tuple(replace(probe, port=port) for probe in probes)

    async def _answering(self, question: HostsQuestion) -> tuple[str, ...]:
        networks = self._member.networks().local.by_id
        vteps = {}
        for host in _limited(question.hosts):
            network = networks.get(host.network_id)
            if network is not None and (peer := network.remote.get(parse_address(host.address))):
                vteps[host.node_id] = peer.vtep
        answering = await self._dataplane().answering(set(vteps.values()))
        return tuple(node_id for node_id, vtep in vteps.items() if vtep in answering)

    async def _foreign_uses(self, question: ForeignQuestion) -> tuple[ForeignFacts, ...]:
        in_use = self._member.networks().local.in_use()
        networks = [network for network in in_use if not network.network.spec.ingress]
        ids = frozenset(_limited(question.endpoint_ids))
        if question.address:
            return await locate(networks, ids, parse_address(question.address))
        return await self._foreign.dropped(self._dataplane(), networks, ids)

    def _dataplane(self) -> Dataplane:
        self._member.networks()  # raises unless this node is in a cluster and ready
        running = self._member.running
        if running is None or running.dataplane is None:
            raise PreconditionError("this node's networks are not ready")
        return running.dataplane

    def _flows(self) -> FlowRecorder:
        self._member.networks()  # raises unless this node is in a cluster and ready
        running = self._member.running
        if running is None or running.flows is None:
            raise PreconditionError("this node is still reading its flows from the state directory")
        return running.flows

    async def _connect(self, question: ConnectQuestion) -> tuple[ConnectionFacts, ...]:
        place = Place()
        testing: contextlib.AbstractAsyncContextManager[None] = contextlib.nullcontext()
        if question.endpoint_id:
            attachment = self._attachment(question.endpoint_id)
            place = Place(netns=attachment.netns, interface=attachment.interface)
            flows = self._member.running.flows if self._member.running else None
            testing = self._traffic.testing(self._member.networks(), flows, attachment.container_id)
        targets = _limited(question.targets)
        async with testing:
            return tuple(await asyncio.gather(*(connect(place, target) for target in targets)))

    # -- the node ----------------------------------------------------------------------------

    async def _node(self, question: NodeQuestion) -> NodeFacts:
        member = self._member
        disk, disks, engine_problems, api_problems = await asyncio.gather(
            self._disks.of_state(member.settings.state_dir),
            self._disks.of_engine(member.engine.last),
            self._engine_problems(),
            tls_problems(member.settings),
        )
        running = member.running
        facts = NodeFacts(
            hostname=member.settings.node_name,
            version=version(),
            kernel=platform.release(),
            time=time.time_ns(),
            error=member.status.error,
            status_problem=problem_in(member.status.problem),
            engine_problem=problem_in(member.engine.state.value.problem),
            disk_free=disk.free if disk else 0,
            disk_size=disk.size if disk else 0,
            engine_disks=disks,
        )
        if member.info is None or running is None:
            return facts
        addresses = member.info.addresses
        facts = replace(
            facts,
            advertise_addr=addresses.advertise,
            data_path_addr=addresses.data_path,
            certificate_expiry=int(expiry(running.credentials).timestamp()) * SECOND,
        )
        if running.dataplane is not None:
            problems = await running.dataplane.preflight() + self._port_warnings()
            problems += engine_problems + member.engine.busy.problems() + api_problems
            problems += SIDE_JOBS.problems()
            if running.networks:
                problems += await running.networks.local.takeover_warnings()
            if running.networks and any(own.is_overflow for own in running.networks.attachments()):
                problems += (OVERFLOW,)
            for text, remedy in cgroups.missing_controllers().values():
                problems += (Problem(text=text, remedy=remedy),)
            stats = running.dataplane.stats()
            routes, gateways = await list_routes(question)
            servers = running.networks.host_servers if running.networks else None
            facts = replace(
                facts,
                problems=problems,
                overlaps=tuple(running.overlaps[:MAX_ITEMS]),
                routes=routes,
                gateways=gateways,
                name_servers=(*servers.own, *servers.copied) if servers else (),
                path_mtu=stats.path_mtu,
                software_checksums=stats.software_checksums,
                drift=stats.drift,
                fast_path=running.dataplane.fast_path,
                fast_path_problem=running.dataplane.fast_path_problem,
                data_path_port=running.data_path_port,
            )
        if running.gossip is not None:
            gossip = running.gossip.stats()
            facts = replace(
                facts,
                gossip_health=gossip.health,
                gossip_keys=gossip.keys,
                gossip_missing=missing_hosts(running.gossip.members()),
            )
        return facts

    async def _engine_problems(self) -> tuple[Problem, ...]:
        engine = self._member.engine
        if engine.last is None or not engine.is_up:
            return ()
        try:
            return await asyncio.wait_for(engine.last.problems(), ENGINE_SECONDS)
        except (SwarmError, TimeoutError):  # An outage is reported on its own.
            return ()

    def _port_warnings(self) -> tuple[Problem, ...]:
        """Return the conflicts between the routing mesh and the host's programs and firewall."""
        try:
            local = self._member.networks().local
        except SwarmError:  # The networks have not started.
            return ()
        return tuple(local.mesh.warnings())

    async def _inventory(self, question: InventoryQuestion) -> InventoryFacts:
        networks = self._member.networks()
        users = await find_listeners(question.ports, networks.attachments())
        addresses = networks.local.balancer.host_addresses.within(_EVERYWHERE) if users else ()
        facts = InventoryFacts(listeners=users, addresses=tuple(map(str, addresses)))
        if question.paths:
            filled, empty = await on_disk(find_paths, question.paths)
            facts = replace(facts, filled_paths=filled, empty_paths=empty)
        try:
            volumes = await find_volumes(self._member.engine, question.volumes)
            services = await find_compose_services(self._member.engine, question.compose_project)
            return replace(facts, volumes=volumes, compose_services=services)
        except SwarmError as error:
            return replace(facts, volumes_error=str(error))

    async def _status(self) -> StatusFacts:
        attached = (own for own in self._member.networks().attachments() if own.is_identified)
        names = {attachment.container_id: attachment.container_name for attachment in attached}
        names |= {container.spec.id: container.spec.name for container in self._runtime.list()}
        return StatusFacts(
            containers=tuple(ContainerFacts(id=key, name=name) for key, name in names.items()),
            peers=await self._dataplane().peers(),
        )


async def list_routes(question: NodeQuestion) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the host's routes and gateways, if they are wanted and the table is not too large."""
    if not question.lists_routes:
        return (), ()
    try:
        async with asyncio.timeout(ROUTES_SECONDS):
            routes, gateways = await asyncio.to_thread(describe_routes)
    except TimeoutError:  # The doctor then uses the summary in the node's label.
        return (), ()
    return routes if len(routes) <= MAX_ITEMS else (), gateways[:MAX_ITEMS]


def _limited(items: tuple[T, ...]) -> tuple[T, ...]:
    if len(items) > MAX_ITEMS:
        raise InvalidArgumentError(f"a question may have at most {MAX_ITEMS} items")
    return items


def _names(attachment: Attachment) -> list[str]:
    names = [attachment.container_name, *attachment.aliases]
    service = attachment.service
    if service is not None:
        names += [service.service_name, *service.aliases, *service.virtual_ips]
    return names


def _remote(reference: str, network: LocalNetwork) -> Iterator[EndpointFacts]:
    """Yield the matching endpoints on other nodes, from their gossip records."""
    for key, endpoint in network.remote.by_key.items():
        record = network.record(key) or EndpointRecord(name="", endpoint_ip=str(endpoint.ip))
        names = [record.name, *record.task_aliases]
        names += [record.service_name, *record.aliases, record.virtual_ip]
        if _matches(reference, names, [endpoint.ip], ""):
            yield EndpointFacts(
                reference=reference,
                endpoint_id=key,
                container=record.name,
                network_id=network.id,
                network=network.name,
                addresses=(str(endpoint.ip),),
                mac=endpoint.mac,
                vtep=str(endpoint.vtep),
                service=record.service_name,
                virtual_ips=(record.virtual_ip,) if record.virtual_ip else (),
                remote=True,
            )


def _matches(
    reference: str, names: Iterable[str], ips: Iterable[IPAddress], container_id: str
) -> bool:
    """Return whether a reference matches an endpoint's names, addresses or container ID."""
    return (
        fold(reference) in map(fold, filter(None, names))
        or reference in map(str, ips)
        or (len(reference) >= SHORT_ID and container_id.startswith(reference))
    )
