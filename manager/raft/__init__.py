"""The Raft consensus protocol, which replicates the store's commands to all managers in order.

Implements :class:`manager.replication.Log`. A command is committed once a majority of the
managers has it on disk; then every manager applies it. Source: Ongaro's dissertation, "Consensus:
Bridging Theory and Practice" (2014). Why this is our own implementation: ``docs/decisions``.

- Start with ``core``, the algorithm without I/O. ``leader``, ``log``, ``membership``, ``progress``,
  ``snapshots`` and ``validation`` are its parts. ``write_timer`` and ``pace`` measure the disks.
- ``messages``, ``ready``, ``events`` and ``config`` contain its data types and limits, and
  ``errors`` its exceptions.
- ``node`` runs the core, with ``storage``, ``database`` and ``keys`` (the disk), ``transport``,
  ``codec`` and ``streams`` (the network).
- ``thread`` runs the node in its own thread.

How to use it::

    storage = RaftStorage.create(directory, LogIdentity(...))     # or .open(directory)
    transport = RaftTransport(raft_id=..., addr=..., connect=open_stream)
    create_node = partial(RaftNode, storage=storage, transport=transport, ...)
    node = RaftThread(store, lambda machine: create_node(machine=machine))
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(node.run())                # until cancelled
        await node.ready()
        result = await node.propose(command)         # what machine.apply() returned or raised
        await node.read_barrier()                    # now the machine has the latest state

How to drive a core, in ``node`` and in tests::

    while not (ready := core.ready()).idle:
        send(ready.messages)
        restore(ready.restore); apply(ready.committed); answer(ready.reads)
        if ready.batch: write it to disk in one transaction, then call core.advance()

Membership changes affect one member at a time. A new member starts as a learner (``add_member``),
gets its vote when it has caught up (``promote``), and leaves with ``remove``. A Raft ID is never
used twice: a manager that has lost its disk joins with a new one.
"""

from manager.raft.config import MAX_TEXT_BYTES, MAX_VOTERS, RaftNodeConfig
from manager.raft.errors import (
    ConfChangeRejectedError,
    ConfChangeRejection,
    RaftLockedError,
    StateLostError,
    StorageError,
)
from manager.raft.events import RaftRole
from manager.raft.keys import is_locked, rewrap
from manager.raft.membership import RaftMembership
from manager.raft.messages import RaftSnapshot
from manager.raft.node import RaftNode, RaftStatus
from manager.raft.recovery import force_new_group
from manager.raft.storage import DATABASE, KEY_FILE, RaftStorage
from manager.raft.thread import RaftThread
from manager.raft.transport import RaftTransport
from manager.replication import DroppedError, NotLeaderError, QuorumLostError

__all__ = [
    "DATABASE",
    "KEY_FILE",
    "MAX_TEXT_BYTES",
    "MAX_VOTERS",
    "ConfChangeRejectedError",
    "ConfChangeRejection",
    "DroppedError",
    "NotLeaderError",
    "QuorumLostError",
    "RaftLockedError",
    "RaftMembership",
    "RaftNode",
    "RaftNodeConfig",
    "RaftRole",
    "RaftSnapshot",
    "RaftStatus",
    "RaftStorage",
    "RaftThread",
    "RaftTransport",
    "StateLostError",
    "StorageError",
    "force_new_group",
    "is_locked",
    "rewrap",
]
