"""Writes that are not logged get their result from the latest state, not from an old one."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from manager.raft import QuorumLostError
from manager.store import Store, TableId, Transaction
from manager.store.log_format import StoreAction, StoreChange, StoreTransaction, encode_entry
from swarm.api import codec
from swarm.errors import NotFoundError, SwarmError
from swarm.model import Annotations, Node, NodeSpec


class SharedLog:
    """A log to which other managers write too.

    Their entries arrive with a barrier or a proposal.
    """

    def __init__(self) -> None:
        self.store = Store(clock_ns=lambda: 1)
        self.index = 0
        self.foreign: list[Node] = []
        self.barriers = 0
        self.failure: SwarmError | None = None
        self.began = asyncio.Event()
        self.began.set()

    def catch_up(self) -> None:
        """Apply what the other managers have committed."""
        while self.foreign:
            node = self.foreign.pop(0)
            edit = StoreChange(
                action=StoreAction.CREATE, table=TableId.NODE, id=node.id, object=codec.dumps(node)
            )
            attempt = StoreTransaction(id=b"foreign" + node.id.encode(), time=1, changes=(edit,))
            self._apply(encode_entry([codec.encode(attempt)]))

    def _apply(self, data: bytes) -> tuple[SwarmError | None, ...]:
        self.index += 1
        return self.store.apply(self.index, data)

    async def propose(self, data: bytes) -> tuple[SwarmError | None, ...]:
        await asyncio.sleep(0)
        self.catch_up()
        return self._apply(data)

    async def read_barrier(self) -> None:
        self.barriers += 1
        await asyncio.sleep(0)
        if self.failure is not None:
            raise self.failure
        self.catch_up()

    async def settled(self) -> None:
        while not self.began.is_set():
            await self.began.wait()


@asynccontextmanager
async def running() -> AsyncIterator[SharedLog]:
    group = SharedLog()
    async with asyncio.TaskGroup() as tasks:
        writer = tasks.create_task(group.store.run(group))
        try:
            yield group
        finally:
            writer.cancel()


async def test_errors_do_not_come_from_an_old_state() -> None:
    async with running() as group:
        group.foreign.append(Node(id="n1"))
        await group.store.transact(lambda tx: tx.delete(tx.nodes.require("n1")))
        assert "n1" not in group.store.view.nodes


async def test_results_without_changes_do_not_come_from_an_old_state() -> None:
    def paint(tx: Transaction) -> int:
        nodes = tx.nodes.all()
        for node in nodes:
            spec = NodeSpec(annotations=Annotations(labels={"colour": "red"}))
            tx.delete(node)
            tx.create(Node(id=node.id, spec=spec))
        return len(nodes)

    async with running() as group:
        group.foreign.append(Node(id="n1"))
        assert await group.store.transact(paint) == 1


async def test_errors_next_to_a_logged_write_do_not_come_from_an_old_state() -> None:
    async with running() as group:
        group.foreign.append(Node(id="n1"))
        await asyncio.gather(
            group.store.transact(lambda tx: tx.create(Node(id="n2"))),
            group.store.transact(lambda tx: tx.delete(tx.nodes.require("n1"))),
        )
        assert [node.id for node in group.store.view.nodes] == ["n2"]


async def test_an_error_is_returned_after_one_barrier() -> None:
    async with running() as group:
        with pytest.raises(NotFoundError):
            await group.store.transact(lambda tx: tx.delete(tx.nodes.require("n1")))
        assert group.barriers == 1


async def test_an_error_that_cannot_be_confirmed_is_not_returned() -> None:
    async with running() as group:
        group.failure = QuorumLostError("nobody answers")
        with pytest.raises(QuorumLostError):
            await group.store.transact(lambda tx: tx.delete(tx.nodes.require("n1")))


async def test_nothing_is_built_before_the_leader_has_settled() -> None:
    built: list[int] = []

    def build(tx: Transaction) -> None:
        built.append(len(tx.nodes))
        tx.create(Node(id=f"n{len(tx.nodes) + 1}"))

    async with running() as group:
        group.began.clear()
        group.foreign.append(Node(id="n1"))
        writing = asyncio.create_task(group.store.transact(build))
        for _ in range(5):
            await asyncio.sleep(0)
        assert built == []
        group.catch_up()
        group.began.set()
        await writing
        assert built == [1]
        assert [node.id for node in group.store.view.nodes] == ["n1", "n2"]
