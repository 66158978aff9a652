"""The history shown on the page: events, traffic, and when each problem began."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Final

from swarm.contract import SHORT_ID
from swarmctl.ui.state import Json

MAX_EVENTS: Final = 100
SAMPLE_SECONDS: Final = 60.0
SAMPLES: Final = 61
RECENT_REFUSAL: Final = 60.0
"""Maximum age of a refused connection for it to be announced as an event, in seconds."""

_NEUTRAL = ""
_GOOD = "good"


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
            _keep_names(self._last["containers"], state["containers"])
            changes = list(_changes(self._last, state))
            changes.extend(_problem_changes(self._last, state, now))
            for kind, text in changes:
                self._events.appendleft({"time": round(now), "kind": kind, "text": text})
        # The start time of problems in the first state is unknown.
        start = 0.0 if self._last is None else now
        self._since = {
            problem["id"]: self._since.get(problem["id"], start) for problem in state["problems"]
        }
        for problem in state["problems"]:
            # The first flows may arrive after the first state, and be much older.
            since = self._since[problem["id"]]
            if since and "last" not in problem:
                problem["since"] = round(since)
        if now >= self._next_sample:
            self._next_sample = now + SAMPLE_SECONDS
            self._samples.append(sum(path["rate"] for path in state["paths"].values()))
        state["events"] = list(self._events)
        state["traffic"] = list(self._samples)
        self._last = state


def _keep_names(old: Json, new: Json) -> None:
    """Keep a container's name when its node stops reporting it, shortly before it disappears."""
    for key, container in new.items():
        if key in old and not _has_name(key, container):
            container["name"] = old[key]["name"]


def _has_name(key: str, container: Json) -> bool:
    return bool(container["name"] != key[:SHORT_ID])


def _title(key: str, container: Json) -> str:
    name: str = container["name"]
    return name if _has_name(key, container) else f"Container {name}"


def _changes(old: Json, new: Json) -> Iterator[tuple[str, str]]:
    """Yield a (severity, message) event for each changed host, service or container."""
    hosts = old["hosts"] | new["hosts"]
    names = {key: host["name"] for key, host in hosts.items()}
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
                f"{_title(key, container)} started on {names.get(container['host'], 'a host')}",
            )
    for key, container in old["containers"].items():
        if key not in new["containers"] and "service" not in container:
            yield (
                _NEUTRAL,
                f"{_title(key, container)} left {names.get(container['host'], 'a host')}",
            )


def _problem_changes(old: Json, new: Json, now: float) -> Iterator[tuple[str, str]]:
    """Yield a (severity, message) event for each problem that has appeared or been resolved."""
    before = {problem["id"]: problem for problem in old["problems"]}
    after = {problem["id"]: problem for problem in new["problems"]}
    for key, problem in after.items():
        if key not in before and problem.get("last", now) > now - RECENT_REFUSAL:
            yield problem["severity"], problem["title"]
    begun = [problem for key, problem in after.items() if key not in before]
    for key, problem in before.items():
        if any(_may_hide(other, problem) for other in begun):
            continue
        # A problem that ends because its subject was removed is not a recovery.
        if key not in after and _subjects_exist(problem, old, new):
            yield _GOOD, problem["recovered"]


def _subjects_exist(problem: Json, old: Json, new: Json) -> bool:
    """Return whether the hosts, services and containers of an old problem still exist."""
    subjects = set(problem.get("hosts", ()))
    if problem.get("service"):
        subjects.add(problem["service"])
    subjects.update(end for end in problem.get("ends", ()) if end not in old["parties"])
    missing = subjects.difference(new["hosts"], new["services"], new["containers"])
    return not missing


def _may_hide(new: Json, old: Json) -> bool:
    """Return whether a new problem, such as a failed host, may be masking an old one."""
    return bool(new["severity"] == "bad" or new.get("service", "") == old.get("service"))


def _host_changes(old: Json, new: Json) -> Iterator[tuple[str, str]]:
    for key, host in new.items():
        before = old.get(key)
        if before is None:
            yield _NEUTRAL, f"{host['name']} joined the swarm"
        elif host["role"] == "leader" and before["role"] != "leader":
            yield _NEUTRAL, f"{host['name']} became the leader"
    for key, host in old.items():
        if key not in new:
            yield _NEUTRAL, f"{host['name']} was removed from the swarm"
