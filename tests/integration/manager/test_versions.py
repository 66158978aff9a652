"""Managers refuse nodes and logs of releases that do not work with theirs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from support.store.manager_groups import Group, names

from manager.raft import RaftTransport
from manager.raft.streams import frame
from manager.store import Transaction
from swarm.api.docker.swarmkit import ca_pb2, ca_pb2_grpc
from swarm.api.overswarm.v1 import raft_pb2
from swarm.contract import AGENT_VERSION_LABEL, VERSION_KEY
from swarm.errors import PreconditionError
from swarm.identity.authority import new_key_and_csr
from swarm.identity.certs import ROOT_NAME, Credentials
from swarm.model import EngineDescription, NodeDescription, NodeState
from swarm.net.tls import RAFT_PROTOCOL
from swarm.release import version

only_raft = pytest.mark.parametrize("log_settings", ["raft"], indirect=True)


@pytest.fixture
async def group(short_dir: Path, make_swarm: Any) -> AsyncIterator[Group]:
    made = Group(short_dir, make_swarm)
    try:
        await made.found()
        yield made
    finally:
        await made.close()


async def store_release(manager: Any, release: str) -> None:
    """Store a release as the one that every node has last reported."""
    engine = EngineDescription(labels={AGENT_VERSION_LABEL: release})

    def record(tx: Transaction) -> None:
        for node in tx.nodes.all():
            tx.update(replace(node, description=NodeDescription(hostname="m1", engine=engine)))

    await manager.manager.store.transact(record)


@pytest.mark.parametrize("release", ["0.1.0", "0.99.0"])
async def test_a_node_of_a_distant_release_gets_no_session(
    swarm: Any, code_of: Any, release: str
) -> None:
    node = await swarm.worker(ours=True)
    node.version = release
    code, text = await code_of(node.register())
    assert code == "FAILED_PRECONDITION"
    assert text.startswith(f"refused: w1 has Overswarm {release}, which does not work with")
    status = swarm.view.nodes.require(node.node_id).status
    assert (status.state, status.message) == (NodeState.DOWN, text)


async def test_a_node_of_an_outdated_release_cannot_join(swarm: Any, code_of: Any) -> None:
    node = swarm.engine(ours=True)
    root = await node.fetch_root(swarm.worker_token)
    channel = node.channel(Credentials(root_pem=root), server_name=ROOT_NAME)
    _, csr = new_key_and_csr()
    request = ca_pb2.IssueNodeCertificateRequest(csr=csr, token=swarm.worker_token)
    stub = ca_pb2_grpc.NodeCAStub(channel)
    _, text = await code_of(stub.IssueNodeCertificate(request, metadata=((VERSION_KEY, "0.1.0"),)))
    assert "or drain it, disable its daemon, reboot it and install" in text
    assert len(swarm.view.nodes) == 1


async def test_a_manager_does_not_open_the_log_of_a_much_later_release(swarm: Any) -> None:
    """That happens if it was downgraded too far, or another manager was upgraded too far."""
    await store_release(swarm, "0.99.0")
    await swarm.stop()
    with pytest.raises(
        PreconditionError, match=r"manager m1 has Overswarm 0\.99\.0.*does not work"
    ):
        await swarm.start()


@only_raft
@pytest.mark.parametrize("stated", [version(), ""], ids=["this release", "0.13"])
async def test_managers_that_have_last_reported_an_outdated_release_form_a_group(
    group: Group, monkeypatch: pytest.MonkeyPatch, stated: str
) -> None:
    """Compatibility with 0.13: its managers state no release, so they are asked."""
    await group.add()
    await store_release(group.leader(), "0.1.0")
    for manager in group.managers:
        await manager.stop()
    monkeypatch.setattr("manager.raft.codec.version", lambda: stated)
    await asyncio.gather(*(manager.start() for manager in group.managers))
    await group.managers[0].network("web")
    assert "web" in await names(group.managers[1])


@only_raft
@pytest.mark.parametrize(("release", "is_heard"), [(version(), True), ("0.1.0", False)])
async def test_raft_hears_only_managers_of_a_compatible_release(
    group: Group, release: str, is_heard: bool
) -> None:
    """A malformed frame ends the stream, after the messages before it have been handled."""
    first = group.managers[0]
    (engine,) = (await group.admit()).engines
    message = raft_pb2.RaftMessage(release=release, removed={})
    with patch.object(RaftTransport, "receive", autospec=True, return_value=True) as receive:
        connection = await engine.dialer(engine.credentials).connect(first.target, RAFT_PROTOCOL)
        connection.expect_nothing()
        connection.write(2 * frame(message) + b"\xff" * 4)
        await connection.closed
    assert receive.call_count == 2 * is_heard
