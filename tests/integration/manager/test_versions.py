"""Managers refuse nodes and logs of releases that do not work with theirs."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from manager.cluster.nodes import engine_of
from manager.store import Transaction
from swarm.contract import AGENT_VERSION_LABEL
from swarm.errors import PreconditionError
from swarm.model import NodeDescription


async def test_a_node_of_a_much_later_release_is_refused(swarm: Any, code_of: Any) -> None:
    node = await swarm.worker(ours=True)
    node.version = "0.99.0"
    code, text = await code_of(node.register())
    assert (code, "does not work with" in text) == ("FAILED_PRECONDITION", True)


async def test_a_manager_does_not_open_the_log_of_a_much_later_release(swarm: Any) -> None:
    """That happens if it was downgraded too far, or another manager was upgraded too far."""

    def record(tx: Transaction) -> None:
        (manager,) = tx.nodes.all()
        engine = replace(engine_of(None), labels={AGENT_VERSION_LABEL: "0.99.0"})
        tx.update(replace(manager, description=NodeDescription(hostname="m1", engine=engine)))

    await swarm.manager.store.transact(record)
    await swarm.stop()
    with pytest.raises(
        PreconditionError, match=r"manager m1 has Overswarm 0\.99\.0.*does not work"
    ):
        await swarm.start()
