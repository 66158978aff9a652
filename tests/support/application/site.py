"""The example application with its registry, operator and client, on a lab with our daemons."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from support.application import dumps
from support.application.client import Client
from support.application.operator import Operator
from support.application.registry import Registry
from support.application.stack import MESH_PORT, PROXY_PORT, Stack
from swarm.contract import DOCKER_SOCKET
from swarmctl.lab.cluster import Lab


@dataclass(frozen=True)
class Site:
    lab: Lab
    stack: Stack
    client: Client

    def install(self) -> None:
        self.stack.install()
        self.client.await_service()

    def socket(self, host: str) -> Path:
        return self.lab.state.run_dir(host) / DOCKER_SOCKET

    def proxy(self, host: str) -> str:
        return f"{self.lab.state.require(host).address}:{PROXY_PORT}"

    def mesh(self, host: str) -> str:
        return f"{self.lab.state.require(host).address}:{MESH_PORT}"

    def restore_dumps(self) -> dict[str, dumps.Dump]:
        state = self.lab.state
        hosts = [host for host in state.hosts if state.engine_socket(host).exists()]
        return dumps.restore(self.stack, map(self.socket, hosts))

    def check_dumps(self) -> None:
        """Assert that there are complete backups, and that they restore with all their rows."""
        complete = self.stack.complete_backups()
        assert complete, "no backup is complete"
        problems = dumps.problems(self.restore_dumps(), complete, self.client)
        assert not problems, problems


@contextmanager
def site_on(lab: Lab, *, root: bool = False, **overrides: dict) -> Iterator[Site]:
    """Provide a site that is ready to install. The lab has engines, and ``m1`` is a manager.

    The client is on the lab's gateway. It uses the managers' proxies and the workers' mesh ports.
    """
    state = lab.state
    socket = state.run_dir("m1") / DOCKER_SOCKET
    ports = {"manager": PROXY_PORT, "worker": MESH_PORT}
    nodes = [host for host in state.hosts.values() if host.role in ports]
    client = Client(state.underlay_netns, [f"{node.address}:{ports[node.role]}" for node in nodes])
    with Registry(state) as registry, Operator(socket, root=root) as operator:
        yield Site(lab, Stack(operator, registry, **overrides), client)
