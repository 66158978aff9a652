"""Keeps the managers' replicated log in etcd, for organisations that already run it.

Implements :class:`manager.replication.Log`. Managers keep no entries on their own disks;
the store is the same as with Raft. Everything in etcd is sealed with a key that only managers have.

- Start with ``log``, which combines ``replica`` (entries and snapshots) and ``group`` (members,
  leases, leader).
- ``layout`` has the keys and the transactions that change them.
- ``client`` speaks etcd's protocol, ``access`` holds the address and credentials, and ``sealing``
  encrypts. ``highest_index`` remembers how far the log went.

How to use it::

    access = EtcdAccess.create("etcd://...", certificates)
    state = EtcdState(identity=LogIdentity(...), access=access)
    await create_log(state, [LogMember(...)])        # once for each swarm
    log = EtcdLog(state=state, machine=store, ...)   # then as RaftNode
"""

from manager.etcd.access import EtcdAccess, EtcdAddress, EtcdState
from manager.etcd.log import EtcdLog, check_etcd, create_log, log_exists

__all__ = [
    "EtcdAccess",
    "EtcdAddress",
    "EtcdLog",
    "EtcdState",
    "check_etcd",
    "create_log",
    "log_exists",
]
