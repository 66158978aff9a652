"""The two places where a project runs: a host with only Docker, and a swarm of two nodes."""

from __future__ import annotations

import os
import subprocess
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from support.docker.mixed import engine_lab
from support.lab.reboots import cut_power
from support.projects.engines import Engine
from support.projects.model import Project, Version
from swarm.linux import libc
from swarmctl.lab.cluster import Lab
from swarmctl.lab.engine import destroy_engines, start_engines
from swarmctl.lab.processes import TIMEOUT_FACTOR

DEPLOY_SECONDS = 120

_TASK_LABELS = ("com.docker.stack.namespace", "com.docker.swarm.service.name")
_LABELS = {
    "d1": ("com.docker.compose.project", "com.docker.compose.service"),
    "m1": _TASK_LABELS,
    "w1": _TASK_LABELS,
}
"""The labels that have a container's project and service, by host."""

# Most of the CPU time goes into starting and removing containers.
_CHEAP_STORAGE = ("--feature=containerd-snapshotter=false", "--storage-driver=overlay2")
_CHEAP_GO = {"GOGC": "800", "GOMAXPROCS": "1"}


@dataclass
class Site(ABC):
    """Hosts with engines. Commands run on the first, which has the projects in ``directory``."""

    lab: Lab
    engines: list[Engine]
    directory: Path
    image: str

    @property
    def host(self) -> str:
        return self.engines[0].host

    def deploy(
        self, project: Project, version: Version, seconds: int = DEPLOY_SECONDS
    ) -> subprocess.CompletedProcess[str]:
        directory = self.directory / project.name
        project.write(version, directory, self.image)
        for engine in self.engines:
            engine.starts.pop(project.name, None)
        command = self._command(f"--file={directory}/compose.yaml", seconds)
        return self.lab.run(self.host, *command, timeout=2 * seconds)

    def reboot(self) -> None:
        """Cut the power of all hosts, and start them again. Only their disks stay."""
        for engine in self.engines:
            engine.close()
        cut_power(self.lab, [engine.host for engine in self.engines])
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda engine: engine.restart(*_CHEAP_STORAGE), self.engines))

    @abstractmethod
    def _command(self, file_option: str, seconds: int) -> list[str]: ...

    @abstractmethod
    def starts(self, project: Project, key: str) -> int:
        """Return how often a service's containers have started since the last deployment began."""

    @abstractmethod
    def remove(self, project: Project) -> None:
        """Remove a project's containers and networks."""


class ComposeSite(Site):
    def _command(self, file_option: str, seconds: int) -> list[str]:
        return ["docker-compose", file_option, "up", "--detach", "--remove-orphans"]

    def starts(self, project: Project, key: str) -> int:
        return self.engines[0].starts[project.name][key]

    def remove(self, project: Project) -> None:
        (engine,) = self.engines
        for container in engine.containers(project.name):
            engine.api.remove_container(container, force=True, v=True)
        filters = {"label": f"{engine.project_label}={project.name}"}
        for network in engine.api.networks(filters=filters):
            engine.api.remove_network(network["Id"])


class SwarmSite(Site):
    def _command(self, file_option: str, seconds: int) -> list[str]:
        timeout = f"--timeout={seconds * TIMEOUT_FACTOR:g}s"
        return ["swarm", "deploy", file_option, "--prune", timeout]

    def reboot(self) -> None:
        super().reboot()
        self.hide_projects()
        self.lab.await_ready(self.host, len(self.engines))

    def hide_projects(self) -> None:
        """Hide the projects' files from the workers, because a lab's hosts share their files."""
        for worker in self.engines[1:]:
            worker.run("mount", "-t", "tmpfs", "tmpfs", str(self.directory.parent))

    def starts(self, project: Project, key: str) -> int:
        return sum(engine.starts[project.name][project.swarm_name(key)] for engine in self.engines)

    def remove(self, project: Project) -> None:
        self.lab.run(self.host, "swarm", "stack", "rm", project.name, timeout=DEPLOY_SECONDS)


@contextmanager
def two_sites() -> Iterator[tuple[ComposeSite, SwarmSite]]:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        lab = stack.enter_context(engine_lab("proj"))
        stack.enter_context(patch.dict(os.environ, _CHEAP_GO))
        memory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        libc.mount_tmpfs(str(memory), "mode=711")
        stack.callback(subprocess.run, ["umount", "--lazy", memory], check=True)
        lab.build(["m1", "w1"])
        lab.add_bare("d1")
        started = start_engines(lab, list(_LABELS), *_CHEAP_STORAGE, folder=memory)
        stack.callback(destroy_engines, started.values())
        lab.form(["m1", "w1"])
        plain, manager, worker = (
            stack.enter_context(closing(Engine(started[host], *labels)))
            for host, labels in _LABELS.items()
        )
        plain.import_images()
        manager.import_images()
        pushed = lab.run("m1", "swarm", "image", "push", "probe")  # once, not for each deployment
        assert pushed.returncode == 0, pushed.stderr
        swarm = SwarmSite(lab, [manager, worker], directory / "swarm", pushed.stdout.split()[-1])
        swarm.hide_projects()
        yield ComposeSite(lab, [plain], directory / "compose", "probe"), swarm
