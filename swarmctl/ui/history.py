"""The history shown on the page: events, traffic, and when each problem began."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Final

from swarmctl.ui.state import Json

MAX_EVENTS: Final = 100
SAMPLE_SECONDS: Final = 60.0
SAMPLES: Final = 61
RECENT_REFUSAL: Final = 60.0
"""Maximum age of a refused connection for it to be announced as an event, in seconds."""

_NEUTRAL, _GOOD, _WARN, _BAD = "", "good", "warn", "bad"


class History:
    """Derives events and traffic history from successive states of the cluster."""

    def __init__(self) -> None:
        self._last: Json | None = None
        self._since: dict[str, float] = {}
        self._events: deque[Json] = deque(maxlen=MAX_EVENTS)
        self._samples: deque[int] = deque(maxlen=SAMPLES)
        self._next_sample = 0.0

    def add(self, state: Json, now: float) -> None:
        """Add recent events, the last hour's traffic and each problem's start time to ``state``."""
        if self._last is not None:
            for kind, text in (
                *_changes(self._last, state),
                *_problem_changes(self._last, state, now),
            ):
                self._events.appendleft({"time": round(now), "kind": kind, "text": text})
        # The start time of problems in the first state is unknown.
        start = 0.0 if self._last is None else now
        self._since = {each["id"]: self._since.get(each["id"], start) for each in state["problems"]}
        for each in state["problems"]:
            # The first flows may arrive after the first state, and be much older.
            if (since := self._since[each["id"]]) and "last" not in each:
                each["since"] = round(since)
        if now >= self._next_sample:
            self._next_sample = now + SAMPLE_SECONDS
            self._samples.append(sum(each["rate"] for each in state["paths"].values()))
        state["events"], state["traffic"] = list(self._events), list(self._samples)
        self._last = state


def _changes(old: Json, new: Json) -> Iterator[tuple[str, str]]:
    """Yield a (severity, message) event for each changed host, service or container."""
    names = {key: each["name"] for state in (old, new) for key, each in state["hosts"].items()}
    yield from _host_changes(old["hosts"], new["hosts"])
    for key, service in new["services"].items():
        before = old["services"].get(key)
        if before is None:
            yield _NEUTRAL, f"Service {service['name']} was created"
        elif before["wanted"] != service["wanted"] and "job" not in service:
            yield (
                _NEUTRAL,
                f"{service['name']} was scaled from {before['wanted']} to {service['wanted']}",
            )
    for key, service in old["services"].items():
        if key not in new["services"]:
            yield _NEUTRAL, f"Service {service['name']} was removed"
    for key, container in new["containers"].items():
        if key not in old["containers"] and "service" not in container:
            yield (
                _NEUTRAL,
                f"{container['name']} started on {names.get(container['host'], 'a host')}",
            )
    for key, container in old["containers"].items():
        if key not in new["containers"] and "service" not in container:
            yield _NEUTRAL, f"{container['name']} left {names.get(container['host'], 'a host')}"


def _problem_changes(old: Json, new: Json, now: float) -> Iterator[tuple[str, str]]:
    """Yield a (severity, message) event for each problem that has appeared or been resolved."""
    before, after = ({each["id"]: each for each in state["problems"]} for state in (old, new))
    for key, problem in after.items():
        if key not in before and problem.get("last", now) > now - RECENT_REFUSAL:
            yield problem["severity"], problem["title"]
    begun = [problem for key, problem in after.items() if key not in before]
    for key, problem in before.items():
        if any(_may_hide(other, problem) for other in begun):
            continue
        # What has been removed has not recovered.
        subjects = [*problem.get("hosts", ()), *filter(None, [problem.get("service")])]
        subjects += (each for each in problem.get("ends", ()) if each not in old["parties"])
        kinds = ("hosts", "services", "containers")
        if key not in after and all(any(each in new[kind] for kind in kinds) for each in subjects):
            yield _GOOD, problem["recovered"]


def _may_hide(new: Json, old: Json) -> bool:
    """Return whether a new problem, such as a failed host, may be masking an old one."""
    return bool(new["severity"] == "bad" or new.get("service", "") == old.get("service"))


def _host_changes(old: Json, new: Json) -> Iterator[tuple[str, str]]:
    for key, host in new.items():
        before = old.get(key)
        if before is None:
            yield _NEUTRAL, f"{host['name']} joined the swarm"
        elif host["role"] == "leader" != before["role"]:
            yield _NEUTRAL, f"{host['name']} became the leader"
    for key, host in old.items():
        if key not in new:
            yield _NEUTRAL, f"{host['name']} was removed from the swarm"
