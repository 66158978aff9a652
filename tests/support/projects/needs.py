"""Draws projects whose services need each other when they start. ``peer.sh`` is their program.

No project has a job that its own dependencies need, because a job waits for them.
"""

from __future__ import annotations

import itertools
import random
from typing import Any

from support.projects.model import Version

STARTED, HEALTHY = "service_started", "service_healthy"
COMPLETED = "service_completed_successfully"

SLOW_SECONDS = 45
"""A start that outlasts the crashes which a deployment tolerates in any case."""

_RESTARTED = ("always", "unless-stopped")
_NOT_RESTARTED = ("no", "on-failure:2", None)
_MAX_DRAWS = 1000


def service(
    *,
    restart: str | None = "always",
    after: dict[str, str] | None = None,
    check: str | None = None,
    finishes: bool = False,
    **variables: object,
) -> dict[str, Any]:
    """Return a service. ``check`` is the start period of its health check, if it has one.

    ``after`` has the condition for each dependency, and ``variables`` are for ``peer.sh``.
    """
    result: dict[str, Any] = {
        "entrypoint": ["/bin/peer", "finish" if finishes else "serve"],
        "environment": {name: str(value) for name, value in variables.items()},
        "stop_grace_period": "1s",
        "depends_on": {name: {"condition": wanted} for name, wanted in (after or {}).items()},
    }
    if restart:
        result["restart"] = restart
    if check:
        test = ["CMD", "/bin/peer", "check"]
        result["healthcheck"] = {"test": test, "interval": "10s", "start_period": check}
    return result


def project(**services: dict[str, Any]) -> Version:
    # Docker's default pools have only about 30 subnets.
    network = {"ipam": {"config": [{"subnet": "${SUBNET}.0/24"}]}}
    return {"services": services, "networks": {"default": network}}


def finishes(definition: dict[str, Any]) -> bool:
    return definition["entrypoint"][-1] == "finish"


def survives_reboot(version: Version) -> bool:
    """Return whether Docker starts all servers of a project again after a reboot."""
    servers = itertools.filterfalse(finishes, version["services"].values())
    return all(server.get("restart") in _RESTARTED for server in servers)


def generate(seed: int) -> Version:
    """Return a project in which some service needs another, and nothing waits in a circle."""
    rng = random.Random(f"needs {seed}")
    for _ in range(_MAX_DRAWS):
        services = _draw(rng)
        variables = {name for each in services.values() for name in each["environment"]}
        if variables & {"RESOLVES", "CALLS", "PEER"} and _can_start(services):
            return project(**services)
    raise AssertionError(f"seed {seed} draws no project that can start")


def _draw(rng: random.Random) -> dict[str, dict[str, Any]]:
    names = rng.sample(["api", "db", "front", "queue"], rng.choice([2, 2, 3, 3, 4]))
    job = rng.choice(names[:-1]) if len(names) > 2 and rng.random() < 0.3 else None
    policies = _RESTARTED if rng.random() < 0.7 else _RESTARTED + _NOT_RESTARTED * 2
    slow = rng.choice(names) if rng.random() < 0.3 else None
    services: dict[str, dict[str, Any]] = {}
    for name in names:
        peers = [other for other in names if other not in {name, job}]
        restart = None if name == job else rng.choice(policies)
        check = None if name == job else rng.choice([None, "0s", "3m", "3m"])
        variables: dict[str, object] = {}
        for variable, chance in (
            ("RESOLVES", 0.35),
            ("CALLS", 0.35),
            ("PEER", 0.4 if check else 0),
        ):
            if rng.random() < chance:
                variables[variable] = rng.choice(peers)
        if restart in _RESTARTED and rng.random() < 0.5:
            variables["MISSING"] = "exit"
        variables["SECONDS_TO_START"] = SLOW_SECONDS if name == slow else rng.choice([0, 0, 3])
        after = {}
        for other, earlier in services.items():
            if other == job and (name == names[-1] or rng.random() < 0.5):
                after[other] = COMPLETED
            elif other != job and rng.random() < 0.6:
                is_awaited = "healthcheck" in earlier and rng.random() < 0.4
                after[other] = HEALTHY if is_awaited else STARTED
        services[name] = service(
            restart=restart, after=after, check=check, finishes=name == job, **variables
        )
        if name != job and rng.random() < 0.1:
            services[name]["scale"] = 2
    return services


def _can_start(services: dict[str, dict[str, Any]]) -> bool:
    """Return whether all services get past their needs if each tries for long enough.

    Unlike under Compose, a job waits until its direct and indirect dependencies are healthy, as the
    manual says.
    """
    started: set[str] = set()
    working: set[str] = set()
    healthy: set[str] = set()
    settled: set[str] = set()
    reached = {STARTED: started, HEALTHY: healthy, COMPLETED: working}
    for _ in range(4 * len(services)):
        for name, definition in services.items():
            after, variables = definition["depends_on"], definition["environment"]
            may_start = all(other in reached[entry["condition"]] for other, entry in after.items())
            if may_start and (not finishes(definition) or after.keys() <= settled):
                started.add(name)
            has_name = variables.get("RESOLVES", name) in started
            has_server = "CALLS" not in variables or variables["CALLS"] in working
            if name in started and has_name and has_server:
                working.add(name)
            if name in working and variables.get("PEER", name) in working:
                healthy.add(name)
            if name in healthy and after.keys() <= settled:
                settled.add(name)
    return healthy == services.keys()
