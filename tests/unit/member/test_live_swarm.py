"""A worker tells a restore, and a restored manager, whether its swarm still has a manager."""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
import time

import pytest

from agent.member import live_swarm
from agent.member.last_contact import LastContact
from agent.member.restore_notice import PREFIX
from agent.member.state import StateDirectory
from swarm.api.overswarm.v1.backup_pb2 import BackupContents, BackupNode
from swarm.errors import PreconditionError
from swarm.identity.ids import new_id

CLUSTER = new_id()


def contact(directory, silence, *, has_session=True, cluster_id=CLUSTER):
    return LastContact(
        cluster_id, directory, silence=lambda: silence, has_session=lambda: has_session
    )


@contextlib.contextmanager
def backup_with(worker, monkeypatch):
    """Yield the contents of a backup whose only node is ``worker``, which is not a manager."""
    loop = asyncio.get_running_loop()

    def serve():
        data, sender = gossip.recvfrom(100)
        if reply := worker.receive(data):
            assert len(reply) < len(data)
            gossip.sendto(reply, sender)

    with socket.socket(type=socket.SOCK_DGRAM) as gossip, socket.socket() as closed:
        gossip.bind(("127.0.0.1", 0))
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setattr(live_swarm, "GOSSIP_PORT", gossip.getsockname()[1])
        monkeypatch.setattr(live_swarm, "QUESTION_INTERVAL", 0.01)
        loop.add_reader(gossip, serve)
        node = BackupNode(name="w1", address=f"127.0.0.1:{closed.getsockname()[1]}")
        try:
            yield BackupContents(cluster_id=CLUSTER, nodes=[node, BackupNode(name="pending")])
        finally:
            loop.remove_reader(gossip)


async def test_a_worker_that_hears_a_manager_stops_the_restore(tmp_path, monkeypatch):
    with (
        backup_with(contact(StateDirectory(tmp_path), 0.0), monkeypatch) as contents,
        pytest.raises(PreconditionError, match=r"w1 \(127.0.0.1\) is in contact with a manager"),
    ):
        await live_swarm.refuse_if_running(contents)


@pytest.mark.parametrize(
    ("silence", "options"),
    [(3600.0, {}), (0.0, {"has_session": False}), (0.0, {"cluster_id": new_id()})],
    ids=["silent manager", "no session", "other swarm"],
)
async def test_other_workers_do_not(tmp_path, monkeypatch, silence, options):
    monkeypatch.setattr(live_swarm, "ANSWER_TIMEOUT", 0.1)
    monkeypatch.setattr(live_swarm, "CONTACT_TIMEOUT", 0.1)
    with backup_with(contact(StateDirectory(tmp_path), silence, **options), monkeypatch) as backup:
        assert await live_swarm.refuse_if_running(backup) is None


async def test_a_notice_during_a_session_saves_the_contact_for_a_restart(tmp_path, monkeypatch):
    async def silence_after_restart():
        await directory.disk.flush()
        restarted = StateDirectory(tmp_path)
        await restarted.load_learned()
        return contact(restarted, math.inf, has_session=False).silence()

    directory = StateDirectory(tmp_path)
    monkeypatch.setattr(time, "time", lambda: 1000.0)
    assert contact(directory, 2.0).receive(b"gossip") is None
    assert contact(directory, 2.0, has_session=False).receive(PREFIX) is None
    assert await silence_after_restart() == math.inf
    assert contact(directory, 2.0).receive(PREFIX) is None
    contact(directory, 1.0).receive(PREFIX)  # too soon for another write
    assert await silence_after_restart() == 2.0
    assert contact(directory, 1.0).silence() == 1.0
    directory.learn_contact(0.0)
    assert await silence_after_restart() == math.inf
