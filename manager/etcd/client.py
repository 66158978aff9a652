"""A gRPC client for an etcd cluster."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final, TypeVar

import grpc
import grpc.aio

from manager.etcd.access import EtcdAccess, EtcdAddress
from swarm.api.overswarm.etcd import rpc_pb2 as pb
from swarm.api.overswarm.etcd import rpc_pb2_grpc
from swarm.errors import PreconditionError, SwarmError, UnavailableError
from swarm.net import grpc_options

MIN_VERSION: Final = (3, 4, 21)
"""Oldest supported etcd version. Earlier ones can lose acknowledged writes."""

INCONSISTENT: Final = ((3, 5, 0), (3, 5, 4))
"""The inclusive range of etcd versions whose members can diverge after a crash.

Source: etcd ``CHANGELOG/CHANGELOG-3.5.md``, and its postmortem on data inconsistency.
"""

FIRST_ATTEMPT: Final = 0.4
"""Initial timeout of a call to an etcd member, in seconds.

It is short because a member that has just lost its leader takes 7 seconds to respond.
"""

MAX_ATTEMPT: Final = 5.0
"""Maximum timeout of a call to an etcd member, in seconds. Retries double it up to this."""

PAUSE: Final = 0.05

_METADATA: Final = (("hasleader", "true"),)
"""Call metadata that makes an etcd member without a leader fail the call instead of hanging."""

_OPTIONS: Final = (
    # A few large entries exceed the default limit.
    *grpc_options.message_limits(grpc_options.UNLIMITED, grpc_options.UNLIMITED),
    # Etcd closes the connection if it is pinged more often than every 5 s.
    *grpc_options.keepalive(interval=6, timeout=4),
    *grpc_options.reconnect(connect_timeout=1),
    *grpc_options.OWN_CONNECTIONS,
)

_TEMPORARY: Final = frozenset(
    {
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.DEADLINE_EXCEEDED,
        grpc.StatusCode.CANCELLED,
        grpc.StatusCode.UNKNOWN,
    }
)
_DENIED: Final = "permission denied"
_FULL: Final = "database space exceeded"

T = TypeVar("T")


class EtcdUnavailableError(UnavailableError):
    """No etcd member responded. The request may still take effect."""


class EtcdRefusedError(PreconditionError):
    """Etcd refused the call.

    Attributes:
        first: True if no earlier attempt at this call can have taken effect.
    """

    def __init__(self, text: str, *, first: bool) -> None:
        super().__init__(text)
        self.first = first


@dataclass(frozen=True, slots=True)
class _Member:
    """The gRPC connection to one member of the etcd cluster."""

    endpoint: str
    channel: grpc.aio.Channel
    kv: Any
    lease: Any


class EtcdClient:
    """An etcd client that tries each member in turn until one responds.

    A call may therefore reach etcd several times; callers only make calls for which this is
    harmless.
    """

    def __init__(self, access: EtcdAccess) -> None:
        self._credentials = access.ca and grpc.ssl_channel_credentials(
            access.ca.encode(), access.private_key.encode(), access.certificate.encode()
        )
        self._members = [
            self._connect(endpoint) for endpoint in EtcdAddress.parse(access.address).endpoints
        ]

    def _connect(self, endpoint: str) -> _Member:
        # Use one channel per member, because gRPC checks a channel's certificates against one name.
        if self._credentials:
            channel = grpc.aio.secure_channel(endpoint, self._credentials, options=_OPTIONS)
        else:
            channel = grpc.aio.insecure_channel(endpoint, options=_OPTIONS)
        kv = rpc_pb2_grpc.KVStub(channel)
        lease = rpc_pb2_grpc.LeaseStub(channel)
        return _Member(endpoint, channel, kv, lease)

    async def close(self) -> None:
        for member in self._members:
            await member.channel.close()

    async def check_version(self, within: float) -> None:
        """Raise PreconditionError if etcd has a version that can lose data."""

        async def get_version(member: _Member, seconds: float) -> str | None:
            stub: Any = rpc_pb2_grpc.MaintenanceStub(member.channel)
            try:
                return str((await stub.Status(pb.StatusRequest(), timeout=seconds)).version)
            except grpc.aio.AioRpcError as error:
                # Some etcd releases require the root role for this call. All of them are newer than
                # the unsafe versions.
                if _DENIED in (error.details() or ""):
                    return None
                raise

        version = await self._call(get_version, within)
        if version is not None:
            refuse_unsafe(version)

    async def transact(self, request: pb.TxnRequest, within: float) -> pb.TxnResponse:
        """Execute an etcd transaction, retrying for up to ``within`` seconds.

        Raises:
            EtcdUnavailableError: no member responded in time.
            EtcdRefusedError: etcd refused it.
        """
        return await self._call(
            lambda member, timeout: member.kv.Txn(request, timeout=timeout, metadata=_METADATA),
            within,
        )

    async def grant(self, seconds: int, within: float) -> tuple[int, float]:
        """Create an etcd lease, and return its ID and its TTL in seconds.

        The errors are those of :meth:`transact`.
        """
        request = pb.LeaseGrantRequest(TTL=seconds)

        async def grant(member: _Member, limit: float) -> Any:
            return await member.lease.LeaseGrant(request, timeout=limit, metadata=_METADATA)

        response = await self._call(grant, within)
        return response.ID, response.TTL

    async def renew(self, lease: int, within: float) -> float:
        """Renew an etcd lease, and return its TTL in seconds, or 0 if it has expired.

        The errors are those of :meth:`transact`.
        """

        async def renew(member: _Member, seconds: float) -> float:
            call = member.lease.LeaseKeepAlive(timeout=seconds, metadata=_METADATA)
            try:
                await call.write(pb.LeaseKeepAliveRequest(ID=lease))
                response = await call.read()
            finally:
                call.cancel()
            if response is grpc.aio.EOF:
                raise UnavailableError("it closed the connection")
            return float(response.TTL)

        return await self._call(renew, within)

    async def revoke(self, lease: int, within: float) -> None:
        """Revoke an etcd lease if it still exists, which deletes its keys.

        The errors are those of :meth:`transact`.
        """

        async def revoke(member: _Member, seconds: float) -> None:
            try:
                await member.lease.LeaseRevoke(pb.LeaseRevokeRequest(ID=lease), timeout=seconds)
            except grpc.aio.AioRpcError as error:
                if error.code() is not grpc.StatusCode.NOT_FOUND:
                    raise

        await self._call(revoke, within)

    async def watch(self, prefix: bytes, revision: int) -> AsyncIterator[pb.WatchResponse]:
        """Yield changes to the keys under ``prefix``, from ``revision`` until the watch ends."""
        stub: Any = rpc_pb2_grpc.WatchStub(self._members[0].channel)
        call = stub.Watch(metadata=_METADATA)
        request = pb.WatchCreateRequest(
            key=prefix, range_end=end_of(prefix), start_revision=revision
        )
        try:
            await call.write(pb.WatchRequest(create_request=request))
            async for response in call:
                if response.canceled:
                    return  # the revision was compacted, or access was withdrawn
                yield response
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
            return
        finally:
            call.cancel()

    async def _call(self, call: Callable[[_Member, float], Awaitable[T]], within: float) -> T:
        now = asyncio.get_running_loop().time
        deadline = now() + within
        timeout = FIRST_ATTEMPT
        attempts = 0
        reasons: dict[str, str] = {}
        while True:
            attempts += 1
            member = self._members[0]
            try:
                return await call(member, max(min(timeout, deadline - now()), 0.01))
            except grpc.aio.AioRpcError as error:
                if error.code() not in _TEMPORARY and "too many requests" not in str(error):
                    raise _refused(error, first=attempts == 1) from error
                failure: Exception = error
                reasons[member.endpoint] = _reason(error)
            except UnavailableError as error:
                failure = error
                reasons[member.endpoint] = str(error)
            if now() >= deadline:
                details = "; ".join(
                    f"{endpoint}: {why}" for endpoint, why in sorted(reasons.items())
                )
                raise EtcdUnavailableError(f"etcd is not responding ({details})") from failure
            self._members.append(self._members.pop(0))
            if attempts % len(self._members) == 0:
                timeout = min(2 * timeout, MAX_ATTEMPT)
                await asyncio.sleep(min(PAUSE, max(deadline - now(), 0)))


def refuse_unsafe(version: str) -> None:
    """Raise PreconditionError for a version of etcd that can lose data."""
    release, _, _ = version.partition("-")
    numbers = tuple(int(part) for part in release.split(".") if part.isdecimal())
    if numbers < MIN_VERSION:
        wanted = ".".join(map(str, MIN_VERSION))
        raise PreconditionError(f"etcd is version {version}; managers need {wanted} or later")
    first, last = INCONSISTENT
    if first <= numbers <= last:
        major, minor, patch = last
        raise PreconditionError(
            f"etcd is version {version}, whose members can lose data after a crash: update etcd to"
            f" {major}.{minor}.{patch + 1} or later"
        )


def end_of(prefix: bytes) -> bytes:
    """Return the exclusive end of the key range under ``prefix``, which must not end in 0xff."""
    return prefix[:-1] + bytes([prefix[-1] + 1])


def _refused(error: grpc.aio.AioRpcError, *, first: bool) -> SwarmError:
    text = (error.details() or error.code().name).removeprefix("etcdserver: ")
    if _FULL in text:
        text = (
            "it has reached its quota; compact and defragment it, then run 'etcdctl alarm disarm'"
        )
    elif text.startswith((_DENIED, "user name")):  # "not found" or "is empty"
        text += (
            "; the common name of the client certificate must be an etcd user "
            "whose role may read and write the swarm's prefix"
        )
    return EtcdRefusedError(f"etcd refused the call: {text}", first=first)


def _reason(error: grpc.aio.AioRpcError) -> str:
    """Return a short description of why a call to an etcd member failed."""
    text = error.details() or ""
    for known, words in (
        ("Connection refused", "connection refused"),
        ("no leader", "it has no leader"),
        ("TLS handshake", "the TLS handshake failed"),
        ("socket closed", "it closed the connection, perhaps because it requires TLS"),
        ("DNS resolution", "its name cannot be resolved"),
        ("failed to connect", "it cannot be reached"),
    ):
        if known.lower() in text.lower():
            return words
    if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return "no answer in time"
    return text.removeprefix("etcdserver: ")[:200] or error.code().name.lower()
