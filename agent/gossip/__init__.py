"""The gossip protocols on port 7946, which detect failed nodes and replicate endpoint tables.

Both protocols are those of stock Docker engines: SWIM with Lifeguard, as in memberlist
(:mod:`agent.gossip.swim`), and NetworkDB on top of it (:mod:`agent.gossip.networkdb`). Neither has
I/O or a clock of its own. :class:`~agent.gossip.node.GossipNode` combines them, and :class:`Gossip`
adds sockets and time::

    gossip = Gossip(GossipConfig(advertise_host="192.0.2.10"), keys=keys, rng=rng, on_change=print)
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(gossip.run())
        await gossip.ready()
        gossip.set_seeds([("192.0.2.1", 7946)])
        gossip.join_network(network_id)
        gossip.put("endpoint_table", network_id, endpoint_id, record.encode())
        ...
        await gossip.leave(timeout=5.0)
        running.cancel()

Start reading at ``service``.

- ``service`` defines :class:`Gossip`, and ``streams`` handles its TCP connections.
- ``node`` combines the two protocols, and ``timers`` schedules their deadlines.
- ``records`` encodes the values in the tables, and ``config`` defines the settings.
- ``status`` builds reports for operators, and ``rejects`` lists the reasons for rejecting input.

See ``docs/internals/gossip.md``.
"""

from __future__ import annotations

from agent.gossip.config import LAN, LOCAL, GossipConfig, Timing
from agent.gossip.networkdb.tables import ChangeKind, TableChange
from agent.gossip.node import random_name
from agent.gossip.service import Gossip
from agent.gossip.status import GossipMember
from agent.gossip.swim.security import GossipKey
from agent.gossip.swim.wire import MemberState

__all__ = [
    "LAN",
    "LOCAL",
    "ChangeKind",
    "Gossip",
    "GossipConfig",
    "GossipKey",
    "GossipMember",
    "MemberState",
    "TableChange",
    "Timing",
    "random_name",
]
