"""Builds a model's cluster from the agent's real parts.

The test takes the place of the managers and of gossip.

A host is a network namespace and a thread with an event loop, and a container is only a namespace,
so nothing needs a process.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import functools
import os
import random
import subprocess
import threading
import time
from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace

from netns.combinations.model import OUTSIDE, PUBLISHED, App, Box, Cluster, Net, Policy, text
from support.namespaces.conversations import forwarded, statistics
from support.samples.networks import FakeSession

from agent.dataplane import Dataplane, DataplaneSettings
from agent.diagnostics.answers import Answers
from agent.dns.names import NameTable
from agent.dns.service import DnsService
from agent.flows import FlowRecorder
from agent.flows.state import FlowsFile
from agent.gossip import ChangeKind, TableChange
from agent.networks import AttachRequest, NetworkService, ServiceConfig
from agent.networks.attachment import Stage
from agent.places import HOST
from agent.runtime.watcher import ContainerWatcher
from manager.rpc.policies import describe
from swarm import model
from swarm.api import codec
from swarm.api.overswarm.v1 import diagnostics_pb2, local_pb2, policy_pb2
from swarm.contract import AGENT_VERSION_LABEL
from swarm.errors import SwarmError
from swarm.features import FEATURES_LABEL, Feature
from swarm.linux.netns import NetnsDirectory, in_netns, in_new_netns, own_netns
from swarm.release import VERSION
from swarm.reports.facts import NodeFacts, Question
from swarm.settings.policy import ALLOW, MODE, OUTBOUND
from swarm.util.disk import DiskQueue
from swarmctl.diagnose.health.cluster_facts import ClusterFacts

PATIENCE = 60.0


def network_of(net: Net, mode: str = "open") -> model.Network:
    options = {"com.docker.network.driver.overlay.vxlanid_list": str(4096 + net.number)}
    if net.number:
        options["overswarm.multicast"] = net.multicast
    if net.mtu:
        options["com.docker.network.driver.mtu"] = str(net.mtu)
    if net.gateway:
        options["overswarm.routes"] = f"{net.prefix} via {net.gateway}"
    subnets = zip(_with_length(net.addresses(0)), net.addresses(1), strict=True)
    return model.Network(
        id=net.name.ljust(25, "x"),
        spec=model.NetworkSpec(
            annotations=model.Annotations(name=net.name, labels={MODE: mode}),
            internal=net.internal,
            ingress=not net.number,
        ),
        driver_state=model.Driver(name="overlay", options=options),
        ipam=model.IPAMOptions(
            configs=tuple(model.IPAMConfig(subnet=cidr, gateway=first) for cidr, first in subnets)
        ),
    )


def _with_length(addresses: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(f"{each}/{64 if ':' in each else 24}" for each in addresses)


def _assigned(net: Net, addresses: tuple[str, ...]) -> model.NetworkAttachment:
    return model.NetworkAttachment(network=network_of(net), addresses=_with_length(addresses))


def _container_id(box: Box) -> str:
    return f"{box.app.number}{box.slot}".ljust(64, "c")


def _task_of(box: Box) -> model.Task:
    app = box.app
    ports = tuple(
        model.PortConfig(
            protocol=model.PortProtocol[protocol.upper()],
            target_port=port,
            published_port=app.published(port),
            publish_mode=model.PublishMode[app.publish.upper()],
        )
        for protocol, port in (PUBLISHED if app.publish else ())
    )
    service = app.name if app.is_service else ""
    return model.Task(
        id=box.name,
        service_id=service,
        slot=box.slot,
        node_id=f"host{box.host}",
        service_annotations=model.Annotations(name=service),
        status=model.TaskStatus(state=model.TaskState.RUNNING),
        desired_state=model.TaskState.RUNNING,
        networks=tuple(_assigned(net, box.addresses(net)) for net in app.nets),
        endpoint=model.Endpoint(ports=ports),
    )


def run_ip(netns: str, *commands: str) -> None:
    with in_netns(netns):
        subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


class Host:
    """A node.

    It is also its own gossip member, which passes entries straight to the others on the same
    network.
    """

    _board = threading.Lock()

    def __init__(self, number: int, site: CombinedCluster) -> None:
        self.number, self.node_name, self.site = number, f"host{number}", site
        self.netns, self.vtep = site.new_netns(), ip_address(f"192.0.2.{number}")
        self.joined: set[str] = set()
        self.entries: dict[tuple[str, str, str], bytes] = {}

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        run_dir, ready = self.site.directory / self.node_name, concurrent.futures.Future()
        run_dir.mkdir()
        thread = threading.Thread(
            target=lambda: asyncio.run(self._run(run_dir, ready)), daemon=True
        )
        with in_netns(self.netns):
            thread.start()
        try:
            ready.result(PATIENCE)
            yield
        finally:
            self.joined.clear()
            self.loop.call_soon_threadsafe(self._task.cancel)
            thread.join(PATIENCE)
            NetnsDirectory(run_dir / "netns").remove_directory()

    async def _run(self, run_dir: Path, ready: concurrent.futures.Future) -> None:
        self.loop, self._task = asyncio.get_running_loop(), asyncio.current_task()
        cluster = self.site.cluster
        settings = DataplaneSettings(
            vtep=self.vtep,
            run_dir=run_dir,
            raise_limits=False,
            fast_path=cluster.fast_path[self.number],
        )
        self.plane, dns = (
            Dataplane(
                settings,
                gone=lambda _: None,
                problem_changed=lambda: None,
                routes_changed=lambda: None,
            ),
            DnsService(NameTable(), rng=random.Random(1)),
        )
        dns.dataplane, session = self.plane, FakeSession([])
        session.up.set()
        ingress = _assigned(cluster.ingress, cluster.ingress.addresses(200 + self.number))
        with contextlib.suppress(asyncio.CancelledError):
            async with asyncio.TaskGroup() as group:
                group.create_task(self.plane.run())
                group.create_task(dns.run())
                await self.plane.ready()
                await self.plane.set_members([each.vtep for each in self.site.hosts], complete=True)
                service = NetworkService(
                    vtep=self.vtep,
                    session=session,
                    dataplane=self.plane,
                    dns=dns,
                    run_dir=run_dir,
                    node=model.Node(id=self.node_name, attachments=(ingress,)),
                    keeper=None,
                    watcher=ContainerWatcher(),
                )
                self.networks = service.networks
                file = FlowsFile(run_dir, DiskQueue())
                flows = FlowRecorder(self.networks.local, self.plane, await file.load(), file)
                group.create_task(service.run(lambda _: None))
                await self.networks.local.restored.wait()
                self.networks.local.set_gossip(self)
                member = SimpleNamespace(
                    networks=lambda: self.networks,
                    running=SimpleNamespace(
                        dataplane=self.plane,
                        flows=flows,
                        data_path_port=4789,
                        running_tasks=self._running_tasks,
                    ),
                    settings=SimpleNamespace(run_dir=run_dir),
                    engine=SimpleNamespace(is_up=False),
                    info=SimpleNamespace(addresses=SimpleNamespace(data_path=str(self.vtep))),
                )
                self.answers = Answers(member, SimpleNamespace(list=list))
                ready.set_result(None)

    def _running_tasks(self) -> list[tuple[model.Task, str]]:
        boxes = (box for box in self.site.cluster.boxes if box.host == self.number)
        return [(_task_of(box), _container_id(box)) for box in boxes]

    def forwarded(self) -> int:
        """Count the packets that its routers have forwarded on the ordinary path."""
        routers = NetnsDirectory(self.site.directory / self.node_name / "netns")
        return sum(forwarded(str(routers.path(name))) for name in routers.names())

    def datagrams(self) -> int:
        """Count the UDP datagrams that its own stack has received, which are tunnel packets."""
        return statistics(self.netns)["UdpInDatagrams"]

    def start(self, coroutine) -> concurrent.futures.Future:
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop)

    async def run_boxes(self) -> None:
        for box in self.site.cluster.boxes:
            if box.host == self.number:
                await self._run_box(box)
        await self.plane.examine_tunnels([])  # from now on, it answers path probes

    async def _run_box(self, box: Box) -> None:
        app, container_id = box.app, _container_id(box)
        ports = tuple(f"{app.published(port)}:{port}/{protocol}" for protocol, port in PUBLISHED)
        for net in app.nets:
            service = ServiceConfig(
                service_id=app.name,
                service_name=app.name,
                virtual_ips=app.vips(net),
                ports=() if net.number else ports,
            )
            request = AttachRequest(
                target=net.name,
                container_id=container_id,
                container_name=box.name,
                netns=self.site.netns[box.name],
                upstreams=(app.name_server,),
                service=service if app.is_service else None,
                labels=_limits(app, Policy()),
                outbound=bool(net.number),
            )
            await self.networks.connector.attach_task(
                request, box.name, _assigned(net, box.addresses(net))
            )
        if app.publish == "host":
            await self.networks.ports.publish(container_id, ports)
        self.networks.backends.set_stage(container_id, Stage.SERVING)

    async def enforce(self, message: policy_pb2.WatchPoliciesResponse) -> None:
        announced = dict(self.entries)
        for network_id in self.networks.local.by_id:
            self.networks.local._publish(network_id)
        assert self.entries == announced, "the single changes differ from a full computation"
        await self.networks.local.policy.received(message)
        for place in (*message.network_ids, HOST):
            await self.networks.local.policy.apply(place)

    async def answer(self, question: Question) -> diagnostics_pb2.AskResponse:
        try:
            facts = codec.encode(await self.answers.answer(question))
        except SwarmError as error:
            return diagnostics_pb2.AskResponse(node_id=self.node_name, error=str(error))
        return diagnostics_pb2.AskResponse(node_id=self.node_name, facts=facts)

    def join_network(self, network: str) -> None:
        with self._board:
            self.joined.add(network)
            for other in self.site.hosts:
                for entry in other.entries:
                    self._receive(other, *entry)

    def put(self, table: str, network: str, key: str, value: bytes) -> None:
        with self._board:
            self.entries[table, network, key] = value
            for other in self.site.hosts:
                other._receive(self, table, network, key)

    def _receive(self, owner: Host, table: str, network: str, key: str) -> None:
        if network in self.joined:
            change = TableChange(
                kind=ChangeKind.CREATE,
                table=table,
                network=network,
                key=key,
                owner=owner.node_name,
                value=owner.entries[table, network, key],
            )
            self.loop.call_soon_threadsafe(self.networks.local.exchange.entry_changed, change)


def _limits(app: App, policy: Policy) -> dict[str, str]:
    return {OUTBOUND: text(policy.outbound_of(app), "to")} if app.limited else {}


class CombinedCluster:
    """A running cluster.

    It is also the client of a manager, for ``swarm trace``, ``swarm flows`` and the doctor.

    Attributes:
        netns: of each container by its name, and of the host ``outside``, which is also the switch
            and the default router.
    """

    def __init__(self, cluster: Cluster, directory: Path, stack: contextlib.ExitStack) -> None:
        self.cluster, self.directory, self._stack = cluster, directory, stack
        self.netns = {
            name: self.new_netns() for name in ("outside", *(b.name for b in cluster.boxes))
        }
        self.hosts = [Host(number, self) for number in cluster.fast_path]
        self.diagnostics = SimpleNamespace(Ask=self._ask)
        self._connect_hosts()
        for host in self.hosts:
            stack.enter_context(host.running())
        self.enforce(Policy())
        self.everywhere(Host.run_boxes)
        if cluster.nets[0].gateway:
            address = cluster.nets[0].behind_gateway
            run_ip(self.netns[cluster.boxes[0].name], f"address add {address} dev lo")

    def new_netns(self) -> str:
        with in_new_netns():
            Path("/proc/sys/net/ipv4/ip_forward").write_text("0")  # a new namespace inherits it
            Path("/proc/sys/net/ipv4/ping_group_range").write_text("0 0")
            Path("/proc/sys/net/ipv6/conf/default/accept_dad").write_text("0")
            descriptor = own_netns()
        self._stack.callback(os.close, descriptor)
        return f"/proc/{os.getpid()}/fd/{descriptor}"

    def _connect_hosts(self) -> None:
        mtu = f"mtu {self.cluster.mtu}"
        run_ip(
            self.netns["outside"],
            "link set lo up",
            "link add br0 up type bridge mcast_snooping 0",
            *(f"address add {each} dev br0" for each in _with_length(OUTSIDE)),
            *(
                (
                    f"link add p{host.number} {mtu} up master br0 type veth peer eth0 {mtu} "
                    f"netns {host.netns}"
                )
                for host in self.hosts
            ),
        )
        for host in self.hosts:
            ipv4 = [f"address add {host.vtep}/24 dev eth0"]
            if self.cluster.on_vpn[host.number]:  # packets still travel through eth0
                ipv4 = [
                    "tuntap add vpn mode tun",
                    f"link set vpn up {mtu}",
                    f"address add {host.vtep}/32 dev vpn",
                    "route add 192.0.2.0/24 dev eth0",
                ]
            run_ip(
                host.netns,
                *(f"link set {name} up" for name in ("lo", "eth0")),
                *ipv4,
                f"address add 2001:db8::{host.number}/64 dev eth0",
                *(f"route add default via {each}" for each in OUTSIDE[::2]),
            )

    def everywhere(self, work) -> list:
        return [each.result(PATIENCE) for each in [host.start(work(host)) for host in self.hosts]]

    def enforce(self, policy: Policy) -> None:
        """Send a policy as the managers do, and return when it is in the kernels."""
        nets = (*self.cluster.nets, self.cluster.ingress)
        self._networks = [network_of(net, policy.modes.get(net, "open")) for net in nets]
        message = policy_pb2.WatchPoliciesResponse(network_ids=[n.id for n in self._networks])
        allow = {name: text(rules, "from") for name, rules in policy.allow.items()}
        for net, network in zip(nets, self._networks, strict=True):
            apps, services = [app for app in self.cluster.apps if net in app.nets], {}
            for app in (app for app in apps if app.is_service):
                labels = {
                    "role": policy.roles.get(app.name, ""),
                    ALLOW: allow.get(app.name, "none"),
                }
                annotations = model.Annotations(name=app.name, labels=labels | _limits(app, policy))
                services[app.name] = describe(network, annotations, model.TaskSpec())
            targets = [app.name for app in apps if not app.is_service]
            targets += [net.prefix] if net.gateway else []
            message.networks.add(
                network_id=network.id,
                mode=policy.modes.get(net, "open"),
                complete=True,
                services=services,
                targets={name: allow[name] for name in targets if name in allow},
            )
        self.everywhere(functools.partial(Host.enforce, message=message))

    def info(self) -> local_pb2.InfoResponse:
        active = local_pb2.NODE_LIFECYCLE_ACTIVE
        return local_pb2.InfoResponse(
            node_id="host1", hostname="host1", manager=True, lifecycle=active, version=VERSION
        )

    def nodes(self) -> list[model.Node]:
        labels = {AGENT_VERSION_LABEL: "1", FEATURES_LABEL: ",".join(Feature)}
        engine = model.EngineDescription(labels=labels)
        return [
            model.Node(
                id=host.node_name,
                description=model.NodeDescription(hostname=host.node_name, engine=engine),
                status=model.NodeStatus(state=model.NodeState.READY, addr=str(host.vtep)),
            )
            for host in self.hosts
        ]

    def facts(self) -> ClusterFacts:
        """Return what the doctor has collected when it begins to test the services."""
        return ClusterFacts(
            nodes={node.id: node for node in self.nodes()},
            answers={
                host.node_name: NodeFacts(advertise_addr=str(host.vtep)) for host in self.hosts
            },
            networks=self._networks,
            tasks=list(map(_task_of, self.cluster.boxes)),
            now=time.time_ns(),
        )

    def networks(self) -> list[model.Network]:
        return self._networks

    def services(self) -> list[model.Service]:
        return []

    def _ask(self, request: diagnostics_pb2.AskRequest) -> Iterator[diagnostics_pb2.AskResponse]:
        question = codec.decode(Question, request.question)
        asked = [h for h in self.hosts if not request.node_ids or h.node_name in request.node_ids]
        return (each.result(PATIENCE) for each in [h.start(h.answer(question)) for h in asked])
