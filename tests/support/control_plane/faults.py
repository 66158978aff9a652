"""What can stall. Each fault is first slow and then stuck; either phase may be empty."""

from dataclasses import dataclass

from support.control_plane.hosts import Host


@dataclass(eq=False)
class Fault:
    """A fault of one host, with the length of its phases in seconds."""

    host: Host
    slow: float
    stuck: float

    needs_manager = False
    harms_node = True
    """Whether the host's own node may go down."""

    def begin(self, world):
        self.world, self.rng = world, world.rng
        world.journal.info("FAULT", fault=self)
        world.checker.counts[f"fault {type(self).__name__}"] += 1
        if self.harms_node:
            world.rules.excused.add(self.host.name)
        self.slow_down()
        world.after(self.slow, self.stall, self.stuck)

    def slow_down(self):
        """Stutter: stall again and again, and run briefly in between."""
        length = self.rng.choice((0.3, 0.9, 2, 3, 4, 4.5))
        interval = length + self.rng.choice((0.02, 0.1, 0.5))
        for number in range(1, int(self.slow / interval) + 1):
            self.world.after(self.slow - number * interval, self.stall, length)

    def stall(self, seconds):
        raise NotImplementedError

    def hold(self, seconds, *threads):
        for thread in threads:
            thread.hold(self)
            self.world.after(seconds, thread.release, self)

    def block(self, seconds, blocked, target):
        blocked.add(target)
        self.world.after(seconds, blocked.discard, target)

    def set_while_slow(self, owner, name, value):
        self.world.after(self.slow, setattr, owner, name, getattr(owner, name))
        setattr(owner, name, value)

    @property
    def others(self):
        return [host for host in self.world.hosts.values() if host is not self.host]


class ManagerFault(Fault):
    needs_manager = True
    harms_node = False


class StuckDisk(ManagerFault):
    def slow_down(self):
        longest = self.rng.choice((100, 800, 1800, 4000))
        self.set_while_slow(self.host.manager, "disk_ms", (longest // 2, longest))

    def stall(self, seconds):
        self.host.manager.syncs_at = self.world.clock.now + round(seconds * 1000)


class StuckManager(ManagerFault):
    """The process does not run, but its kernel still acknowledges packets."""

    def stall(self, seconds):
        self.hold(seconds, self.host.manager.main, self.host.manager.raft)


class StuckMainThread(ManagerFault):
    """Raft still runs, and new connections are accepted."""

    def stall(self, seconds):
        self.hold(seconds, self.host.manager.main)


class StuckLoop(ManagerFault):
    """One of the leader's loops hangs, while the rest of the process runs."""

    parts = ("scheduler", "allocator", "dispatcher")

    def begin(self, world):
        self.part = world.rng.choice(self.parts)
        world.journal.info("LOOP", part=self.part)
        super().begin(world)

    def stall(self, seconds):
        self.host.manager.hangs_until[self.part] = self.world.clock.now + round(seconds * 1000)


class StuckScheduler(StuckLoop):
    parts = ("scheduler",)


class KilledManager(StuckManager):
    def begin(self, world):
        super().begin(world)
        world.after(self.slow + self.stuck * self.rng.random(), self.host.manager.kill)
        world.after(self.slow + self.stuck, self.host.manager.start)


class StuckAgent(Fault):
    def stall(self, seconds):
        self.hold(seconds, self.host.agent.thread)


class StuckLink(Fault):
    def slow_down(self):
        self.set_while_slow(self.host, "delay", self.rng.choice((50, 200, 450, 1500)))

    def stall(self, seconds):
        for other in self.others:
            self.block(seconds, self.host.unreachable, other)
            self.block(seconds, other.unreachable, self.host)


class ShortOutage(StuckLink):
    """An outage that the node must survive."""

    harms_node = False


class SuspendedHost(StuckLink):
    """A virtual machine is paused. Its monotonic clock then jumps, or misses that time."""

    slow_down = Fault.slow_down

    def stall(self, seconds):
        super().stall(seconds)
        self.hold(seconds, *self.host.threads)
        if self.rng.random() < 0.5:
            self.host.lost_time += round(seconds * 1000)
            self.host.agent.gossip.member.clock -= seconds


class OneWayPartition(Fault):
    """The host's packets are lost, or its connections to port 2377; or else those towards it."""

    def stall(self, seconds):
        layer = self.rng.choice(("unreachable", "filtered"))
        is_outbound = self.rng.random() < 0.5
        self.world.journal.info("PARTITION", layer=layer, outbound=is_outbound, seconds=seconds)
        for other in self.others:
            source, target = (self.host, other) if is_outbound else (other, self.host)
            self.block(seconds, getattr(source, layer), target)


class PartialPartition(OneWayPartition):
    """Only the path between the leader and one other host fails, so there is a way around."""

    def begin(self, world):
        leader = (world.leader() or world.managers[0]).host
        self._peer = world.agents[-1].host if self.host is leader else leader
        self.harms_node = len(world.managers) == 1
        super().begin(world)

    @property
    def others(self):
        return [self._peer]


KINDS = (
    PartialPartition,
    StuckDisk,
    StuckManager,
    StuckMainThread,
    StuckLoop,
    KilledManager,
    StuckAgent,
    StuckLink,
    SuspendedHost,
    OneWayPartition,
)
