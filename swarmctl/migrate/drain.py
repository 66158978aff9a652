"""Calls our managers to inspect or drain this node, using its certificate from Docker."""

from __future__ import annotations

import asyncio
import re
import tempfile
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import grpc.aio

from swarm.api.overswarm.v1 import migration_pb2, migration_pb2_grpc
from swarm.contract import CERTIFICATES
from swarm.errors import DeadlineError, SwarmError, UnavailableError, error_of
from swarm.identity.certs import Credentials, key_pem_of, load_key, verify_chain
from swarm.identity.keystore import CERT_FILE, KEY_FILE, ROOT_FILE
from swarm.net.dialer import TlsDialer
from swarm.net.grpc_errors import explain
from swarm.util.files import read_texts
from swarmctl.migrate.host import Host

CALL_TIMEOUT: Final = 15.0
_PEM_HEADER: Final = re.compile(rb"^[\w-]+: .*\n\n?", re.MULTILINE)


def worker_credentials(directory: Path) -> Credentials:
    """Read and verify the certificate in a Docker worker's directory."""
    texts = read_texts(directory / CERTIFICATES, (ROOT_FILE, CERT_FILE, KEY_FILE))
    root, certificate, key = (text.encode() for text in texts)
    verify_chain(certificate, root, datetime.now(UTC))
    key = key_pem_of(load_key(_PEM_HEADER.sub(b"", key)))
    return Credentials(root_pem=root, cert_pem=certificate, key_pem=key)


def inspect(
    managers: Sequence[str], credentials: Credentials, service_ids: Iterable[str]
) -> migration_pb2.InspectSelfResponse:
    """Fetch the services' running task counts and the risks of draining this node.

    Raises UnimplementedError if the managers are still Docker's.
    """
    request = migration_pb2.InspectSelfRequest(service_ids=service_ids)
    answer: migration_pb2.InspectSelfResponse = asyncio.run(
        _call(managers, credentials, "InspectSelf", request)
    )
    return answer


def workload(managers: Sequence[str], credentials: Credentials) -> migration_pb2.NodeWorkload:
    """Fetch this node's tasks and networks. Raises UnimplementedError as :func:`inspect` does."""
    answer: migration_pb2.NodeWorkload = asyncio.run(
        _call(managers, credentials, "GetWorkload", migration_pb2.GetWorkloadRequest())
    )
    return answer


def hold(host: Host, managers: Sequence[str], credentials: Credentials) -> None:
    """Keep the managers from replacing this node's tasks while it has no agent."""

    def pending() -> str:
        asyncio.run(_call(managers, credentials, "HoldSelf", migration_pb2.HoldSelfRequest()))
        return ""

    host.wait(pending)


def drain(host: Host, managers: Sequence[str], credentials: Credentials, *, force: bool) -> None:
    """Wait until no task runs on this node.

    Raises:
        UnimplementedError: the managers are Docker's.
        DeadlineError: tasks remain.
    """
    request = migration_pb2.DrainSelfRequest(force=force)

    def pending() -> str:
        services = asyncio.run(_call(managers, credentials, "DrainSelf", request)).pending
        return f"the tasks of {', '.join(services)} to leave this node" if services else ""

    try:
        host.wait(pending)
    except DeadlineError as error:
        raise DeadlineError(
            f"{error}: see 'swarm service ps' on a manager. If no other node can run them,"
            " --force stops them without a replacement"
        ) from error


def resume(host: Host, managers: Sequence[str], credentials: Credentials) -> None:
    """Restore the availability that this node had before :func:`drain`."""

    def pending() -> str:
        asyncio.run(_call(managers, credentials, "ResumeSelf", migration_pb2.ResumeSelfRequest()))
        return ""

    host.wait(pending)


async def _call(managers: Sequence[str], credentials: Credentials, name: str, request: Any) -> Any:
    """Call an RPC on each manager in turn until one responds."""
    failure: SwarmError = UnavailableError("this node does not know any manager")
    with tempfile.TemporaryDirectory(prefix="swarm-migrate-") as directory:
        dialer = TlsDialer(directory=Path(directory), credentials=credentials)
        dialing = asyncio.create_task(dialer.run())
        try:
            for manager in managers:
                async with dialer.channel(manager) as channel:
                    method = getattr(migration_pb2_grpc.NodeMoveStub(channel), name)
                    try:
                        return await method(request, timeout=CALL_TIMEOUT)
                    except grpc.aio.AioRpcError as error:
                        refusal = error_of(error.code().name, explain(error, f"manager {manager}"))
                        failure = dialer.last_error(manager) or refusal
                if not failure.retryable:
                    break
        finally:
            dialing.cancel()
            await asyncio.wait({dialing})
    raise failure
