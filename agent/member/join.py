"""Exchanges a join token for a node certificate.

The root certificate is fetched over an unverified connection and trusted only if the token contains
its digest; every later connection is verified. A wrong token or a refused connection is reported
after the first attempt, where Docker engines retry five times.

Source: SwarmKit ``ca/certificates.go``, ``node/node.go``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import structlog

from agent.lifecycle.supervision import cancel
from agent.member.address import split_host_port
from agent.member.certificate import fetch_root, request_certificate
from swarm.contract import TOKEN_NEEDED
from swarm.errors import (
    DeadlineError,
    InvalidArgumentError,
    PermissionDeniedError,
    StaleError,
    SwarmError,
    UnavailableError,
)
from swarm.identity.certs import ROOT_NAME, Credentials, Role, verify_chain
from swarm.identity.token import JoinToken, TokenError, matches_root
from swarm.model import NodeAvailability
from swarm.net.dialer import DialError, TlsDialer
from swarm.net.sockets import join_address

MAX_MANAGERS: Final = 16
_ATTEMPTS: Final = 5
"""Maximum number of certificate requests while the managers are electing a leader."""
_PAUSE: Final = 1.0
"""Delay between two certificate requests, in seconds."""

log = structlog.get_logger(component="join")


def manager_addresses(remotes: Sequence[str]) -> list[str]:
    """Normalize manager addresses to ``host:port``, or raise InvalidArgumentError."""
    if not remotes:
        raise InvalidArgumentError("at least one manager address is needed to join a swarm")
    if len(remotes) > MAX_MANAGERS:
        raise InvalidArgumentError(f"there are more than {MAX_MANAGERS} manager addresses")
    if not all(remotes):
        raise InvalidArgumentError('invalid remoteAddr "": invalid empty address')
    return [join_address(*split_host_port(remote)) for remote in remotes]


def check_worker(credentials: Credentials) -> None:
    """Raise SwarmError unless ``credentials`` contain a valid worker certificate."""
    identity = verify_chain(credentials.cert_pem or b"", credentials.root_pem, datetime.now(UTC))
    if identity.role is not Role.WORKER:
        raise InvalidArgumentError("only a worker can join with its certificate: use a join token")


async def join(
    remotes: Sequence[str],
    token_text: str,
    *,
    directory: Path,
    availability: NodeAvailability = NodeAvailability.ACTIVE,
) -> tuple[Credentials, str]:
    """Get a certificate from the first manager that responds.

    Return the credentials and that manager's ``host:port``.

    Args:
        remotes: ``host[:port]`` of each manager.
        token_text: the join token.
        directory: a private directory for sockets.
        availability: the initial availability of the new node.

    Raises:
        SwarmError: the token is wrong, or no manager can be reached; the text has the reason for
            each.
    """
    if not token_text:
        raise TokenError(f"{TOKEN_NEEDED}: 'swarm join-token worker' on a manager prints one")
    token = JoinToken.parse(token_text)
    errors: list[SwarmError] = []
    for target in manager_addresses(remotes):
        dialer = TlsDialer(directory=directory)
        dialing = asyncio.create_task(dialer.run())
        try:
            return await _join(dialer, target, token, availability), target
        except (UnavailableError, DeadlineError, StaleError) as error:
            log.warning("join.manager.failed", manager=target, reason=str(error))
            errors.append(error)
        finally:
            await cancel(dialing)
    if len(errors) == 1:
        raise errors[0]
    raise UnavailableError("; ".join(str(error) for error in errors))


async def _join(
    dialer: TlsDialer, target: str, token: JoinToken, availability: NodeAvailability
) -> Credentials:
    async with dialer.unverified_channel(target) as channel:
        root = await fetch_root(channel, dialer, target)
    if not matches_root(token, root):
        raise PermissionDeniedError(
            f"remote CA does not match fingerprint. Expected: {int(token.digest, 36):064x}. "
            f"The join token does not belong to the cluster at {target}: "
            "run 'swarm join-token worker' there"
        )
    dialer.reload(Credentials(root_pem=root))
    node_id, cert_pem, key_pem = await _request(dialer, target, token, availability)
    if verify_chain(cert_pem, root, datetime.now(UTC)).node_id != node_id:
        raise PermissionDeniedError(f"{target} issued a certificate for another node")
    return Credentials(root_pem=root, cert_pem=cert_pem, key_pem=key_pem)


async def _request(
    dialer: TlsDialer, target: str, token: JoinToken, availability: NodeAvailability
) -> tuple[str, bytes, bytes]:
    """Request a node certificate, retrying while the cluster has no leader."""
    for attempt in range(1, _ATTEMPTS + 1):
        try:
            async with dialer.channel(target, server_name=ROOT_NAME) as channel:
                return await request_certificate(
                    channel, dialer, target, token=str(token), availability=availability
                )
        except (UnavailableError, StaleError) as error:
            if isinstance(error, DialError) or attempt == _ATTEMPTS:
                raise
            log.info("join.manager.busy", manager=target, reason=str(error))
        await asyncio.sleep(_PAUSE)
    raise AssertionError  # pragma: no cover  # the last attempt raises
