"""Runs the product's daemon on a simulated host."""

import json
import math
import signal

from agent.config import Options
from agent.member.state import MANAGERS_FILE, NODE_FILE
from support.control_plane import rules
from support.control_plane.daemon_parts import run_daemon
from support.control_plane.hosts import Thread, crash
from support.control_plane.managers import CLUSTER
from support.control_plane.rules import NETWORK
from swarm import timing
from swarm.identity.certs import Identity, PeerIdentity, Role
from swarm.model import NodeRole


class Agent:
    """A host's daemon, and the files that outlive it.

    Attributes:
        gossips_like_docker: it follows memberlist's rules, and forgets a dead node's entries.
        started_at, exited_at: when its process last started and ended, by the world's clock.
        interrupted_at: when it last ended too early to withdraw what an earlier one had announced.
        member, names, gossip, keeper: parts of that process, which register themselves here.
        keeper_process: the last keeper that a daemon has left behind.
        order_port: the socket for stop orders that a daemon or a keeper has last opened.
    """

    def __init__(self, world, host):
        self.world = world
        self.host = host
        self.role = NodeRole.MANAGER if host.manager else NodeRole.WORKER
        identity = Identity(node_id=host.name, cluster_id=CLUSTER, role=Role[self.role.name])
        self.identity = PeerIdentity(address=f"{host.address}:40000", identity=identity)
        self.options = Options(
            state_dir=host.directory / "state",
            run_dir=host.directory / "run/swarm",
            hostname=host.name,
            engine=host.engine.socket,
            esp_in_udp=False,
        )
        self.gossips_like_docker = self.up = self.is_stopping = False
        self.member = self.names = self.gossip = self.keeper = self.keeper_process = None
        self.order_port = None
        self.started_at = self.exited_at = 0
        self.interrupted_at = -math.inf

    def join(self):
        """Write the files that ``swarm join`` would."""
        address = self.host.address
        addresses = {"listen": f"{address}:2377", "advertise_port": 2377}
        addresses |= {"advertise": address, "data_path": address}
        info = {
            "node_id": self.host.name,
            "cluster_id": CLUSTER,
            "manager": self.role is NodeRole.MANAGER,
            "addresses": addresses,
        }
        managers = [{"node_id": each.host.name, "addr": each.addr} for each in self.world.managers]
        self.options.state_dir.mkdir(mode=0o700)
        for name, content in (NODE_FILE, info), (MANAGERS_FILE, managers):
            (self.options.state_dir / name).write_text(json.dumps(content))
        self.options.run_dir.mkdir(mode=0o711)

    def start(self):
        assert not self.up
        self.world.journal.info("START", host=self.host)
        self.up, self.is_stopping, self.started_at = True, False, self.host.clock.now
        thread = self.thread = Thread(self.host, "agent")
        daemon = thread.spawn(run_daemon(self.options, on_stop=self._limit_stop))
        daemon.add_done_callback(lambda _: self.world.after(0, self._exited, thread))

    def shut_down(self):
        """Send SIGTERM. The containers keep running."""
        self.world.journal.info("STOP", host=self.host)
        self.is_stopping = True
        self.world.after(rules.STOP, self._require_exit, self.thread)
        self.thread.send_signal(signal.SIGTERM)

    def _limit_stop(self):
        """Do what :func:`agent.lifecycle.stop_limit.limit_stop` does with a thread."""
        self.world.after(timing.STOP_TIMEOUT, self._exited, self.thread)

    def _require_exit(self, thread):
        assert thread.is_dead, rules.ENDLESS_STOP

    def kill(self):
        """Send SIGKILL. A manager on this host keeps running."""
        self.world.journal.info("KILL", host=self.host)
        self._exited(self.thread)

    def _exited(self, thread):
        if thread.is_dead:
            return
        self.up, self.exited_at = False, self.host.clock.now
        crash(thread)
        self.host.engine.driver_closed()
        if self.gossip is not None:
            self.gossip.member.up = False
            if self.exited_at - self.gossip.started_at < 1000 * rules.WITHDRAWAL:
                self.interrupted_at = self.exited_at
        if self.keeper is not None:
            self.keeper.leave()
        self.member = self.names = None

    @property
    def has_order_port(self):
        return self.order_port is not None and not self.order_port.thread.is_dead

    @property
    def is_gossiping(self):
        return self.gossip is not None and self.gossip.member.up

    @property
    def has_session(self):
        return bool(self._running and self._running.sessions)

    @property
    def _running(self):
        return self.member and self.member.running

    @property
    def manager(self):
        """The manager through which this node has, or last had, its session."""
        return self.world.host_at(self._running.session._core.peer.addr).manager

    def serving(self):
        return [each.task for each in self.host.engine.containers.values() if each.is_alive]

    def healthy(self):
        return [each.task for each in self.host.engine.containers.values() if each.is_healthy]

    def is_silent(self, address):
        """Return whether this node knows an endpoint only from a node that gossip has lost."""
        networks = self._running and self._running._service and self._running.networks
        network = networks and networks.local.by_id.get(NETWORK)
        rows = network.endpoints.rows.values() if network else ()
        return any(row.silent for row in rows if row.record.endpoint_ip == address)
