"""The connections to, from and through the worker that are tried after every change."""

from __future__ import annotations

from typing import NamedTuple

MANAGER, WORKER, WORKER6 = "192.0.2.1", "192.0.2.2", "2001:db8::2"
CLIENT, STRANGER = "203.0.113.9", "198.51.100.66"
SERVER, SERVER_NAME = "203.0.113.80", "www.example.test"
"""A web and name server beyond the gateway."""
BEHIND_WORKER = "203.0.113.81"
"""The manager uses the worker as its router to this address."""

MESH, PRIVATE_MESH, RESTRICTED_MESH, REMOTE_MESH = 8080, 5432, 8082, 8083
HOST_MODE, PRIVATE_HOST_MODE = 8180, 8181
DOCKER_MESH, DOCKER_HOST_MODE = 8280, 8281
OWN, PRIVATE_OWN, GOSSIP = 443, 9000, 7946
PUBLISHED = (MESH, PRIVATE_MESH, RESTRICTED_MESH, REMOTE_MESH, HOST_MODE, PRIVATE_HOST_MODE)
PUBLISHED_BY_IMAGE = (DOCKER_MESH, DOCKER_HOST_MODE)

SERVICES = {
    "peer": f"--constraint node.role==manager -p {REMOTE_MESH}:80",
    "process": f"--constraint node.role==worker -p {MESH}:80 -p {PRIVATE_MESH}:81"
    f" -p {RESTRICTED_MESH}:80 --label overswarm.clients.{RESTRICTED_MESH}={CLIENT}"
    f" -p mode=host,published={HOST_MODE},target=80"
    f" -p mode=host,published={PRIVATE_HOST_MODE},target=81",
    "image": f"--constraint node.role==worker -p {DOCKER_MESH}:80"
    f" -p mode=host,published={DOCKER_HOST_MODE},target=80",
}


class Path(NamedTuple):
    source: str
    """A host, a service or an address outside the cluster."""
    target: str
    port: int = 80


def inbound(source, *ports, target=WORKER):
    return frozenset(Path(source, target, port) for port in ports)


def _of_task(service):
    """Names, virtual addresses, outbound access, and a port that its own host publishes."""
    return {
        *(Path(service, target) for target in ("peer", "tasks.peer", SERVER)),
        *(Path("peer", target) for target in (service, f"tasks.{service}")),
        Path(service, WORKER, REMOTE_MESH),
    }


ALWAYS_CLOSED = frozenset({Path(STRANGER, WORKER, RESTRICTED_MESH), Path("m1", BEHIND_WORKER)})

WITHOUT_DOCKER = frozenset().union(
    _of_task("process"),
    inbound(CLIENT, *PUBLISHED, OWN),
    inbound(STRANGER, *PUBLISHED, OWN, PRIVATE_OWN, GOSSIP),
    inbound(CLIENT, MESH, target=MANAGER),
    inbound("m1", GOSSIP),
    inbound("m1", MESH, REMOTE_MESH, target=WORKER6),
    inbound("w1", MESH, REMOTE_MESH, HOST_MODE),
    inbound("w1", MESH, target="127.0.0.1"),
    {Path("w1", SERVER)},
    ALWAYS_CLOSED,
)
ALL = WITHOUT_DOCKER.union(
    _of_task("image"),
    inbound(CLIENT, *PUBLISHED_BY_IMAGE),
    inbound(STRANGER, *PUBLISHED_BY_IMAGE),
    {Path("image", SERVER_NAME), Path("process", SERVER_NAME)},
)
