"""Plays the histories of a group side by side. They meet at each host-wide step."""

from __future__ import annotations

import itertools
import logging
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

from conformance.api import RefusedError
from conformance.container_histories import snapshot
from conformance.container_histories.commands import Commands
from conformance.container_histories.facts import Key, facts_of
from conformance.container_histories.implied import implied_by
from conformance.container_histories.model import Action, History, Result, Run, Step, name_prefix
from conformance.container_histories.testbed import Testbed, start_testbeds
from conformance.container_histories.verdict import MAX_PRINTED, compare
from swarmctl.lab.processes import TIMEOUT_FACTOR

log = logging.getLogger(__name__)

PATIENCE = 10 * TIMEOUT_FACTOR
"""Seconds for which a doubtful snapshot is taken again."""
MIN_LOOKS = 3
"""Number of times that a doubtful snapshot is taken, however long that takes."""
MAX_RESTART_DELAY = 60
"""The longest time for which dockerd waits before it restarts a container."""
RETRY_SECONDS = 60


def play(
    groups: Sequence[Sequence[History]], references: Mapping[int, Run] | None = None
) -> dict[int, Run]:
    """Play each group on a new swarm, and return the runs by seed.

    The swarms are ours if Docker's runs are given as ``references``, or else Docker's.
    """
    is_ending = threading.Event()

    def play_group(testbed: Testbed, histories: Sequence[History]) -> list[Player]:
        players = [
            Player(testbed, history, references[history.seed] if references else [], is_ending)
            for history in histories
        ]
        events = [step for step in histories[0].steps if step.is_host_wide]
        with ThreadPoolExecutor(len(players)) as threads:
            list(threads.map(Player.advance, players))
            for event in itertools.takewhile(lambda _: not is_ending.is_set(), events):
                log.info("%s: %s", testbed.engines[event.host].host, event.action)
                try:
                    testbed.carry_out(event)
                except Exception as error:  # noqa: BLE001 - it becomes the result
                    for player in players:
                        player.break_off(error)
                    break
                list(threads.map(Player.advance, players))
        return players

    with (
        start_testbeds(len(groups), docker=not references) as testbeds,
        ThreadPoolExecutor() as pool,
    ):
        try:
            players = itertools.chain(*pool.map(play_group, testbeds, groups))
            return {player.seed: player.run for player in players}
        finally:
            is_ending.set()


class Player:
    """Plays one history.

    Docker's swarm often fails by chance, so its commands are repeated and its containers are
    started by hand, which keeps the rest of its run comparable. Overswarm gets no such help.
    """

    def __init__(
        self,
        testbed: Testbed,
        history: History,
        reference: Run,
        is_ending: threading.Event,
    ) -> None:
        self.seed = history.seed
        self.run: Run = []
        self._testbed = testbed
        self._steps = history.steps
        self._prefix = name_prefix(history.seed)
        self._reference = reference
        self._is_ending = is_ending
        self._commands = Commands(testbed)
        self._is_broken = False
        self._old_doubts: set[Key] = set()

    def advance(self) -> None:
        """Play the steps up to the next host-wide one."""
        for offset, step in enumerate(self._steps[len(self.run) :]):
            if self._is_broken or self._is_ending.is_set() or (offset and step.is_host_wide):
                return
            try:
                result = Result() if step.is_host_wide else self._carry_out(step)
                if step.running is not None:
                    if step.is_host_wide or step.action is Action.END_CRASHES:
                        self._await_restarts(step, result)
                    result.snapshot = self._observe()
                self.run.append(result)
            except Exception as error:  # noqa: BLE001 - it becomes the result
                self.break_off(error)

    def break_off(self, error: Exception) -> None:
        if not self._is_broken:
            log.error("the run of seed %d breaks off", self.seed, exc_info=error)
            self.run.append(Result(breakdown=repr(error)))
            self._is_broken = True

    def _carry_out(self, step: Step) -> Result:
        # Both swarms release a stopped container's network in the background.
        may_retry = self._testbed.is_docker or step.action is Action.REMOVE_NETWORK
        deadline = time.monotonic() + (RETRY_SECONDS if may_retry and not step.is_refused else 0)
        setbacks: list[str] = []
        while True:
            try:
                self._commands.carry_out(step)
            except RefusedError as error:
                is_final = error.status == 404 and step.action is Action.REMOVE_NETWORK
                if is_final or time.monotonic() >= deadline:
                    return Result(error.status, str(error), setbacks)
                setbacks.append(str(error))
            else:
                return Result(setbacks=setbacks)
            time.sleep(1)
            if step.action is Action.START_ON_NEW_NETWORK:
                self._commands.recreate(step.container)

    def _await_restarts(self, step: Step, result: Result) -> None:
        """Wait for the containers that their restart policy should bring back."""
        deadline = time.monotonic() + MAX_RESTART_DELAY + PATIENCE
        while time.monotonic() < deadline and not self._is_ending.is_set():
            containers = snapshot.describe_containers(self._testbed, self._prefix)
            if self._testbed.is_docker and step.container and step.container not in containers:
                result.setbacks.append(f"{step.container} has stopped restarting, and was pruned")
                self._commands.recreate(step.container)
                continue
            down = {
                name: container
                for name, container in containers.items()
                if name in step.running and container["state"] != "running"
                if Key("state", name) not in self._old_doubts
            }
            if not down:
                return
            time.sleep(2)
            for name, container in down.items():
                if self._testbed.is_docker and container["state"] != "restarting":
                    result.setbacks.append(f"{name} is down: {container['error']}")
                    self._carry_out(Step(Action.START, container["host"], container=name))

    def _observe(self) -> dict:
        """Take snapshots until one raises no new doubt, or the patience ends."""
        names = {step.container for step in self._steps[: len(self.run) + 1] if step.container}
        deadline = time.monotonic() + PATIENCE
        looks = 0
        while True:
            looks += 1
            seen = snapshot.take(
                self._testbed, self._prefix, self._commands.ids, names, 0.3 * looks
            )
            doubts = self._doubts(seen)
            new = [text for key, text in doubts.items() if key not in self._old_doubts]
            is_late = looks >= MIN_LOOKS and time.monotonic() > deadline
            if not new or is_late:
                for text in new[:MAX_PRINTED]:
                    log.info("step %d stays doubtful: %s", len(self.run), text)
                self._old_doubts = set(doubts)
                return seen
            time.sleep(0.5 * looks)

    def _doubts(self, seen: dict) -> dict[Key, str]:
        """Describe the facts that may be wrong only because the swarm is slow."""
        if self._reference:
            reference = self._reference[len(self.run)].snapshot
            differences = compare(seen, reference)
            return {case.key: str(case) for case, rule in differences if rule is None}
        facts = facts_of(seen)
        implied = implied_by(seen)
        implied |= {Key("state", name): "running" for name in self._steps[len(self.run)].running}
        return {key: " ".join(key) for key, value in implied.items() if facts.get(key) != value}
