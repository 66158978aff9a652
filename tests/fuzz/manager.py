"""What strangers and nodes send to a manager's port 2377, and what it answers."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, Final

from unit.raft.test_raft_core import _core, _leader, _settle

from agent.session.wire import assignments_untrusted, networks_untrusted, session_untrusted
from fuzz.source import Source
from manager.raft.codec import from_wire_untrusted
from manager.raft.streams import frame, read_untrusted
from swarm.api.docker.swarmkit import dispatcher_pb2
from swarm.api.overswarm.v1 import networks_pb2, raft_pb2
from swarm.errors import InvariantError, SwarmError
from swarm.identity.authority import csr_key_untrusted, new_key_and_csr, new_root
from swarm.identity.certs import Identity, PeerIdentity, Role, certificates_untrusted, identity_of
from swarm.identity.token import JoinToken, new_token
from swarm.net.listener import peer_of, socket_name


@contextlib.contextmanager
def _refusals() -> Any:
    """Accept that bad input is refused, but not that it reveals a bug."""
    try:
        yield
    except InvariantError:
        raise
    except SwarmError:
        pass


def certificate_request(data: bytes) -> None:
    with _refusals():
        csr_key_untrusted(b"-----BEGIN CERTIFICATE REQUEST-----\n" + data)


def certificate(data: bytes) -> None:
    with _refusals():
        for each in certificates_untrusted(b"-----BEGIN CERTIFICATE-----\n" + data):
            identity_of(each)


def token(data: bytes) -> None:
    with _refusals():
        text = data.decode("utf-8", "surrogateescape")
        assert str(JoinToken.parse(text)) == text


def client_name(data: bytes) -> None:
    with _refusals():
        peer_of("unix-abstract:swarm." + data.decode("latin-1"))


def raft_message(data: bytes) -> None:
    """Messages to a leader or a follower, one after another."""
    source = Source(data, ("c",))
    core = _leader() if source.byte() & 1 else _core((1, 1), commit=1)
    while source.byte():
        wire = raft_pb2.RaftMessage(cluster="c", sender=2, to=1, term=1, incarnation=1)
        with _refusals():
            core.step(from_wire_untrusted(source.fill(wire)))
        core.tick()
        _settle(core)


def raft_stream(data: bytes) -> None:
    """The bytes of a connection that carries Raft's messages."""

    async def read() -> None:
        reader = asyncio.StreamReader()
        reader.feed_data(data)
        reader.feed_eof()
        async for wire in read_untrusted(reader):
            from_wire_untrusted(wire)

    with _refusals():
        asyncio.run(read())


def answer(data: bytes) -> None:
    """What a manager sends to a node on its streams."""
    source = Source(data)
    with _refusals():
        match source.byte() % 3:
            case 0:
                session_untrusted(source.fill(dispatcher_pb2.SessionMessage(session_id="s")))
            case 1:
                assignments_untrusted(source.fill(dispatcher_pb2.AssignmentsMessage()))
            case _:
                networks_untrusted(source.fill(networks_pb2.WatchNetworksResponse()))


TARGETS: Final = (
    certificate_request,
    certificate,
    token,
    client_name,
    raft_message,
    raft_stream,
    answer,
)


def _examples() -> Mapping[str, list[bytes]]:
    """Return valid input, from which the fuzzer finds more code than from nothing."""
    now = datetime.now(UTC)
    root, (_, csr) = new_root(now), new_key_and_csr()
    issued = root.issue(csr, node_id="n", cluster_id="c", role=Role.WORKER, now=now)
    peer = PeerIdentity(
        address="[::1]:1", identity=Identity(node_id="n", cluster_id="c", role=Role.WORKER)
    )
    return {
        "certificate_request": [csr.partition(b"\n")[2]],
        "certificate": [root.cert_pem.partition(b"\n")[2], issued.partition(b"\n")[2]],
        "raft_stream": [
            frame(raft_pb2.RaftMessage(cluster="c", heartbeat=raft_pb2.RaftHeartbeat(commit=1)))
        ],
        "token": [str(new_token(root.cert_pem)).encode()],
        "client_name": [socket_name(peer).removeprefix("swarm.").encode()],
    }


EXAMPLES: Final = _examples()
