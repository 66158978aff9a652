"""A gossip simulation in which each node has a budget of CPU time.

A node handles its timers, datagrams and streams in the order of their arrival, and is busy for as
long as each costs. So the model gives gossip no credit for its own priorities.

The costs are those of real daemons, in seconds of one core. They are the same for every version of
the protocol.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from agent.gossip import LAN, ChangeKind, TableChange
from agent.gossip.swim.transport import Packet, StreamRequest
from support.gossip.simulation import Host, Input, Simulation

# From exchanges between two gossip services with real sockets, for each side.
DATAGRAM = 140e-6
STREAM = 300e-6
BYTE = 0.05e-6
# Estimated from an agent's profile: updating the kernel after remote entries have changed.
KERNEL_UPDATE = 0.012
ENTRY = 0.0002

SOCKET_BUFFER = 2000
"""The number of datagrams that can wait for a busy node."""

NETWORK = "net"


@dataclass
class _Processor:
    """The work that waits for one node."""

    jobs: deque[tuple[Callable[[], None], float]] = field(default_factory=deque)
    is_busy: bool = False
    is_update_due: bool = False
    spent: float = 0.0


class BudgetedSimulation(Simulation):
    """A simulation with the default timing, whose nodes each get ``share`` of a core."""

    def __init__(self, seed: int, *, share: float) -> None:
        super().__init__(seed, timing=LAN)
        self.share = share
        self.on_change = self._update_kernel
        self._processors: defaultdict[str, _Processor] = defaultdict(_Processor)

    def spent(self) -> float:
        """Return the CPU seconds that the average node has used."""
        return sum(each.spent for each in self._processors.values()) / len(self.hosts)

    def deaths(self) -> int:
        """Return how often any node has considered another one dead."""
        logs = (host.log for host in self.hosts.values())
        return sum(line.event == "gossip.member.down" for log in logs for line in log)

    def populate(self, size: int, *, entries: int, tombstones: int) -> list[Host]:
        """Start a converged cluster in which each node has live and deleted entries."""
        hosts = self.start_cluster(size, NETWORK)
        events = []
        for host in hosts:
            db = host.node.db
            for number in range(entries + tombstones):
                key = f"{host.address}-{number}".ljust(64, "0")
                db.publisher.put("endpoint_table", NETWORK, key, bytes(120))
                host.published[NETWORK][key] = bytes(120)
                if number >= entries:
                    db.publisher.delete("endpoint_table", NETWORK, key)
                    del host.published[NETWORK][key]
            events += db.state.networks[NETWORK].local_events.take(
                room=1 << 20, overhead=0, limit=1
            )
        for host in hosts:
            local = host.node.db.state.networks[NETWORK]
            local.in_sync = False  # so that nothing is relayed
            for event in events:
                host.node.db.notify_message(event)
            local.in_sync = True
            for change in host.node.take_changes():
                place = (change.network, change.table, change.key)
                host.replica[place] = change.value
                if change.kind is ChangeKind.DELETE:
                    del host.replica[place]
        return hosts

    def _run_on(self, host: Host, action: Callable[[], None], received: Input = None) -> None:
        if isinstance(received, Packet):
            if len(self._processors[host.address].jobs) < SOCKET_BUFFER:
                self._enqueue(host, action, DATAGRAM + BYTE * len(received.data))
        elif isinstance(received, StreamRequest):
            messages = 2 if received.expects_reply else 1  # the reply is about as large
            self._enqueue(host, action, STREAM + BYTE * messages * len(received.frame))
        else:
            self._enqueue(host, action, BYTE * len(received or b""))

    def _send_packet(self, sender: Host, packet: Packet) -> None:
        self._charge(sender, DATAGRAM + BYTE * len(packet.data))
        super()._send_packet(sender, packet)

    def _send_request(self, sender: Host, request: StreamRequest) -> None:
        self._charge(sender, STREAM + BYTE * len(request.frame))
        super()._send_request(sender, request)

    def _update_kernel(self, host: Host, change: TableChange) -> None:
        if change.owner == host.node.name:
            return
        processor = self._processors[host.address]
        self._charge(host, ENTRY)
        if not processor.is_update_due:
            processor.is_update_due = True
            self._enqueue(host, partial(setattr, processor, "is_update_due", False), KERNEL_UPDATE)

    def _charge(self, host: Host, cost: float) -> None:
        """Keep a node busy for longer, before it turns to anything else."""
        self._processors[host.address].jobs.appendleft((_nothing, cost))
        self._start(host)

    def _enqueue(self, host: Host, action: Callable[[], None], cost: float) -> None:
        self._processors[host.address].jobs.append((action, cost))
        self._start(host)

    def _start(self, host: Host) -> None:
        processor = self._processors[host.address]
        if processor.jobs and not processor.is_busy:
            processor.is_busy = True
            action, cost = processor.jobs.popleft()
            processor.spent += cost
            self._at(self.now + cost / self.share, partial(self._finish, host, action))

    def _finish(self, host: Host, action: Callable[[], None]) -> None:
        if host.up:
            action()
        self._processors[host.address].is_busy = False
        self._start(host)


def _nothing() -> None:
    pass
