"""Carries out a plan through the Docker API, submitting each service after its dependencies."""

from __future__ import annotations

import math
import time
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Final, Protocol

import click

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.docker.convert import Json, from_json
from swarm.errors import DeadlineError, PreconditionError, StaleError, SwarmError, UnavailableError
from swarm.process.daemon_socket import DaemonUnreachableError
from swarm.ssh.session import SshError
from swarmctl.cli.api import Api, path
from swarmctl.cli.at_once import AtOnce
from swarmctl.cli.deploy.failure import describe_task, describe_unreachable
from swarmctl.cli.deploy.order import Order
from swarmctl.cli.deploy.watch import Reading, Watch, read_service
from swarmctl.cli.services.wait import POLL_INTERVAL
from swarmctl.deploy.model import ClusterState
from swarmctl.deploy.plan import Action, Step
from swarmctl.text import printable

MAX_POLL_INTERVAL: Final = 1.0
"""Seconds between two rounds of reports once no service has made progress for a while."""

TRANSIENT: Final = (
    UnavailableError,
    DeadlineError,
    DaemonUnreachableError,
    StaleError,
    ConnectionError,
)
"""Errors that a restart of the daemon or a change of leader can cause."""


class StepSubmitter(Protocol):
    """Sends the request for a step, as :class:`~swarmctl.cli.deploy.submit.Submitter` does."""

    cluster: ClusterState

    def submit(self, step: Step) -> bool:
        """Send a step's request. Return False if an earlier run must end first."""

    def leaves_alone(self, step: Step, /) -> bool:
        """Return whether a step's service exists, and :meth:`submit` sends nothing for it."""

    def is_stored(self, step: Step, stored: ServiceSpec) -> bool:
        """Return whether a service's stored spec is the one that its step wants."""


@dataclass(kw_only=True)
class Rollout:
    """Submits services and waits for them. Their prerequisites must exist.

    Attributes:
        timeout_option: the flag by which the user sets the time limit.
        keeps_specs: a service that has started too early gets no forced update.
    """

    api: Api
    submitter: StepSubmitter
    steps: list[Step]
    timeout_option: str = "--timeout"
    keeps_specs: bool = False
    _order: Order = field(init=False)
    _shown: dict[str, str] = field(default_factory=dict)

    def run(self, timeout: float) -> None:
        """Return once every service runs its new version. ``timeout`` is in seconds; 0 is none.

        Raises:
            PreconditionError: a service has failed, or the time is up.
        """
        deadline = time.monotonic() + (timeout or math.inf)
        self._order = Order(self.steps, deadline)
        interval = POLL_INTERVAL
        while True:
            shown = dict(self._shown)
            readings = self._read_ahead()
            unfinished = [
                step
                for step in self.steps
                if not self._advance(step, readings.get(step.service.name))
            ]
            if not unfinished:
                return
            self._order.update(time.monotonic())
            if time.monotonic() >= deadline:
                names = [step.service.name for step in unfinished]
                name = min(names, key=self._order.is_ready)
                status = self._shown.get(name, "not started")
                raise self._failure(
                    name, f"not ready after {timeout:g}s ({self.timeout_option}): {status}"
                )
            has_progressed = shown != self._shown
            interval = POLL_INTERVAL if has_progressed else min(interval * 1.5, MAX_POLL_INTERVAL)
            time.sleep(interval)

    def _read_ahead(self) -> dict[str, Future[Reading]]:
        """Read, all at once, the services that are submitted or need not be."""
        ids = {name: watch.service_id for name, watch in self._order.watches.items()}
        for step in self.steps:
            name = step.service.name
            if name not in ids and self.submitter.leaves_alone(step):
                ids[name] = self.submitter.cluster.services[name].id
        with AtOnce() as calls:
            return {name: calls.add(read_service, self.api, ids[name]) for name in ids}

    def _advance(self, step: Step, reading: Future[Reading] | None) -> bool:
        """Submit a service if its turn has come, check on it, and return whether it is done."""
        name = step.service.name
        try:
            if name not in self._order.watches and self._order.is_due(name):
                if reading is None:
                    self._submit(step)
                else:
                    self._watch(step, reading.result().service)
            return name in self._order.watches and self._poll(name, reading)
        except TRANSIENT as error:
            self._show(name, f"retrying: {error}")
            return False
        except SshError:  # The service is not at fault.
            raise
        except SwarmError as error:
            raise self._failure(name, str(error)) from error

    def _submit(self, step: Step) -> None:
        name = step.service.name
        if self.submitter.submit(step):
            self._watch(step, self.api.get(path("services", name)))
        else:
            self._show(name, f"waiting for its earlier run; 'swarm service rm {name}' stops it")

    def _watch(self, step: Step, stored: Json) -> None:
        name = step.service.name
        is_stored = self.submitter.is_stored(step, from_json(ServiceSpec, stored["Spec"]))
        may_repeat = step.starts_tasks and not self.keeps_specs
        is_ahead = may_repeat and not self._order.has_dependencies(name)
        watch = Watch(stored, resumes=step.service.resumes, is_ahead=is_ahead)
        self._order.add(name, watch, time.monotonic())
        if not is_stored:
            raise PreconditionError("the service was rolled back or changed during the deployment")

    def _poll(self, name: str, reading: Future[Reading] | None) -> bool:
        watch = self._order.watches[name]
        watch.is_excused = self._order.excuses_crashes(name, time.monotonic())
        watch.has_dependencies = self._order.has_dependencies(name)
        latest = reading.result() if reading else read_service(self.api, watch.service_id)
        watch.act_on(latest, self.api)
        self._show(name, watch.text)
        return watch.is_done

    def _show(self, name: str, text: str) -> None:
        if self._shown.get(name) != text:
            self._shown[name] = text
            click.echo(printable(f"{name}: {text}"), err=True)

    def _failure(self, name: str, reason: str) -> PreconditionError:
        lines = [f"{name}: {reason}"]
        watches = self._order.watches
        watch = watches.get(name)
        if watch is not None and watch.suspect is not None:
            hostname = self.submitter.cluster.hostname(watch.suspect.node_id)
            lines += describe_task(self.api, watch.suspect, hostname)
        lines += describe_unreachable(self.api, self.steps, self.submitter.cluster)
        changing = [step.service.name for step in self.steps if step.action is not Action.KEEP]
        others = [other for other in changing if other != name]
        if submitted := [other for other in others if other in watches]:
            lines.append(f"Already changed: {', '.join(submitted)}")
        if untouched := [other for other in others if other not in watches]:
            lines.append(f"Not changed: {', '.join(untouched)}")
        return PreconditionError("\n".join(lines))
