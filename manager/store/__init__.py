"""An indexed in-memory store of the cluster's objects, changed only through the log.

How to use it::

    store = Store(clock_ns=time.time_ns)
    raft = RaftThread(store, ...)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(raft.run())
        tasks.create_task(store.run(raft))

    network = store.view.networks.find("web")         # committed state, without waiting

    def attach(tx: Transaction) -> str:               # synchronous; changes only tx
        found = tx.networks.require(network.id)
        return tx.create(Task(id=new_id(), node_id=node, networks=(...,))).id

    task_id = await store.transact(attach)
    async for commit in store.watch(since=store.index):  # StaleError: read the view, watch again
        for change in commit.changes: ...

Writes that arrive while a log entry is being committed form the next one together. Names, VNIs,
ports, subnets and addresses are checked when a transaction is built, and again on every manager
when it is applied. ``docs/internals/raft.md`` explains the guarantees.

Start reading in ``store``, which batches writes. Below it are ``watch``, ``machine`` (applies log
entries), ``transaction``, ``limits``, ``state`` (all objects), ``log_format``, ``claims``,
``addresses``, ``receipts``, ``tables``, ``storage_index`` and ``undo``. ``next_log`` builds the
initial state for a move to another log, and ``recovery`` the one after a loss of history.
"""

from manager.store.addresses import Address, AddressPool, Subnet, parse_address, parse_subnet
from manager.store.claims import FIRST_AUTOMATIC_VNI, MIN_VNI, holds_addresses, vnis_of
from manager.store.limits import TooLargeError
from manager.store.log_format import MAX_CHANGES, StoreAction
from manager.store.machine import RepeatedError
from manager.store.next_log import state_for_next_log
from manager.store.recovery import begin_new_history
from manager.store.store import Store
from manager.store.tables import ObjectTable, StoredLease, StoreObject, TableId, name_of
from manager.store.transaction import Transaction, View
from manager.store.watch import Change, Commit, Watch
from swarm.contract import MAX_VNI

__all__ = [
    "FIRST_AUTOMATIC_VNI",
    "MAX_CHANGES",
    "MAX_VNI",
    "MIN_VNI",
    "Address",
    "AddressPool",
    "Change",
    "Commit",
    "ObjectTable",
    "RepeatedError",
    "Store",
    "StoreAction",
    "StoreObject",
    "StoredLease",
    "Subnet",
    "TableId",
    "TooLargeError",
    "Transaction",
    "View",
    "Watch",
    "begin_new_history",
    "holds_addresses",
    "name_of",
    "parse_address",
    "parse_subnet",
    "state_for_next_log",
    "vnis_of",
]
