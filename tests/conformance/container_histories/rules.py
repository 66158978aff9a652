"""The accepted differences from Docker. Each is a row of ``docs/docker-swarm/differences.md``."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from conformance.container_histories.facts import AUTOMATIC, NO_REPLY, UNKNOWN, Facts, Key
from conformance.container_histories.model import (
    ENGINE,
    SOCKETS,
    Action,
    Result,
    Step,
)


@dataclass(frozen=True)
class Difference:
    """A fact that differs between two snapshots."""

    key: Key
    our_facts: Facts
    docker_facts: Facts
    implied: Facts
    """What the probes should find according to Docker's own description of the containers."""

    def __str__(self) -> str:
        return f"{' '.join(self.key).strip()}: {self.ours} | {self.docker}"

    @property
    def ours(self) -> Any:
        return self.our_facts.get(self.key)

    @property
    def docker(self) -> Any:
        return self.docker_facts.get(self.key)


@dataclass(frozen=True)
class Rule:
    name: str
    """The first cell of its row."""
    aspects: set[str]
    applies: Callable[[Difference], bool]


@dataclass(frozen=True)
class StatusRule:
    """Accepts another status for a command that both swarms refuse."""

    name: str
    action: Action
    sockets: Sequence[str]
    docker_message: str
    """A pattern for Docker's error."""
    status: int

    def applies(self, step: Step, ours: Result, docker: Result) -> bool:
        is_situation = (
            step.is_refused and step.action is self.action and step.socket in self.sockets
        )
        has_error = bool(re.search(self.docker_message, docker.message))
        return is_situation and has_error and ours.status == self.status != docker.status


def _has_no_balancer(case: Difference) -> bool:
    return not case.ours


def _omits_automatic_address(case: Difference) -> bool:
    return not case.ours and case.docker == AUTOMATIC


def _answers_in_lower_case(case: Difference) -> bool:
    return case.ours == [name.lower() for name in case.implied.get(case.key) or ()]


def _keeps_what_docker_loses(case: Difference) -> bool:
    if case.key not in case.implied or case.ours != case.implied[case.key]:
        return False
    if case.key.aspect == "name":
        is_incomplete = set(case.docker or ()) <= {*(case.ours or ()), UNKNOWN, NO_REPLY}
        return is_incomplete or _has_lost_all_bearers(case)
    return case.docker in (None, [NO_REPLY])


def _has_lost_all_bearers(case: Difference) -> bool:
    """Return whether Docker cannot resolve any rightful bearer of a name, and so looks further."""
    names = [case.key._replace(detail=bearer.partition("/")[0]) for bearer in case.ours or ()]
    lost = [key for key in names if case.implied.get(key) and not case.docker_facts.get(key)]
    return bool(names) and lost == names


def _is_stopped(case: Difference) -> bool:
    return case.docker_facts.get(Key("state", case.key.subject)) in {"created", "exited"}


def _describes_stopped_container(case: Difference) -> bool:
    _, name, network = case.key
    if case.docker or not _is_stopped(case):
        return False
    if case.key.aspect == "NetworkID":
        return case.ours == f"<id:{network}>"
    aliases = case.docker_facts.get(Key("Aliases", name, network), ())
    hostname = case.docker_facts[Key("hostname", name)]
    return set(case.ours) == {name, f"<short:{name}>", hostname, *aliases}


def _inspects_named_bridge(case: Difference) -> bool:
    aspect, host, network = case.key
    listed = case.docker_facts.get(Key("listed", host, network))
    inspected = case.docker_facts.get(Key("inspected", host, network), {})
    if not listed or inspected.get("Id") != network.replace("<prefix:", "<id:"):
        return False
    if aspect == "inspected":
        return [case.ours] == listed
    members = [
        f"<id:{key.subject}> {key.subject} {key.subject}/{network}/{length}"
        for key, length in case.docker_facts.items()
        if (key.aspect, key.detail) == ("IPPrefixLen", network)
    ]
    return case.ours == sorted(members)


RULES = (
    Rule(
        "An overlay's ID begins with a bridge's name",
        {"inspected", "members"},
        _inspects_named_bridge,
    ),
    Rule("Load-balancer endpoints", {"balancer"}, _has_no_balancer),
    Rule("A container has an automatic address", {"IPAMConfig"}, _omits_automatic_address),
    Rule("A container's name has capitals", {"reverse"}, _answers_in_lower_case),
    Rule(
        "An engine restarts, or a container reconnects",
        {"name", "reverse", "reach", "published"},
        _keeps_what_docker_loses,
    ),
    Rule(
        "A container has not yet run on an overlay",
        {"DNSNames", "NetworkID"},
        _describes_stopped_container,
    ),
)
STATUS_RULES = (
    StatusRule(
        "A container is connected to a missing network",
        Action.CONNECT,
        SOCKETS,
        "code = NotFound",
        404,
    ),
    StatusRule(
        "A container is disconnected from an overlay that its host does not use",
        Action.DISCONNECT,
        SOCKETS,
        r"network \S+ not found",
        500,
    ),
    StatusRule(
        "A running container is connected twice on the engine's own socket",
        Action.CONNECT,
        [ENGINE],
        "is already attached",
        403,
    ),
)
