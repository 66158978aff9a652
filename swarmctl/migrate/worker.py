"""Moves a worker from Docker's swarm mode to our agent.

The agent continues with the worker's own certificate. For the managers it is therefore the same node, with the same id,
labels and addresses, and no join token is needed.
"""

from __future__ import annotations

from typing import Any

from swarm.api.overswarm.v1 import local_pb2
from swarm.errors import PreconditionError, UnimplementedError
from swarmctl.migrate import attached
from swarmctl.migrate.drain import drain, resume, worker_credentials
from swarmctl.migrate.host import ENTER_TIMEOUT, Host
from swarmctl.migrate.journal import Record


def prepare(host: Host, record: Record, swarm: dict[str, Any], *, force: bool) -> None:
    """Do everything that comes before Docker leaves the swarm; ``swarm`` is :meth:`Docker.swarm`."""
    record.managers = [peer["Addr"] for peer in swarm.get("RemoteManagers") or ()]
    credentials = worker_credentials(host.journal.swarm_dir)
    host.progress.step("Draining this node")
    host.journal.save(record)
    try:
        drain(host, record.managers, credentials, force=force)
    except UnimplementedError:
        host.journal.remove()
        raise PreconditionError(
            "this host is a worker, and the swarm's managers are still Docker's: run 'swarm migrate'"
            f" on one of them first ({', '.join(record.managers)})"
        ) from None
    attached.disconnect(host, record)


def join(host: Host, record: Record) -> None:
    """Let our daemon continue as the node that Docker was."""
    host.progress.step("Joining the swarm as the same node")
    credentials = worker_credentials(host.journal.aside)
    request = local_pb2.JoinRequest(
        remote_addrs=record.managers,
        listen_addr=record.listen_addr,
        advertise_addr=record.advertise_addr,
        data_path_addr=record.data_path_addr,
        root_ca=credentials.root_pem,
        certificate=credentials.cert_pem or b"",
        key=credentials.key_pem or b"",
    )
    host.daemon.local.Join(request, timeout=ENTER_TIMEOUT)


def finish(host: Host, record: Record) -> None:
    """Let the node take tasks again."""
    host.progress.step("Making this node available again")
    resume(host, record.managers, worker_credentials(host.journal.aside))
