"""Brings a node and a manager that was restored at a new address together.

The manager's node sends a :mod:`notice <agent.member.restore_notice>` to the nodes in the backup.
A worker without a session follows it, though the manager :mod:`may refuse it
<agent.member.last_contact>`. Any other node tells the operator what to do.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
import time
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime
from typing import Final

import structlog

from agent.member.manager_client import ManagerClient
from agent.member.restore_notice import PREFIX, RestoreNotice, notice_untrusted, sign_notice
from agent.member.state import MemberInfo
from agent.session.events import SessionEvent, SessionLost, SessionOpened
from swarm.contract import GOSSIP_PORT
from swarm.errors import SwarmError, WireError
from swarm.identity.certs import Credentials
from swarm.model import Peer
from swarm.reports.restore import REJOIN, reconnect_command

NOTICE_INTERVAL: Final = 3.0
NOTICES_PER_LIST: Final = 10
"""Number of times that the notice is sent before the unseen nodes are listed again."""
NOTICE_SECONDS: Final = 3600.0
"""How long a manager sends notices after its start. A forgotten copy must not send them forever."""

SEARCH_DELAY: Final = 15.0
"""Seconds without a session before a node looks elsewhere. An election takes less."""

VERIFY_INTERVAL: Final = 0.1
"""Minimum time between two notices that a node verifies, in seconds. It drops the others."""

MAX_NOTICE: Final = 16 * 1024
"""Maximum size of a notice, in bytes. One with a certificate from our own root has under 1,200."""

log = structlog.get_logger(component="member")


async def notify_unseen_nodes(
    manager: ManagerClient, address: str, credentials: Callable[[], Credentials]
) -> None:
    """Send this manager's address to the nodes that have not connected since a restore, if any."""
    hosts: tuple[str, ...] = ()
    for _ in range(int(NOTICE_SECONDS / NOTICE_INTERVAL / NOTICES_PER_LIST)):
        with contextlib.suppress(SwarmError):  # Keep using the last list.
            hosts = await manager.node_addresses(only_unseen=True)
            if not hosts:
                return
        notice = sign_notice(address, credentials())
        for _ in range(NOTICES_PER_LIST):
            await _send(notice, hosts)
            await asyncio.sleep(NOTICE_INTERVAL)


async def _send(notice: bytes, hosts: Iterable[str]) -> None:
    for host in hosts:
        # A socket each, so that datagrams that wait for a dead host's MAC fill no shared buffer.
        with contextlib.suppress(OSError), _socket_for(host) as sender:
            sender.sendto(notice, (host, GOSSIP_PORT))
        await asyncio.sleep(0)


def _socket_for(host: str) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)


class RestoreWatcher:
    """Follows the notice of a restored manager, or explains why this node stays without a session.

    Args:
        info: this node.
        root: returns the root certificates that it trusts.
        suggest: makes the session try a manager next.
        clock: returns monotonic seconds.
    """

    def __init__(
        self,
        info: MemberInfo,
        root: Callable[[], bytes],
        suggest: Callable[[Peer], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._info = info
        self._root = root
        self._suggest = suggest
        self._clock = clock
        self._lost_at: float | None = clock()
        self._verified_at = -math.inf
        self._notice: RestoreNotice | None = None
        self._stranger_to = ""  # the address of a manager that does not know this node
        self._is_removed = False
        self._accepting: set[str] = set()
        """The addresses of the managers that accepted this node's latest connection to them."""

    @property
    def _is_abandoned(self) -> bool:
        return self._lost_at is not None and self._clock() - self._lost_at >= SEARCH_DELAY

    @property
    def advice(self) -> str:
        """A sentence that says how to get a session, or "" while there is no reason for one."""
        if self._stranger_to:
            return (
                f"Manager {self._stranger_to} does not know this node, which was removed"
                f" or is newer than a restored backup: {REJOIN}"
            )
        if not self._is_abandoned:
            return ""
        notice = self._notice
        if notice is None and self._info.manager:
            return ""  # It has probably lost its quorum, and the command would delete its state.
        if notice is None and self._accepting:
            return ""  # The managers are still at their addresses.
        if notice is None:
            command = reconnect_command("ADDRESS")
            return f"If the managers have a new address, as after a restore, run '{command}'"
        if not notice.is_trusted:
            return (
                f"If you have restored the swarm on {notice.address} from a backup that is older"
                f" than the last rotation of the root certificate, {REJOIN}"
            )
        command = reconnect_command(notice.address)
        if self._info.manager:
            return (
                f"The swarm was restored on {notice.address}: to delete this manager's state"
                f" and continue as a worker, run '{command}'"
            )
        remedy = "check that this node can reach it"
        if self._is_removed:
            remedy = f"this node was removed, so it returns only if you run '{command}'"
        elif notice.address in self._accepting:
            remedy = f"to move this node there, run '{command}'"
        return f"The swarm was restored on {notice.address}: {remedy}"

    def session_changed(self, event: SessionEvent) -> None:
        match event:
            case SessionOpened():
                self._lost_at = self._notice = None
                self._stranger_to = ""
                self._accepting.clear()
            case SessionLost(peer=peer):
                if self._lost_at is None:
                    self._lost_at = self._clock()
                if peer is not None and event.was_accepted:
                    self._accepting.add(peer.addr)
                elif peer is not None:
                    self._accepting.discard(peer.addr)
                if peer is not None and event.is_unknown:
                    self._stranger_to = peer.addr
                self._is_removed = event.is_removed
            case _:
                pass

    def receive(self, data: bytes) -> bool:
        """Handle a datagram on the gossip port. Return False if it is not a notice."""
        if not data.startswith(PREFIX):
            return False
        now = self._clock()
        is_too_soon = now - self._verified_at < VERIFY_INTERVAL
        if not self._is_abandoned or is_too_soon or len(data) > MAX_NOTICE:
            return True
        self._verified_at = now
        try:
            notice = notice_untrusted(data, self._info.cluster_id, self._root(), datetime.now(UTC))
        except WireError as error:
            log.debug("restore.notice.rejected", reason=str(error))
            return True
        if notice.is_trusted or self._notice is None or not self._notice.is_trusted:
            self._notice = notice
        # A manager would lose its state, which may be newer than the backup.
        if notice.is_trusted and not self._info.manager:
            log.info("restore.notice.followed", manager=notice.address)
            self._suggest(Peer(addr=notice.address))
        return True

    @contextlib.contextmanager
    def listening(self, host: str) -> Iterator[None]:
        """Receive notices on the gossip port while gossip cannot run, as after a reboot."""
        loop = asyncio.get_running_loop()
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(OSError):  # gossip reports a port that is in use
                receiver = stack.enter_context(_socket_for(host))
                receiver.bind((host, GOSSIP_PORT))
                loop.add_reader(receiver.fileno(), self._read, receiver)
                stack.callback(loop.remove_reader, receiver.fileno())
            yield

    def _read(self, receiver: socket.socket) -> None:
        with contextlib.suppress(OSError):
            self.receive(receiver.recv(MAX_NOTICE + 1))
