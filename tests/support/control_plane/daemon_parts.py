"""What a simulated daemon uses in place of the product's sockets, processes and certificates."""

import asyncio
import contextlib
import time
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cache, partial

from agent import daemon
from agent.dns.names import NameTable
from agent.dns.service import DnsService
from agent.engines.host import HostEngine
from agent.engines.parts import EngineParts
from agent.engines.plugins import Plugins
from agent.member.member import Member
from agent.member.parts import MemberParts
from agent.member.restored_manager import RestoreWatcher
from agent.nft.writer import TableWriter
from agent.places import ContainerNetns
from agent.tasks.runner import TaskRunner
from support.control_plane import containers, engine_client
from support.control_plane.gossip import GossipService
from support.control_plane.hosts import Absent, this_host
from support.control_plane.keeper import Keeper, order_listener
from support.control_plane.kernel import Dataplane
from support.control_plane.rpc import Dialer
from swarm.identity import authority
from swarm.identity.certs import Credentials, Identity, Role


@dataclass(frozen=True, kw_only=True)
class _Credentials(Credentials):
    """One certificate serves all nodes, because issuing and verifying more would be slow."""

    identity: Identity = field(default=None, compare=False)


@cache
def certificate():
    now = datetime.now(UTC)
    root, (key, request) = authority.new_root(now), authority.new_key_and_csr()
    issued = root.issue(request, node_id="node", cluster_id="sim", role=Role.WORKER, now=now)
    return {"root_pem": root.cert_pem, "cert_pem": issued, "key_pem": key}


async def _load_credentials(*_):
    return _Credentials(**certificate(), identity=this_host().agent.identity.identity)


def _dialer(**_):
    agent = this_host().agent
    return Dialer(agent.world, agent.identity)


class _ManagerProcess(Absent):
    """Starts the host's manager with the daemon, and stops it with the daemon."""

    locked = is_starting = False
    problem = ""

    def __init__(self, **_):
        self._host = this_host()

    async def run(self):
        manager = self._host.manager
        if not manager.up:
            manager.start()
        try:
            await asyncio.Future()
        finally:
            if manager.up:
                manager.kill()


class _ManagerClient(Absent):
    async def node_addresses(self, *, only_unseen=False):
        hosts = this_host().agent.world.hosts.values()
        return () if only_unseen else tuple(host.address for host in hosts)


class _RestoreWatcher(RestoreWatcher):
    def __init__(self, *args):
        super().__init__(*args, clock=time.monotonic)

    def listening(self, _):
        return contextlib.nullcontext()


class _Names(NameTable):
    """Shows each change to the rules, as soon as a DNS query could see it."""

    def put(self, network_id, endpoint_id, record):
        super().put(network_id, endpoint_id, record)
        self._changed()

    def remove(self, network_id, endpoint_id):
        super().remove(network_id, endpoint_id)
        self._changed()

    def _changed(self):
        host = this_host()
        asyncio.get_running_loop().call_soon(host.agent.world.rules.names_changed, host)


class _Dns(DnsService):
    """Has the name table, but no servers."""

    def __init__(self, _, **options):
        super().__init__(_Names(), **options)
        self._namespaces = {}

    async def serve(self, key, netns_path, **_):
        this_host().agent.names = self.names  # until now, nobody could ask
        self._namespaces[key] = netns_path

    async def stop(self, key):
        if netns := self._namespaces.pop(key, None):
            await self.dataplane.tables(TableWriter.forget, ContainerNetns(netns))


class _Runtime(Absent):
    """All tasks have an image."""

    def list(self):
        return []


class _Server(Absent):
    """A socket of the daemon, to which no client connects."""

    async def run(self):
        await asyncio.Future()


class _Cni(Absent):
    restart = Absent.run


async def _follow_host(member):
    """Start the member, whose addresses never change."""
    this_host().agent.member = member
    member.resume_running()
    await asyncio.Future()


def _require_namespaces():
    """Every simulated host can create them."""


async def _read_bridge():
    """No simulated host fills its gateway bridge."""
    return 0, None


_ENGINE_PARTS = EngineParts(
    load_docker=engine_client.load_docker,
    root_of=engine_client.root_of,
    serve_driver=engine_client.serve_driver,
    await_link=engine_client.await_link,
    read_bridge=_read_bridge,
    processes=containers.Process,
    find_empty=containers.empty_namespaces,
)
_MEMBER_PARTS = MemberParts(
    load_credentials=_load_credentials,
    dialer=_dialer,
    manager=_ManagerProcess,
    manager_client=_ManagerClient,
    restore_watcher=_RestoreWatcher,
    gossip=GossipService,
    order_listener=order_listener,
    dataplane=Dataplane,
    flows=Absent,
    engine=partial(HostEngine, parts=_ENGINE_PARTS),
    plugins=partial(Plugins, cni_server=_Cni, cni_service=_Cni),
    task_runner=partial(TaskRunner, listening=containers.listening_versions),
    require_namespaces=_require_namespaces,
    routes_label=lambda *_: "",
    host_stays_up=lambda: True,
)
_DAEMON_PARTS = daemon.DaemonParts(
    keeper=Keeper,
    dns=_Dns,
    runtime=_Runtime,
    member=partial(Member, parts=_MEMBER_PARTS),
    api=_Server,
    docker_socket=_Server,
    follow_host=_follow_host,
    answer_queries=Absent.run,
)


async def run_daemon(options, on_stop):
    """Run the product's daemon until it has handled SIGTERM."""
    await daemon._until_signalled(options, partial(daemon.serve, parts=_DAEMON_PARTS), on_stop)
