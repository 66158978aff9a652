"""Makes the source of 0.7.0 accept the constructor arguments that the simulation passes.

That release has none, so each argument patches the names that it has since replaced. Import this
module before the simulation, in a process of its own.
"""

import importlib
import sys
from types import SimpleNamespace

import grpc.aio

from agent import daemon
from agent.engines import detect, docker, docker_plugin, driver, host, plugin, plugins
from agent.keeper import protocol
from agent.linux import privileges
from agent.member import gossiping, member, restart, running
from agent.tasks import image, outage, task
from manager.process import manager
from manager.raft import node, thread
from manager.rpc import access
from manager.rpc.services import manager_services
from swarm import contract

_MANAGER_NAMES = {
    "store": "Store",
    "dispatcher": "Dispatcher",
    "scheduler": "Scheduler",
    "diagnostics": "Diagnostics",
    "dialer": "TlsDialer",
    "log_opener": "LogOpener",
    "log_follower": "LogFollower",
    "image_replicator": "Replicator",
    "autolock": "Autolock",
    "certificate": "OwnCertificate",
}
"""The earlier name of each of the manager's components whose name has changed."""

_AGENT_NAMES = {
    "keeper": ("SocketKeeper", daemon),
    "dns": ("DnsService", daemon),
    "runtime": ("Runtime", daemon),
    "api": ("ApiServer", daemon),
    "docker_socket": ("DockerSocket", daemon),
    "follow_host": ("follow_host", daemon),
    "answer_queries": ("listen", daemon),
    "load_credentials": ("load_credentials", member, running),
    "dialer": ("TlsDialer", running),
    "manager": ("ManagerProcess", member),
    "manager_client": ("ManagerClient", member, running, gossiping),
    "restore_watcher": ("RestoreWatcher", running),
    "gossip": ("Gossip", gossiping),
    "dataplane": ("Dataplane", running),
    "flows": ("FlowRecorder", running),
    "require_namespaces": ("require_namespaces", privileges),
    "routes_label": ("routes_label", running),
    "host_stays_up": ("host_stays_up", restart),
    "root_of": ("root_of", host, docker_plugin),
    "serve_driver": ("serve", plugin),
    "await_link": ("await_link", driver),
    "processes": ("InitProcess", image, outage),
    "cni_server": ("CniServer", plugins),
    "cni_service": ("CniService", plugins),
    "listening": ("listening_versions", task),
}
"""The earlier name of each of the agent's parts, and the modules that use it."""


def _agent_parts(**parts):
    for field, part in parts.items():
        if field in _AGENT_NAMES:
            name, *modules = _AGENT_NAMES[field]
            for module in modules:
                setattr(module, name, part)
        elif field == "load_docker":
            host.HostEngine.docker = _docker_method(part)
        elif hasattr(part, "keywords"):  # a class of the product, with parts as its arguments
            _agent_parts(**part.keywords)


def _docker_method(load_docker):
    async def method(engine, path):
        if path not in engine._dockers:
            engine._dockers[path] = (await load_docker())(path)
        return engine._dockers[path]

    return method


class _Docker(docker.Docker):
    def __init__(self, path, client):
        docker.Engine = client
        super().__init__(path)


class _Manager(manager.Manager):
    def __init__(self, *args, config, components, **options):
        replacements = dict(components)
        del replacements["ask_keeper"]
        select = replacements.pop("select_services")
        manager.manager_services = lambda *args, **named: select(manager_services(*args, **named))
        sockets = replacements.pop("sockets")()
        for name, value in replacements.items():
            setattr(manager, _MANAGER_NAMES.get(name, name), value)
        manager.check_unix_path = manager.private_directory = manager.server_socket = sockets
        manager.ManagerConfig = SimpleNamespace(load=lambda _: config)
        access.peer_of = sockets.identify
        grpc.aio.server = lambda options: sockets.create_server(None, options)
        super().__init__(*args, **options)
        self._control_socket = sockets


class _RaftNode(node.RaftNode):
    def __init__(self, *, create_core, **options):
        node.RaftCore = create_core
        super().__init__(**options)


class _RaftThread(thread.RaftThread):
    def __init__(self, *args, create_event):
        thread.threading = SimpleNamespace(Event=create_event)
        super().__init__(*args)


sys.modules["agent.member.parts"] = SimpleNamespace(MemberParts=_agent_parts)
sys.modules["agent.engines.parts"] = SimpleNamespace(EngineParts=_agent_parts)
sys.modules["manager.process.components"] = SimpleNamespace(Components=dict)
sys.modules["agent.keeper.order_listener"] = SimpleNamespace(OrderListener=None)
protocol.ORDERS = "orders"
contract.TASK_LABEL = detect.TASK_LABEL
daemon.DaemonParts = _agent_parts
daemon._until_signalled = lambda options, *_, run=daemon._until_signalled: run(options)
docker.Docker = _Docker
manager.Manager, node.RaftNode, thread.RaftThread = _Manager, _RaftNode, _RaftThread

# Its keeper takes no orders, so a node that is down may always run a second copy.
importlib.import_module("support.control_plane.rules").Rules.may_run_twice = lambda *_: True
