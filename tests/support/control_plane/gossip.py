"""The gossip simulation's network, on the joint simulation's clock, hosts and threads."""

import asyncio
import math
from functools import partial

from agent.gossip import LAN, Gossip
from support.control_plane.hosts import this_host
from support.gossip.engines import behave_like_an_engine
from support.gossip.simulation import Simulation


class _Blocked:
    """The pairs of addresses between which no packet passes."""

    def __init__(self, world):
        self._host_at = world.host_at

    def __contains__(self, addresses):
        source, target = map(self._host_at, addresses)
        return target in source.unreachable


class GossipNetwork(Simulation):
    def __init__(self, world):
        super().__init__(world.seed, timing=LAN)
        self._world = world
        self.blocked = _Blocked(world)
        self.on_change = lambda member, change: self._agent(member).gossip.changed(change)

    @property
    def now(self):
        return self._world.clock.now / 1000

    @now.setter
    def now(self, _):
        """Only the world advances time."""

    def _agent(self, member):
        return self._world.host_at(member.address).agent

    def process(self, host):
        super().process(host)
        self._agent(host).gossip.note_members(host.node)

    def _at(self, when, action):
        self._world.clock.after(max(1, math.ceil((when - self.now) * 1000)), action)

    def _run_on(self, member, action, received=None):
        if member.up:
            self._agent(member).thread.run(lambda: member.up and action())

    def _send_packet(self, sender, packet):
        self._cross(sender, packet, super()._send_packet, links=1)

    def _send_request(self, sender, request):
        self._cross(sender, request, super()._send_request, links=4)

    def _cross(self, sender, message, send, *, links):
        source, target = map(self._world.host_at, (sender.address, message.host))
        self._world.clock.after(links * source.latency(target), partial(send, sender, message))


class GossipService(Gossip):
    """The agent's interface to gossip, for a member that the simulation drives.

    Attributes:
        member: the simulation's record of the member, or None before it runs.
        started_at: when it began to run, by the world's clock.
    """

    def __init__(self, config, *, on_change, **_):
        self._agent = this_host().agent
        self._network = self._agent.world.gossip
        self._config = config
        self.changed = on_change
        self.members_changed, self._ready = asyncio.Event(), asyncio.Event()
        self.member = self.started_at = None
        self._member_changes = 0
        self._is_due = False

    async def run(self):
        config = self._config
        assert not self._agent.has_order_port, "gossip finds its port in use"
        # A real engine has a new name after each restart, so only the first run imitates one.
        is_engine = self._agent.gossips_like_docker and self._agent.gossip is None
        self._agent.gossip = self
        self.member = self._network.start(
            config.advertise_host,
            name=config.node_name,
            incarnation=config.incarnation,
            prepare=behave_like_an_engine if is_engine else None,
        )
        self._node, self.started_at = self.member.node, self._agent.host.clock.now
        self._ready.set()
        try:
            await asyncio.Future()
        finally:
            self.member.up = False

    def set_keys(self, _):
        """All members have the simulation's keys."""

    def note_members(self, node):
        if node.swim.changes != self._member_changes:
            self._member_changes = node.swim.changes
            self.members_changed.set()

    def _act(self, action):
        self._node.timers.advance(self._network.now + self.member.clock)
        action()
        if not self._is_due:
            self._is_due = True
            asyncio.get_running_loop().call_soon(self._step)

    def _step(self):
        self._is_due = False
        if self.member.up:
            self._network.process(self.member)
