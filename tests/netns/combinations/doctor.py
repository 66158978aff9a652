"""Compares the doctor's tests of services with what real clients find.

In a working cluster, those tests must raise no alarm, reach no server and add no flow. After a
breakage, the doctor must name each service that real clients cannot reach.
"""

from __future__ import annotations

import random
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from unittest import mock

from netns.combinations.breakages import AT_PORTS, BREAKAGES, IN_TASK
from netns.combinations.hosts import CombinedCluster
from netns.combinations.model import SERVED, App, Box, Model, Path
from netns.combinations.traffic import Result, Traffic

from agent.diagnostics.packet_sender import MAX_SECONDS
from swarmctl.diagnose.check import Check, Status
from swarmctl.diagnose.nodes import Nodes
from swarmctl.diagnose.paths import follow
from swarmctl.diagnose.probes import rounds

BRIEF = 0.2
"""Seconds to wait for an answer that may never come. No test fails because this is too short."""


class Doctor:
    """Runs the doctor in one cluster. ``seen`` counts the kinds of things that were compared."""

    def __init__(
        self, site: CombinedCluster, traffic: Traffic, seen: Counter[str], patience: float
    ) -> None:
        self._site, self._traffic, self._seen, self._patience = site, traffic, seen, patience

    def false_alarms(self) -> Iterator[str]:
        """Yield the doctor's complaints about a working cluster, and the harm that it does."""
        # Every packet is answered here, however busy the machine is.
        checks, harm = self._examine(MAX_SECONDS, (*follow.PAUSES, self._patience))
        yield from harm
        yield from (f"doctor: false alarm: {_line(each)}" for each in checks if _is_alarm(each))
        if not any(check.name == "tasks" and check.status is Status.OK for check in checks):
            yield f"doctor: no task has passed: {list(map(_line, checks))}"
        self._seen.update({f"doctor: {each.name} {each.status}" for each in checks})

    def misses(self, rng: random.Random, expected: Model) -> Iterator[str]:
        """Break something, and yield the unreachable services that the doctor does not name."""
        name = rng.choice(sorted(BREAKAGES))
        tasks = [box for box in expected.cluster.boxes if box.app.is_service]
        published = [box for box in tasks if box.app.publish]
        victim = rng.choice(published if published and name in AT_PORTS else tasks)
        # A broken client says nothing about its servers.
        entrances = _entrances(expected, without=victim if name in IN_TASK else None)
        with BREAKAGES[name](self._site, victim):
            dead = self._dead(entrances, BRIEF)
            checks, harm = self._examine(BRIEF, follow.PAUSES)
            alarms = " ".join(check.text for check in checks if _is_alarm(check))
            named = {app for app, _ in dead if re.search(rf"\b{app.name}\b", alarms)}
            missed = self._dead([each for each in dead if each[0] not in named], self._patience)
            self._traffic.restart_listeners()
        yield from (f"{text}, with {name} at {victim.name}" for text in harm)
        for app, paths in missed:
            yield f"doctor: {app.name} is not named, but this fails: {', '.join(map(str, paths))}"
        if missed:
            yield f"doctor: the cause is: {name}, at {victim.name} on host{victim.host}"
            yield from (f"doctor says: {_line(check)}" for check in checks)
        self._seen["doctor: names an unreachable service"] += len(named)
        self._seen[f"broken: {name}"] += bool(named)

    def _examine(self, seconds: float, pauses: Sequence[float]) -> tuple[list[Check], list[str]]:
        """Return the doctor's checks, and what the servers have received from it."""
        with (
            mock.patch.multiple(follow, ANSWER_SECONDS=seconds, PAUSES=pauses),
            mock.patch.object(rounds, "PAUSE", 0),
            self._traffic.recording_strangers() as received,
        ):
            checks = list(rounds.check_services(Nodes(self._site), self._site.facts()))
        return checks, [f"doctor: {text}" for text in received]

    def _dead(
        self, entrances: Sequence[tuple[App, list[Path]]], seconds: float
    ) -> list[tuple[App, list[Path]]]:
        """Return the entrances at which no client gets an answer."""
        results = {path: Result(path, 8, 1) for _, paths in entrances for path in paths}
        self._traffic.attempt(list(results.values()), seconds)
        return [
            (app, paths)
            for app, paths in entrances
            if not any(results[path].answers for path in paths)
        ]


def _entrances(expected: Model, without: Box | None) -> list[tuple[App, list[Path]]]:
    """Return the working paths to each address and port of a service.

    The clients of a published port are outside. Those of an overlay address are on other hosts than
    its servers, if there are any.
    """
    boxes = {box.name: box for box in expected.cluster.boxes}
    found = defaultdict(list)
    for client in (*(box for box in boxes.values() if box != without), None):
        kinds = ("container", "virtual") if client else ("ingress port", "host port")
        for path in (path for port in SERVED for path in expected.paths(client, *port)):
            if path.kind in kinds and path.receivers:
                found[path.receivers, path.address, path.protocol, path.port].append(path)
    entrances = []
    for (receivers, *_), paths in found.items():
        servers = [boxes[name] for name in receivers]
        hosts = {box.host for box in servers}
        remote = [path for path in paths if path.client and path.client.host not in hosts]
        if servers[0].app.is_service:
            entrances.append((servers[0].app, remote or paths))
    return entrances


def _is_alarm(check: Check) -> bool:
    return check.status in {Status.FAILED, Status.WARNING}


def _line(check: Check) -> str:
    return f"[{check.status}] {check.name}: {check.text}"
