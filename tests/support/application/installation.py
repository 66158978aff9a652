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
from swarmctl.lab.faults import Partition


@dataclass(frozen=True)
class Installation:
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

    def stateless_worker(self) -> str:
        """Return a worker without the database, preferably one with a web replica."""
        workers = {name for name, host in self.lab.state.hosts.items() if host.role == "worker"}
        replicas = [task["Node"] for task in self.stack.tasks("web", "Running")]
        return max(sorted(workers - {self.stack.node_of("db")}), key=replicas.count)

    def kill(self, service: str) -> None:
        """Kill a container of a service."""
        task = self.stack.tasks(service, "Running")[0]
        self.stack.docker("kill", f"{task['Name']}.{task['ID']}", socket=self.socket(task["Node"]))

    def await_replacement(self, service: str, tasks: set[str]) -> None:
        """Wait until one of these tasks has a successor, and the application works."""
        self.stack.wait(lambda: self.stack.running(service) - tasks, f"{service} has no new task")
        self.stack.await_converged()
        self.client.await_service(self.proxy("m1"))

    @contextmanager
    def unplugged(self, host: str) -> Iterator[None]:
        """Cut a worker off from the other hosts; the block begins once it is shown as down."""

        def await_state(state: str) -> None:
            inspect = ("node", "inspect", "--format={{.Status.State}}", host)
            self.stack.wait(lambda: self.stack.docker(*inspect) == state, f"{host} is not {state}")

        others = tuple(self.lab.state.hosts.keys() - {host})
        self.lab.set_faults(
            [Partition(sources=(host,), targets=others), Partition(sources=others, targets=(host,))]
        )
        try:
            await_state("down")
            yield
        finally:
            self.lab.set_faults([])
        await_state("ready")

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
def site_on(lab: Lab, *, root: bool = False, **overrides: dict) -> Iterator[Installation]:
    """Provide a site that is ready to install. The lab has engines, and ``m1`` is a manager.

    The client is on the lab's gateway. It uses the managers' proxies and the workers' mesh ports.
    """
    state = lab.state
    socket = state.run_dir("m1") / DOCKER_SOCKET
    ports = {"manager": PROXY_PORT, "worker": MESH_PORT}
    nodes = [host for host in state.hosts.values() if host.role in ports]
    client = Client(state.underlay_netns, [f"{node.address}:{ports[node.role]}" for node in nodes])
    with Registry(state) as registry, Operator(socket, root=root) as operator:
        yield Installation(lab, Stack(operator, registry, **overrides), client)
