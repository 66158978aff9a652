"""Checks that a project which comes up under Compose also comes up here, even after a reboot.

Projects run side by side, and share their reboots. Compose runs only those that fail here, to
decide whether that is a fault.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from docker.errors import NotFound

from support.projects.engines import Engine
from support.projects.model import Project, Version
from support.projects.needs import finishes, survives_reboot
from support.projects.sites import Site
from swarmctl.lab.processes import TIMEOUT_FACTOR

BATCH = 50
"""Projects that share a reboot."""

AT_ONCE = 25
"""Deployments that run at the same time. They mostly wait."""

START_SECONDS = 240
"""Time for a project to come up, which may take several slow starts in a row."""

_numbers = itertools.count(1)


@dataclass
class Startup:
    """How a project has fared on one site. ``problem`` is empty if it came up every time."""

    is_up: bool = False
    was_rebooted: bool = False
    problem: str = ""


@dataclass
class Verdict:
    """How a project has fared here, and under Compose if that was tried."""

    swarm: Startup
    compose: Startup | None = None

    @property
    def is_fault(self) -> bool:
        if not self.swarm.problem or self.compose is None:
            return False
        return not self.compose.problem if self.swarm.is_up else self.compose.is_up

    def __str__(self) -> str:
        if self.is_fault:
            return f"FAILED\n{self.swarm.problem}"
        if self.swarm.problem:
            return f"does not come up under Compose either\n{self.swarm.problem}"
        return "came up, also after a reboot" if self.swarm.was_rebooted else "came up"


def compare(compose: Site, swarm: Site, versions: Mapping[str, Version]) -> dict[str, Verdict]:
    """Run one batch of named projects."""
    here = start(swarm, versions)
    there = start(compose, {name: versions[name] for name in here if here[name].problem})
    return {name: Verdict(here[name], there.get(name)) for name in versions}


def start(site: Site, versions: Mapping[str, Version]) -> dict[str, Startup]:
    """Deploy named projects, reboot the site's hosts, and remove the projects again."""
    projects = {name: Project(next(_numbers)) for name in versions}
    results = {name: Startup() for name in versions}

    def deploy(name: str) -> None:
        result = site.deploy(projects[name], versions[name], START_SECONDS)
        if result.returncode:
            results[name].problem = f"the deployment failed:\n{result.stdout}{result.stderr}"

    def await_up(names: Iterable[str], when: str) -> None:
        deadline = time.monotonic() + START_SECONDS * TIMEOUT_FACTOR
        missing: dict[str, list[str]] = {name: [] for name in names}
        while missing and time.monotonic() < deadline:
            time.sleep(3)
            found = {name: _missing(site, projects[name], versions[name]) for name in missing}
            missing = {name: keys for name, keys in found.items() if keys}
        for name, keys in missing.items():
            results[name].problem = f"not up {when}: {', '.join(keys)}"

    def working() -> list[str]:
        return [name for name, result in results.items() if not result.problem]

    with ThreadPoolExecutor(AT_ONCE) as pool:
        try:
            list(pool.map(deploy, versions))
            await_up(working(), "after the deployment")
            for name in working():
                results[name].is_up = True
                results[name].was_rebooted = survives_reboot(versions[name])
            print(f"{len(working())} of {len(versions)} projects are up on {site.host}", flush=True)  # noqa: T201
            if rebooted := [name for name in results if results[name].was_rebooted]:
                list(
                    pool.map(
                        site.remove, (projects.pop(name) for name in results.keys() - rebooted)
                    )
                )
                site.reboot()
                await_up(rebooted, "after the reboot")
        finally:
            list(pool.map(site.remove, projects.values()))
    return results


def _missing(site: Site, project: Project, version: Version) -> list[str]:
    """Return the services of which not all replicas are listening and healthy."""
    serving = [key for engine in site.engines for key in _serving(engine, project)]
    servers = {key: each for key, each in version["services"].items() if not finishes(each)}
    return [key for key, each in servers.items() if serving.count(key) < each.get("scale", 1)]


def _serving(engine: Engine, project: Project) -> list[str]:
    keys = []
    for container in engine.containers(project.name):
        if container["State"] != "running":
            continue
        with contextlib.suppress(NotFound, FileNotFoundError, ProcessLookupError):  # It has ended.
            details = engine.api.inspect_container(container)
            state = details["State"]
            is_healthy = state.get("Health", {"Status": "healthy"})["Status"] == "healthy"
            if is_healthy and (engine.proc / str(state["Pid"]) / "comm").read_text() == "httpd\n":
                keys.append(
                    dict(item.split("=", 1) for item in details["Config"]["Env"])["SERVICE"]
                )
    return keys
