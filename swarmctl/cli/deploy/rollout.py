"""Carries out a plan through the Docker API, submitting each service after its dependencies."""

from __future__ import annotations

import contextlib
import copy
import re
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Final

import click

from swarm.docker.convert import Json
from swarm.errors import PreconditionError, StaleError, SwarmError, UnavailableError
from swarm.images.reference import is_swarm_image
from swarm.process.daemon_socket import DaemonUnreachableError
from swarmctl.cli.api import Api, path
from swarmctl.cli.deploy.failure import describe_task
from swarmctl.cli.deploy.watch import Watch
from swarmctl.cli.printing.output import print_warning
from swarmctl.cli.services.registry import registry_auth
from swarmctl.cli.services.wait import MONITOR, POLL_INTERVAL
from swarmctl.deploy.files import used_files
from swarmctl.deploy.model import ClusterState, FileName, Stack, container_of
from swarmctl.deploy.placement import pinned_node
from swarmctl.deploy.plan import Action, Step, as_update, changed_settings, is_live, runs_once
from swarmctl.text import printable

_TRANSIENT: Final = (UnavailableError, DaemonUnreachableError, StaleError, ConnectionError)
"""Errors that a restart of the daemon or a change of leader can cause."""
_UNMATCHED_CLIENT: Final = re.compile(r"'.*' in the rules of \S+ matches ")


def create_prerequisites(api: Api, stack: Stack, cluster: ClusterState) -> None:
    """Create the networks, secrets, configs and host directories that do not exist yet."""
    for name, request in stack.networks.items():
        if name not in cluster.networks:
            response = api.call("POST", "/networks/create", request)
            _print_warnings([response.get("Warning", "")], stack)
    specs = {FileName(file.kind, spec["Name"]): spec for file, spec in stack.files.items()}
    for file, spec in specs.items():
        if file not in cluster.files:
            api.call("POST", f"/{file.kind}s/create", spec)
    for service in stack.services.values():
        if pinned_node(service.spec) == cluster.node_id:
            _create_bind_sources(service.spec)


def _create_bind_sources(spec: Json) -> None:
    """Create missing host directories, because Docker before 23 ignores ``CreateMountpoint``."""
    for mount in container_of(spec).get("Mounts", ()):
        if mount.get("BindOptions", {}).get("CreateMountpoint") and "{{" not in mount["Source"]:
            # If the path is still missing, the engine creates it or fails the task.
            with contextlib.suppress(OSError):
                Path(mount["Source"]).mkdir(parents=True)


@dataclass(kw_only=True)
class Rollout:
    """Submits services and waits for them. Their prerequisites must exist."""

    api: Api
    stack: Stack
    read_state: Callable[[], ClusterState]
    steps: list[Step]
    with_registry_auth: bool
    _watches: dict[str, Watch] = field(default_factory=dict)
    _shown: dict[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.cluster = self.read_state()

    def run(self, timeout: float) -> None:
        """Return once every service runs its new version. ``timeout`` is in seconds; 0 is none.

        Raises:
            PreconditionError: a service has failed, or the time is up.
        """
        deadline = time.monotonic() + timeout
        while True:
            unfinished = [step for step in self.steps if not self._advance(step)]
            if not unfinished:
                return
            if timeout and time.monotonic() >= deadline:
                names = [step.service.name for step in unfinished]
                name = min(names, key=self._is_ready)
                status = self._shown.get(name, "not started")
                raise self._failure(name, f"not ready after {timeout:g}s (--timeout): {status}")
            time.sleep(POLL_INTERVAL)

    def _advance(self, step: Step) -> bool:
        """Submit a service if its turn has come, check on it, and return whether it is done."""
        name = step.service.name
        try:
            if name not in self._watches and all(map(self._is_ready, step.service.dependencies)):
                self._start(step)
            return name in self._watches and self._poll(name)
        except _TRANSIENT as error:
            self._show(name, f"retrying: {error}")
            return False
        except SwarmError as error:
            raise self._failure(name, str(error)) from error

    def _is_ready(self, name: str) -> bool:
        return name in self._watches and self._watches[name].is_ready

    def _find(self, name: str) -> Json | None:
        services = self.api.get(path("services", status=1, filters={"name": [name]}))
        return next((service for service in services if service["Spec"]["Name"] == name), None)

    def _start(self, step: Step) -> None:
        name = step.service.name
        deployed = self._find(name)
        tasks = []
        must_submit = step.action is not Action.KEEP or self._renews_login(step)
        if deployed is not None:
            tasks = self.api.get(path("tasks", filters={"service": [deployed["ID"]]}))
        if deployed is not None and step.action is Action.RUN:
            # Updating a job would stop its run, perhaps in the middle of a migration.
            live = [task for task in tasks if is_live(task)]
            if live and not changed_settings(step.service.spec, deployed["Spec"], self.cluster):
                must_submit = False
            elif any(task["Status"]["State"] in {"starting", "running"} for task in live):
                self._show(name, f"waiting for its earlier run; 'swarm service rm {name}' stops it")
                return
        if must_submit:
            self._submit(step, deployed)
        attachments = step.service.spec["TaskTemplate"].get("Networks", ())
        if any(attachment["Target"] not in self.cluster.networks for attachment in attachments):
            # The swarm gets the networks "host" and "bridge" only with their first service.
            self.cluster = self.read_state()
        stored = self.api.get(path("services", name))
        self._watches[name] = Watch(stored, tasks, is_settled=_is_settled(stored, tasks))
        if changed_settings(step.service.spec, stored["Spec"], self.cluster):
            raise PreconditionError("the service was rolled back or changed during the deployment")

    def _login(self, spec: Json) -> str:
        image = container_of(spec)["Image"]
        if not self.with_registry_auth or is_swarm_image(image):
            return ""
        return registry_auth(image)

    def _renews_login(self, step: Step) -> bool:
        """Return whether to send credentials to an unchanged service, which restarts nothing."""
        return bool(self._login(step.service.spec)) and not runs_once(step.service.spec)

    def _submit(self, step: Step, deployed: Json | None) -> None:
        spec = copy.deepcopy(step.service.spec)
        for file, reference in used_files(spec):
            if file not in self.cluster.files:
                raise PreconditionError(f"{file.kind} {file.name} was removed: deploy again")
            reference[f"{file.kind.title()}ID"] = self.cluster.files[file]["ID"]
        target = "/services/create"
        if deployed is not None:
            target = path(
                "services", deployed["ID"], "update", version=deployed["Version"]["Index"]
            )
            spec = as_update(spec, deployed["Spec"], self.cluster)
            spec["TaskTemplate"]["ForceUpdate"] += int(step.force)
        response = self.api.call("POST", target, spec, {"X-Registry-Auth": self._login(spec)})
        _print_warnings(response.get("Warnings") or (), self.stack)

    def _poll(self, name: str) -> bool:
        watch = self._watches[name]
        selection = {"service": [watch.service_id]}
        current, tasks = self.api.get(
            path("tasks", filters=selection | {"_up-to-date": ["true"]}),
            path("tasks", filters=selection),
        )
        # Read the service last: a rollback in between would make the old tasks look up to date.
        service = self._find(name)
        if service is None:
            raise PreconditionError("the service was removed")
        watch.observe(service, current, tasks, time.monotonic())
        self._show(name, watch.text)
        return watch.is_done

    def _show(self, name: str, text: str) -> None:
        if self._shown.get(name) != text:
            self._shown[name] = text
            click.echo(printable(f"{name}: {text}"), err=True)

    def _failure(self, name: str, reason: str) -> PreconditionError:
        lines = [f"{name}: {reason}"]
        watch = self._watches.get(name)
        if watch is not None and watch.suspect is not None:
            lines += describe_task(self.api, self.cluster, watch.suspect)
        changing = [step.service.name for step in self.steps if step.action is not Action.KEEP]
        others = [other for other in changing if other != name]
        if submitted := [other for other in others if other in self._watches]:
            lines.append(f"Already changed: {', '.join(submitted)}")
        if untouched := [other for other in others if other not in self._watches]:
            lines.append(f"Not changed: {', '.join(untouched)}")
        return PreconditionError("\n".join(lines))


def _is_settled(service: Json, tasks: list[Json]) -> bool:
    """Return whether no task of a service has changed its state within the monitoring period."""
    monitor = (service["Spec"].get("UpdateConfig", {}).get("Monitor") or MONITOR) / 1e9
    changes = [datetime.fromisoformat(task["UpdatedAt"]).timestamp() for task in tasks]
    return time.time() - max(changes, default=0) >= monitor


def _print_warnings(warnings: Iterable[str], stack: Stack) -> None:
    for warning in warnings:
        # The rules were checked for the whole stack, including services that do not exist yet.
        if _UNMATCHED_CLIENT.match(warning):
            continue
        if warning and warning not in stack.report.warnings:
            print_warning(warning)
