"""Renews a scheduler's client certificate before it expires, and saves the new one."""

from __future__ import annotations

import asyncio
import logging
import random
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from swarm.errors import SwarmError
from swarm.identity.certs import Credentials, Role, is_renewable, renewal_time, same_key
from swarm.util import text
from swarm.util.files import replace_file

CHECK_SECONDS: Final = 60.0
"""Interval between checks of whether the certificate must be renewed or saved."""

START_SECONDS: Final = 5.0
"""Maximum wait for a renewal that is due at the start, which a brief program would cancel."""

log = logging.getLogger("swarm.scheduler")


@asynccontextmanager
async def keep_renewed(
    credentials: Credentials,
    renew: Callable[[bytes], Awaitable[bytes]],
    use: Callable[[Credentials], None],
) -> AsyncIterator[None]:
    """Keep a client certificate valid during the block. Failures are logged, and retried.

    Args:
        credentials: the current certificate and its key. A node's certificate is left alone, and so
            is one that cannot be renewed.
        renew: asks the managers for the successor of a certificate.
        use: makes new connections present the renewed certificate.
    """
    identity = credentials.identity
    is_client = identity is not None and identity.role in {Role.SCHEDULER, Role.DEPLOYER}
    if not is_client or not is_renewable(credentials.cert_pem or b""):
        yield
        return
    renewer = _Renewer(credentials, renew, use)
    running = asyncio.create_task(renewer.run())
    try:
        with suppress(TimeoutError):
            await asyncio.wait_for(renewer.checked.wait(), START_SECONDS)
        yield
    finally:
        running.cancel()
        await asyncio.wait([running])


class _Renewer:
    def __init__(
        self,
        credentials: Credentials,
        renew: Callable[[bytes], Awaitable[bytes]],
        use: Callable[[Credentials], None],
    ) -> None:
        self._credentials = credentials
        self._renew = renew
        self._use = use
        self._certificate = self._saved = credentials.cert_pem or b""
        self._due = renewal_time(self._certificate, random.SystemRandom())
        self.checked = asyncio.Event()
        """Set once the first check has ended."""

    async def run(self) -> None:
        """Renew the certificate whenever that is due, until cancelled."""
        while True:
            try:
                await self._renew_if_due()
            except SwarmError as error:
                log.warning("cannot renew the client certificate: %s", error)
            try:
                await self._save()
            except (SwarmError, OSError) as error:
                log.warning(
                    "cannot save the renewed client certificate: %s; make its directory writable, "
                    "or this program will not connect again once the saved one has expired",
                    error,
                )
            self.checked.set()
            await asyncio.sleep(CHECK_SECONDS)

    async def _renew_if_due(self) -> None:
        if datetime.now(UTC) >= self._due:
            certificate = await self._renew(self._certificate)
            self._use(replace(self._credentials, cert_pem=certificate))
            self._certificate = certificate
            self._due = renewal_time(certificate, random.SystemRandom())

    async def _save(self) -> None:
        path = self._credentials.cert_path
        if path is not None and self._saved != self._certificate:
            await asyncio.to_thread(_replace_certificate, path, self._certificate)
            self._saved = self._certificate


def _replace_certificate(path: Path, certificate: bytes) -> None:
    """Replace a certificate file atomically, even if another copy does so at the same time."""
    if not same_key(text.pem(path.read_bytes(), path.name), certificate):
        return  # The user has installed other credentials for the next start.
    staged = path.with_name(f"{path.name}.{secrets.token_hex(4)}")
    replace_file(staged, certificate, durable=True, mode=0o644)
    try:
        staged.replace(path)
    finally:
        staged.unlink(missing_ok=True)
