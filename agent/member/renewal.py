"""Renews this node's certificate before it expires, and when managers request it.

A worker renews its certificate itself. On a manager node the manager process does that, and the
agent loads the new files. A renewal interrupts neither the session nor gossip nor containers.

Source: SwarmKit ``ca/renewer.go``.
"""

from __future__ import annotations

import asyncio
import dataclasses
import random
import time
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from typing import Final

import grpc.aio
import structlog

from agent.member.certificate import fetch_root, is_manager, request_certificate
from agent.watched import wait_for
from swarm.errors import DeadlineError, PermissionDeniedError, SwarmError, UnavailableError
from swarm.identity.certs import (
    CertFault,
    CertificateError,
    Credentials,
    Role,
    renewal_time,
    roots_untrusted,
    verify_chain,
)
from swarm.model import Peer
from swarm.net.dialer import TlsDialer
from swarm.util.backoff import Backoff

BACKOFF_BASE: Final = 5.0
BACKOFF_MAX: Final = 3600.0
DEMAND_DELAY: Final = 0.5
"""Delay before a renewal that a manager has requested, in seconds.

Managers often change a node's role and certificate state in quick succession.
"""

FILE_CHECK: Final = 30.0
"""Interval for reloading the certificate files that the manager process renews, in seconds."""

CLOCK_CHECK: Final = 60.0
"""Interval for checking the wall clock, in seconds. It can jump when set or after a suspend."""

FAST_FILE_CHECK: Final = 0.5
"""Interval for reloading the certificate files while a renewal is expected, in seconds."""
FAST_FILE_CHECKS: Final = 40
"""Number of times that the certificate files are polled quickly when a renewal is expected."""

log = structlog.get_logger(component="certificate")


class RenewalSchedule:
    """When to renew a certificate, and for which role. Times are seconds since the epoch."""

    def __init__(self, cert_pem: bytes, rng: random.Random) -> None:
        self._rng = rng
        self._backoff = Backoff(BACKOFF_BASE, BACKOFF_MAX)
        self.renewed(cert_pem)

    def renewed(self, cert_pem: bytes) -> None:
        """Plan the next renewal at a random time between half and four fifths of the validity."""
        self._backoff.reset()
        self.role: Role | None = None
        self.at = renewal_time(cert_pem, self._rng).timestamp()

    def demanded(self, role: Role, now: float) -> None:
        """Renew soon, because a manager demands a certificate for this role."""
        self._backoff.reset()
        self.role = role
        self.at = min(self.at, now + DEMAND_DELAY)

    def failed(self, now: float) -> None:
        """Schedule a retry after a failed renewal, with exponential backoff."""
        self.at = now + self._backoff.failed()


async def wait_until(event: asyncio.Event, at: float) -> None:
    """Wait for an event or a wall-clock time. Setting the clock back does not prolong the wait."""
    left = max(at - time.time(), 0.0)
    while left >= 0 and not event.is_set():
        await wait_for(event, min(left, CLOCK_CHECK))
        left = min(left - CLOCK_CHECK, at - time.time())


class CertificateRenewer:
    """Keeps this node's certificate valid, and exposes the current one as ``credentials``.

    Args:
        credentials: the node's current credentials.
        dialer: connects to managers with the current credentials.
        managers: returns the managers to ask, the preferred one first.
        load: reads the certificate files.
        install: stores new credentials, and changes this node's role to match them.
        changed: called after each change of ``credentials``.
        rng: spreads the renewals of many nodes.
    """

    def __init__(
        self,
        credentials: Credentials,
        *,
        dialer: TlsDialer,
        managers: Callable[[], tuple[Peer, ...]],
        load: Callable[[], Awaitable[Credentials]],
        install: Callable[[Credentials], Awaitable[None]],
        changed: Callable[[], None],
        rng: random.Random,
    ) -> None:
        assert credentials.cert_pem is not None  # noqa: S101  # every member has a certificate
        self.credentials = credentials
        self._dialer = dialer
        self._managers = managers
        self._load = load
        self._install = install
        self._changed = changed
        self._schedule = RenewalSchedule(credentials.cert_pem, rng)
        self._offered_root = b""
        self._fast_checks = 0
        self._wake = asyncio.Event()

    def demand(self, role: Role) -> None:
        """Schedule a renewal that a manager has requested. It is retried until it succeeds."""
        if role is Role.MANAGER and is_manager(self.credentials):
            self._schedule.role = None  # Cancel a pending demotion.
            self._fast_checks = FAST_FILE_CHECKS
        else:
            self._schedule.demanded(role, time.time())
        self._wake.set()

    def offer_root(self, root_pem: bytes) -> None:
        """Handle new root certificates that a manager has sent."""
        if is_manager(self.credentials):
            self._fast_checks = FAST_FILE_CHECKS
        else:
            self._offered_root = root_pem
        self._wake.set()

    async def run(self) -> None:
        """Renew the certificate whenever it is due, until cancelled."""
        while True:
            follows_files = is_manager(self.credentials) and self._schedule.role is None
            if follows_files:
                delay = FAST_FILE_CHECK if self._fast_checks else FILE_CHECK
                self._fast_checks = max(self._fast_checks - 1, 0)
                await wait_for(self._wake, delay)
            else:
                await wait_until(self._wake, self._schedule.at)
            if self._wake.is_set():
                self._wake.clear()
                if self._offered_root:
                    await self._take_root()
            elif follows_files:
                await self._load_files()
            else:
                await self._renew_scheduled()

    async def renew(self, role: Role | None) -> None:
        """Get and install a new certificate for ``role``, or raise SwarmError."""
        error: SwarmError = UnavailableError("no manager is known")
        for peer in self._managers():
            try:
                await self._use(await self._request(peer.addr, role))
            except (UnavailableError, DeadlineError) as failure:
                error = failure
            else:
                return
        raise error

    async def _renew_scheduled(self) -> None:
        try:
            await self.renew(self._schedule.role)
        except SwarmError as error:
            self._schedule.failed(time.time())
            log.warning("certificate.renewal.failed", reason=str(error))
            return
        assert self.credentials.cert_pem is not None  # noqa: S101  # just issued
        self._schedule.renewed(self.credentials.cert_pem)
        log.info("certificate.renewed", next=datetime.fromtimestamp(self._schedule.at, UTC))

    async def _request(self, target: str, role: Role | None) -> Credentials:
        async with self._dialer.channel(target) as channel:
            node_id, cert_pem, key_pem = await request_certificate(channel, self._dialer, target)
            root = await self._root_of(channel, target, cert_pem)
        identity = verify_chain(cert_pem, root, datetime.now(UTC))
        current = self.credentials.identity
        if (
            current is None
            or identity.node_id != current.node_id
            or identity.cluster_id != current.cluster_id
        ):
            raise PermissionDeniedError(
                f"{target} issued a certificate for another node ({node_id})"
            )
        if role is not None and identity.role is not role:
            raise UnavailableError(f"{target} issued a certificate for another role")
        return Credentials(root_pem=root, cert_pem=cert_pem, key_pem=key_pem)

    async def _root_of(self, channel: grpc.aio.Channel, target: str, cert_pem: bytes) -> bytes:
        """Return the root certificates against which to verify a new certificate.

        These are the trusted roots if they apply. Otherwise, they are fetched from the manager, and
        must also verify this node's current certificate.
        """
        now = datetime.now(UTC)
        try:
            verify_chain(cert_pem, self.credentials.root_pem, now)
        except CertificateError as error:
            if error.fault is not CertFault.FOREIGN or self.credentials.cert_pem is None:
                raise
        else:
            return self.credentials.root_pem
        root = await fetch_root(channel, self._dialer, target)
        verify_chain(self.credentials.cert_pem, root, now)
        return root

    async def _take_root(self) -> None:
        """Trust the roots that a manager offered if they verify the current certificate."""
        root_pem = self._offered_root
        self._offered_root = b""
        now = datetime.now(UTC)
        try:
            roots_untrusted(root_pem, now)
            if self.credentials.cert_pem is not None:
                verify_chain(self.credentials.cert_pem, root_pem, now)
            await self._use(dataclasses.replace(self.credentials, root_pem=root_pem))
        except SwarmError as error:
            log.warning("certificate.root.refused", reason=str(error))
        else:
            log.info("certificate.root.changed")

    async def _load_files(self) -> None:
        try:
            credentials = await self._load()
            if credentials != self.credentials:
                await self._use(credentials)
        except SwarmError as error:
            log.warning("certificate.unreadable", reason=str(error))

    async def _use(self, credentials: Credentials) -> None:
        self._dialer.reload(credentials)
        await self._install(credentials)
        self.credentials = credentials
        self._changed()
