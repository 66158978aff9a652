"""Draws the history of a service from a seed."""

from __future__ import annotations

import itertools
import random
from dataclasses import replace

from conformance.histories.model import (
    CONSTRAINTS,
    LASTING,
    NO_NODE,
    Action,
    History,
    Image,
    Program,
    Settings,
    Step,
    Version,
)

MAX_REPLICAS = 6


def generate(seed: int) -> History:
    """Return a history that begins and ends with a sound version."""
    generator = _Generator(random.Random(seed))
    steps = tuple(generator.steps())  # An episode may change the settings.
    return History(seed, generator.settings, steps)


def _draw_settings(rng: random.Random) -> Settings:
    return Settings(
        mode=rng.choices(["replicated", "global", "replicated-job", "global-job"], [16, 7, 1, 1])[
            0
        ],
        restart=rng.choice(["any", "any", "any", "on-failure", "none"]),
        restart_delay=rng.choice([3, 5]),
        max_attempts=rng.choice([0, 0, 0, 1]),
        order=rng.choice(["stop-first", "start-first"]),
        failure_action=rng.choice(["pause", "pause", "rollback", "continue"]),
        failure_ratio=rng.choice([0, 0, 0, 0, 0.5]),
        parallelism=rng.choice([1, 1, 1, 2, 0]),
        delay=rng.choice([0, 0, 0, 6]),
        monitor=rng.choice([8, 10]),
        health_check=rng.random() < 0.2,
        port=rng.choices(["", "host", "ingress"], [8, 1, 1])[0],
        overlay=rng.random() < 0.85,
    )


class _Generator:
    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._numbers = itertools.count()
        self.settings = _draw_settings(rng)
        self._program = rng.choice(LASTING)
        # Cron tools run an ordinary service as a job, by forcing an update.
        if self.settings.is_job or rng.random() < 0.12:
            self._program = Program.FINISHES
            restart = rng.choice(["none", "on-failure"])
            self.settings = replace(self.settings, restart=restart, health_check=False, port="")

    def steps(self) -> list[Step]:
        replicas = self._rng.choice([1, 2, 2]) if "replicated" in self.settings.mode else None
        first = self._sound()
        if self._program is Program.FINISHES:
            steps = self._rng.choice([self._force, self._faulty_job])()
        else:
            weights = {
                self._faulty_release: 10,
                self._outage: 3,
                self._interruption: 3,
                self._routine: 2,
                self._drain: 2,
                self._late_crash: 2,
                self._late_rollback: 4,
            }
            steps = self._rng.choices(list(weights), list(weights.values()))[0]()
        if replicas and self._is_large():
            replicas = self._rng.choice([3, 4, 5, MAX_REPLICAS, MAX_REPLICAS])
        return [Step(Action.CREATE, first, replicas), *steps, Step(Action.RELEASE, self._sound())]

    def _is_large(self) -> bool:
        """Draw whether the service has enough slots to show how far a faulty release gets."""
        if self.settings.port == "host":
            return False  # each node has the port only once
        share_of_small = 0.3 if self._program is Program.FINISHES else 0.7
        return self._rng.random() > share_of_small

    def _sound(self) -> Version:
        return Version(next(self._numbers), self._program)

    def _faulty(self) -> Version:
        sound = self._sound()
        programs = [Program.CRASHES, Program.EXITS, Program.FINISHES, Program.UNHEALTHY]
        images = [Image.ABSENT, Image.ABSENT, Image.MANAGER_ONLY, Image.MANAGER_ONLY]
        versions = [replace(sound, program=program) for program in programs]
        versions += [replace(sound, image=image) for image in images]
        return self._rng.choice([*versions, replace(sound, constraint=NO_NODE)])

    def _force(self) -> list[Step]:
        return [Step(Action.FORCE)]

    def _faulty_job(self) -> list[Step]:
        crash, image = {"program": Program.CRASHES}, {"image": Image.ABSENT}
        fault = self._rng.choice([crash, crash, image])
        return [Step(Action.RELEASE, replace(self._sound(), **fault))]

    def _faulty_release(self) -> list[Step]:
        steps = [Step(Action.RELEASE, self._faulty())]
        if self._rng.random() < 0.4:
            second_try = Step(Action.RELEASE, self._faulty())
            steps.append(self._rng.choice([*self._changes(), Step(Action.ROLLBACK), second_try]))
        return steps

    def _late_crash(self) -> list[Step]:
        # Only with these settings does a node wait long for a task to listen.
        self.settings = replace(self.settings, order="start-first", port="ingress")
        return [Step(Action.RELEASE, replace(self._sound(), program=Program.CRASHES_LATE))]

    def _late_rollback(self) -> list[Step]:
        """Return a release and a rollback, with updates between them that change nothing."""
        same, other = Step(Action.UNCHANGED), Step(Action.DEPLOY_OTHER)
        between = self._rng.choice([[same], [same], [other], [other, same]])
        return [Step(Action.RELEASE, self._sound()), *between, Step(Action.ROLLBACK)]

    def _outage(self) -> list[Step]:
        image, database = {"image": Image.LATE}, {"program": Program.NEEDS_DATABASE}
        fault = self._rng.choice([image, image, database])
        return [Step(Action.RELEASE, replace(self._sound(), **fault)), Step(Action.REPAIR)]

    def _interruption(self) -> list[Step]:
        first = replace(self._sound(), constraint=self._rng.choice(["", "", NO_NODE]))
        step = self._rng.choice([*self._changes(), Step(Action.RELEASE, self._sound())])
        return [replace(step, interrupts=first)]

    def _routine(self) -> list[Step]:
        moved = replace(self._sound(), constraint=self._rng.choice(CONSTRAINTS[:2]))
        return self._rng.sample([*self._changes(), Step(Action.RELEASE, moved)], 2)

    def _drain(self) -> list[Step]:
        version = self._sound()
        failed = Step(Action.RELEASE, replace(version, image=Image.ABSENT))
        drain = Step(Action.DRAIN)
        steps = self._rng.choice([[drain], [failed, drain], [replace(drain, interrupts=version)]])
        return [*steps, Step(Action.ACTIVATE)]

    def _changes(self) -> list[Step]:
        """Return the steps that need no new version."""
        steps = [Step(Action.ROLLBACK), Step(Action.FORCE), Step(Action.UNCHANGED)]
        if self.settings.mode == "replicated":
            steps += [Step(Action.SCALE, replicas=n) for n in (self._rng.choice([0, 1]), 3)]
        return steps
