"""Two replicas of the store's state machine, driven one transaction at a time."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from manager.cluster.addresses import assign_load_balancer, free_load_balancers
from manager.store import Transaction, View
from manager.store.log_format import encode_entry
from manager.store.machine import StoreMachine
from manager.store.transaction import TransactionBatch
from swarm.model import Version

T = TypeVar("T")


class Replicas:
    """Builds on the first machine as the store does, applies to both.

    Attributes:
        now: the clock, in nanoseconds; tests move it.
    """

    def __init__(self) -> None:
        self.machines = [StoreMachine(), StoreMachine()]
        self.now = 0
        self.index = 0

    @property
    def view(self) -> View:
        """The committed state."""
        return View(self.machines[0].state)

    def transact(self, build: Callable[[Transaction], T]) -> T:
        """Build, take back, commit; nothing is committed when ``build`` raises."""
        batch = TransactionBatch(version=Version(index=self.index + 1))
        tx = Transaction(self.machines[0].state, batch, self.now)
        try:
            result = build(tx)
            message = tx.close(b"attempt %d" % self.index, "")
        finally:
            batch.undo.undo()
        self.index += 1
        data = encode_entry([message], batch.format)
        for machine in self.machines:
            assert machine.apply(self.index, data).errors == (None,)
        return result

    def restore(self) -> None:
        """Replace the first machine by one restored from its snapshot."""
        snapshot = self.machines[0].snapshot()
        self.machines[0] = StoreMachine.from_snapshot(self.index, snapshot)

    def check(self) -> None:
        """Both machines hold the same bytes."""
        assert self.machines[0].snapshot() == self.machines[1].snapshot()


def update_load_balancers(tx: Transaction, node_id: str) -> None:
    """Give a node a load-balancer address on each network that it uses, and only there."""
    for network in tx.networks.all():
        if network.spec.ingress or tx.tasks.count_on_node(node_id, network.id):
            assign_load_balancer(tx, node_id, network)
    free_load_balancers(tx, node_id, tx.networks.all())
