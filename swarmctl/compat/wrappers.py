"""Deprecated forms of classes, functions and constants, under their original names."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Final

import grpc
import grpc.aio

from swarm.client import translate_error
from swarm.contract import DAEMON_SOCKET, RUN_DIR
from swarm.errors import PermissionDeniedError
from swarm.identity.certs import CertFault
from swarm.model import Annotations, NetworkAttachmentConfig, Node, TaskSpec, TaskState
from swarm.scheduler import TaskPlacement, constraints

DEFAULT_HOST: Final = f"unix://{RUN_DIR}/{DAEMON_SOCKET}"
Open = Callable[[str], grpc.aio.Channel]

# These described the codec's cache. They have no effect.
PACKAGE: Final = "docker.swarmkit.v1"
SHARED: Final = frozenset({"Network", "TaskSpec", "Endpoint"})
MAX_SHARED: Final = 4096
MAX_SHARED_BYTES: Final = 4096


class Placement(TaskPlacement):
    """:class:`TaskPlacement` with its old arguments.

    Raises:
        PermissionDeniedError: ``spec`` is given. It would let a scheduler run any command on any
            node.
    """

    __slots__ = ()
    spec = None

    def __init__(
        self,
        *,
        node_id: str,
        service_id: str = "",
        spec: TaskSpec | None = None,
        slot: int = 0,
        networks: tuple[NetworkAttachmentConfig, ...] = (),
        annotations: Annotations | None = None,
        desired_state: TaskState = TaskState.RUNNING,
    ) -> None:
        if spec is not None:
            raise PermissionDeniedError(
                "a placement can no longer have its own spec: "
                "create a service with that spec, and place its tasks"
            )
        super().__init__(
            node_id=node_id,
            service_id=service_id,
            slot=slot,
            networks=networks,
            annotations=annotations,
            desired_state=desired_state,
        )


Placement.__name__ = TaskPlacement.__name__  # the codec finds a class's message by this name


class Fault(StrEnum):
    """Deprecated predecessor of :class:`CertFault`. Corresponding members compare equal.

    MALFORMED, WEAK and SUBJECT all equal ``CertFault.INVALID``.
    """

    MALFORMED = WEAK = SUBJECT = CertFault.INVALID.value
    PURPOSE = CertFault.PURPOSE.value
    FOREIGN = CertFault.FOREIGN.value
    EXPIRED = CertFault.EXPIRED.value
    NOT_YET_VALID = CertFault.NOT_YET_VALID.value


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsInfo:
    """The predecessor of :class:`swarm.model.NodeTLSInfo`."""

    trust_root: bytes
    issuer_subject: bytes
    issuer_public_key: bytes


def allows(placement: bytes | None, node: Node) -> bool:
    """Return whether a node satisfies both the constraints and the platforms of a placement."""
    return constraints.satisfies(placement, node) and constraints.has_platform(placement, node)


@contextmanager
def translated(path: Path) -> Iterator[None]:
    """Convert gRPC errors raised in the context to :class:`swarm.errors.SwarmError`."""
    try:
        yield
    except grpc.RpcError as error:
        raise translate_error(error, str(path)) from error
