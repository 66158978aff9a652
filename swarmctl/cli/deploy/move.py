"""Moves a project from plain Compose, and returns it to Compose if its deployment fails.

:mod:`swarmctl.deploy.move` plans that. At no time can a container and its service both run: the
containers stop before the services exist, and start again only once the services' tasks have ended.
"""

from __future__ import annotations

import contextlib
import io
import os
import posixpath
import signal
import sys
from collections.abc import Callable, Iterator
from functools import partial
from types import FrameType
from typing import Any, Final

import click

from swarm.api.docker.swarmkit.control_pb2 import ListServicesRequest
from swarm.api.overswarm.v1.projects_pb2 import ForgetHomesRequest
from swarm.client import Client
from swarm.contract import STACK_LABEL
from swarm.docker.compose_labels import compose_project
from swarm.docker.convert import to_json
from swarm.docker.replica_volumes import link_request
from swarm.errors import NotFoundError, PreconditionError, SwarmError
from swarm.settings.local_data import is_data, is_local_data
from swarm.ssh.session import session_of
from swarmctl.cli.api import Api, path
from swarmctl.cli.deploy.lock import ProjectLock
from swarmctl.cli.deploy.old_containers import OldContainers, inspect_all, noting, retry
from swarmctl.cli.deploy.stopping import Stopper
from swarmctl.cli.printing.output import print_error, print_warning
from swarmctl.deploy.dependencies import file_graph
from swarmctl.deploy.model import ClusterState, Project, Stack
from swarmctl.deploy.move import Move
from swarmctl.deploy.move_record import record_name
from swarmctl.deploy.specs import mounts_of

REMOVAL_SECONDS: Final = 600.0
"""How long the tasks of a failed deployment may take to end."""

_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def find_move(api: Api, project: Project, cluster: ClusterState) -> Move:
    """Return the move of a project's containers. Without any, this asks the engine nothing."""
    names = [it.name for it in cluster.containers if compose_project(it.labels) == project.name]
    networks = []
    for network in project.config.get("networks", {}).values() if names else ():
        if not network.get("external") and network["name"] in cluster.local_networks:
            networks.append(api.get(path("networks", network["name"])))
    return Move(project, cluster, inspect_all(api, names), networks)


def real_path_on(host: str | None) -> Callable[[str], str]:
    """Return a function that normalises the daemon's paths. It follows links only on this host."""
    return posixpath.normpath if session_of(host) else os.path.realpath


def require_terminal(project: str) -> None:
    if not sys.stdin.isatty():
        raise PreconditionError(
            f"project {project} has containers under Compose, and there is no terminal to ask"
            " before they are replaced: use --yes to move it to the swarm with all its volumes"
        )


def confirm_move(project: str) -> None:
    require_terminal(project)
    question = f"Stop the containers of {project}, and move it to the swarm with its data?"
    if not click.confirm(question, err=True):
        raise PreconditionError(f"{project} stays under Compose")


class Mover:
    """Carries out a move around the deployment of its stack."""

    def __init__(
        self, api: Api, client: Client, lock: ProjectLock, move: Move, stack: Stack
    ) -> None:
        self._api = api
        self._client = client
        self._lock = lock
        self._move = move
        self._stack = stack
        self._record = move.record(stack)
        self._containers = OldContainers(api, move, self._record)

    @contextlib.contextmanager
    def moving(self) -> Iterator[None]:
        """Stop Compose's containers for the block. Remove them after it, unless it has failed.

        Raises:
            PreconditionError: the block has failed. The message says what runs now.
        """
        self._lock.check()
        self._check_unchanged()
        with _handling_signals(_interrupt):
            try:
                self._save_record()
                self._adopt_volumes()
                self._containers.stop()
                yield
            except BaseException as error:
                with _undisturbed():
                    self._undo(error)
                raise
        with _undisturbed():
            self._finish()

    def _check_unchanged(self) -> None:
        """Refuse a plan that is outdated, as after a long wait for the confirmation."""
        listed = self._api.get(path("containers", "json", all=1))
        name = self._stack.name
        ids = [item["Id"] for item in listed if compose_project(item.get("Labels") or {}) == name]
        present = {item.id: item.is_running for item in inspect_all(self._api, ids)}
        if present != {item.id: item.is_running for item in self._move.containers}:
            raise PreconditionError(f"the containers of {name} have just changed: deploy again")

    def _save_record(self) -> None:
        spec = self._record.spec(self._stack.name)
        stored = self._move.cluster.files.get(record_name(self._stack.name))
        if stored is None or stored.spec.data != spec.data:
            self._remove_record()
            self._api.call("POST", "/configs/create", to_json(spec))

    def _remove_record(self) -> None:
        self._remove("configs", record_name(self._stack.name).name)

    def _adopt_volumes(self) -> None:
        labels = self._move.project.labels_of({})
        for name, link in self._move.links.items():
            if name not in self._move.cluster.volumes:
                adopted = self._api.get(path("volumes", link.volume))
                self._api.call("POST", "/volumes/create", link_request(name, adopted, labels))
        if former := self._move.former_homes:
            self._client.projects.ForgetHomes(ForgetHomesRequest(services=sorted(former)))

    def _finish(self) -> None:
        try:
            retry(self._remove_record)  # From now on, no failure leads back to Compose.
            retry(self._containers.remove)
        except SwarmError as error:
            names = " ".join(container.name for container in self._move.replaced)
            print_warning(f"Compose's containers remain ({error}): run 'docker rm {names}'")

    def _undo(self, cause: BaseException) -> None:
        """Return to Compose. Raises PreconditionError, unless that works after an interruption."""
        name = self._stack.name
        click.echo(f"{name}: returning to Compose", err=True)
        if isinstance(cause, SwarmError):
            print_error(str(cause))
        problems: list[str] = []
        with noting(problems, "the new services may still run"):
            self._remove_services()
        if not problems:
            problems = self._restore()
        if problems:
            raise PreconditionError(
                f"the move has failed, and {name} is not back under Compose:\n"
                + "".join(f"  {problem}\n" for problem in problems)
                + "Its volumes are kept. Run 'swarm deploy --yes' again, which continues the move."
            ) from cause
        outcome = f"{name} was not moved, and is back under Compose"
        if isinstance(cause, SwarmError):
            raise PreconditionError(outcome) from cause
        click.echo(f"{outcome}.", err=True)

    def _remove_services(self) -> None:
        """Remove the new services. Raise SwarmError if a task may still use the project's data."""
        retry(self._lock.check)
        ids: dict[str, set[str]] = {}
        shares_storage = False
        listing = retry(partial(self._client.control.ListServices, ListServicesRequest()))
        for service in listing.services:
            if service.spec.annotations.name in self._record.created["services"]:
                ids[service.spec.annotations.name] = {service.id}
                data = filter(is_data, mounts_of(service.spec))
                shares_storage |= not all(map(is_local_data, data))
        graph = file_graph(self._move.project)
        stopper = Stopper(self._client, ids, graph, partial(self._remove, "services"), "removed")
        remaining = stopper.run(REMOVAL_SECONDS)
        if remaining and shares_storage:
            raise PreconditionError("; ".join(remaining))
        for line in remaining:
            print_warning(line)
        retry(self._require_no_tasks)

    def _require_no_tasks(self) -> None:
        """Ask the engine itself, which also knows tasks whose services were removed earlier."""
        filters = {"label": [f"{STACK_LABEL}={self._stack.name}"]}
        for container in self._api.get(path("containers", "json", filters=filters)):
            service = container["Labels"].get("com.docker.swarm.service.name")
            if service in self._record.created["services"]:
                raise PreconditionError(f"{service} still has a container on this node")

    def _restore(self) -> list[str]:
        """Remove the move's other objects, and start the containers. Return what has failed."""
        leftovers: list[str] = []
        self._remove_created("networks", leftovers)
        problems = self._containers.restore()
        for kind in ("volumes", "secrets", "configs"):
            self._remove_created(kind, leftovers)
        if not problems:
            with noting(leftovers, "the record of the move stays"):
                self._remove_record()
        for line in leftovers:
            print_warning(line)
        return problems

    def _remove_created(self, kind: str, leftovers: list[str]) -> None:
        for name in self._record.created.get(kind, ()):
            with noting(leftovers, f"{name} stays"):
                retry(partial(self._remove, kind, name))

    def _remove(self, kind: str, name: str) -> None:
        with contextlib.suppress(NotFoundError):
            if kind == "networks":  # Compose's network may still have that name.
                name = self._api.get(path(kind, name, scope="swarm"))["Id"]
            self._api.call("DELETE", path(kind, name))


def _interrupt(_number: int, _frame: FrameType | None) -> None:
    raise KeyboardInterrupt


@contextlib.contextmanager
def _handling_signals(
    handler: Callable[[int, FrameType | None], None] | signal.Handlers,
) -> Iterator[None]:
    """Handle the signals that end a command, except those that it was started to ignore."""
    numbers = [number for number in _SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
    previous = {number: signal.signal(number, handler) for number in numbers}
    try:
        yield
    finally:
        for number, earlier in previous.items():
            signal.signal(number, earlier)


@contextlib.contextmanager
def _undisturbed() -> Iterator[None]:
    """Let the block finish, despite signals and a terminal or pipe that has been closed."""
    stderr = io.TextIOWrapper(io.BufferedWriter(_Stderr()), errors="replace", line_buffering=True)
    with _handling_signals(signal.SIG_IGN), contextlib.redirect_stderr(stderr):
        yield


class _Stderr(io.RawIOBase):
    """Standard error, which discards what cannot be written."""

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        try:
            return os.write(2, data)
        except OSError:
            return len(data)
