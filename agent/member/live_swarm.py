"""Refuses to restore a backup whose swarm is still running.

The swarm runs if a node of the backup presents a manager's certificate of it, or hears from a
manager while it is being asked. The second test finds the managers that are newer than the backup,
and those that this host cannot reach. A node's session alone proves nothing, because it outlasts a
manager that has lost its power.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import secrets
import socket
import ssl
import struct
from typing import Final

from agent.lifecycle.supervision import cancel
from agent.member.restore_notice import PREFIX
from swarm.api.overswarm.v1.backup_pb2 import BackupContents, BackupNode
from swarm.contract import GOSSIP_PORT
from swarm.errors import PreconditionError
from swarm.identity.certs import CertificateError, Role, certificates_untrusted, identity_of
from swarm.net.sockets import split_target
from swarm.net.tls import unverified_context

ANSWER_TIMEOUT: Final = 4.0
"""Seconds for which a node may stay silent before it counts as absent."""
CONTACT_TIMEOUT: Final = 12.0
"""Seconds for which a node with a session is asked. Two default heartbeats fit into them."""
QUESTION_INTERVAL: Final = 0.5
MAX_AT_ONCE: Final = 200
"""Maximum number of questions and connections at one time."""

QUESTION: Final = PREFIX + b"?"
"""Precedes the cluster's ID and a nonce."""
_ANSWER: Final = struct.Struct("!16sd")
"""The nonce, and the seconds since a manager was heard; infinite without a session."""
_NONCE: Final = 16


async def refuse_if_running(contents: BackupContents) -> None:
    """Raise PreconditionError if the swarm of a backup still has a manager."""
    limit = asyncio.Semaphore(MAX_AT_ONCE)
    context = unverified_context(None, "h2")

    async def find_manager(node: BackupNode) -> None:
        async with limit:
            if await _is_manager(node.address, contents.cluster_id, context):
                raise _refusal(f"manager {node.name} answers at {node.address}")

    async def ask(node: BackupNode) -> None:
        host, _ = split_target(node.address)
        async with limit:
            if await _hears_manager(host, contents.cluster_id):
                raise _refusal(f"{node.name} ({host}) is in contact with a manager")

    nodes = sorted((it for it in contents.nodes if it.address), key=lambda it: not it.is_manager)
    tests = [asyncio.create_task(test(node)) for node in nodes for test in (find_manager, ask)]
    try:
        await asyncio.gather(*tests)
    finally:
        await asyncio.gather(*map(cancel, tests))


def _refusal(sign: str) -> PreconditionError:
    return PreconditionError(
        f"the swarm of this backup is still running: {sign}. To test the backup, add --dry-run."
        " If the managers have lost their quorum, run 'swarm init --force-new-cluster' on one of"
        " them. To return to the backup anyway, first run 'swarm leave --force' on every manager"
    )


def answer(question: bytes, cluster_id: str, silence: float) -> bytes:
    """Return a node's answer, which is shorter than the question; empty if it is not for it.

    ``silence`` is the time since it heard from a manager, in seconds; infinite without a session.
    """
    if question[:-_NONCE] != QUESTION + cluster_id.encode():
        return b""
    return _ANSWER.pack(question[-_NONCE:], silence)


async def _is_manager(address: str, cluster_id: str, context: ssl.SSLContext) -> bool:
    """Return whether a server's certificate names a manager of the cluster.

    It is not verified, because the root certificate may be newer than the backup.
    """
    try:
        async with asyncio.timeout(ANSWER_TIMEOUT):
            _, writer = await asyncio.open_connection(*split_target(address), ssl=context)
        leaf = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.transport.abort()
        pem = ssl.DER_cert_to_PEM_cert(leaf or b"").encode()
        identity = identity_of(certificates_untrusted(pem)[0])
    except (OSError, CertificateError):
        return False
    return identity.cluster_id == cluster_id and identity.role is Role.MANAGER


async def _hears_manager(host: str, cluster_id: str) -> bool:
    """Return whether a node hears from a manager between the first question and a later one."""
    loop = asyncio.get_running_loop()
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    nonce = secrets.token_bytes(_NONCE)
    started = loop.time()
    deadline = started + ANSWER_TIMEOUT
    with (
        contextlib.suppress(OSError),
        socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as asker,
    ):
        await loop.sock_connect(asker, (host, GOSSIP_PORT))
        while (asked := loop.time()) < deadline:
            asker.send(QUESTION + cluster_id.encode() + nonce)
            try:
                data = await asyncio.wait_for(loop.sock_recv(asker, 64), QUESTION_INTERVAL)
            except TimeoutError:
                continue
            if len(data) == _ANSWER.size and data.startswith(nonce):
                _, silence = _ANSWER.unpack(data)
                if silence < asked - started or math.isinf(silence):
                    return not math.isinf(silence)
                deadline = started + CONTACT_TIMEOUT
            await asyncio.sleep(QUESTION_INTERVAL)
    return False
