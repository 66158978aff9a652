"""Decides whether the output of ``swarm deploy`` has named a difference from Compose.

A sentence excuses only what it predicts, and only for the service that it is about.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from support.projects.model import VIRTUAL, Project

_SENTENCES = (
    # Patterns for a fact, its value in the swarm, and the sentence. \1 is a part of the fact.
    (r"(?:name|reaches) (.*)", ".+", r"the link \1 is an alias"),
    (r"bound port .*", "", "needs a server that listens on all addresses"),
    (r"containers", ".+", "lists only the containers on its own node"),
    (r"kernel domainname", r"\(none\)", "domainname is ignored"),
    (r"kernel cpu\.(?:shares|weight)", "1024|100", "cpu_shares is ignored"),
    (r"kernel memory\.(?:low|soft_limit_in_bytes)", ".+", "reservation .* sets no soft limit"),
    (r"hosts (.*)", r"\S+ .+", r"addresses of \1 are sorted"),
    (r"variable (.*)", "[mw]1.*", r"placeholders in .*\b\1\b"),
    (r"owner (/scratch)", "0:0", r"tmpfs \1: the option [ug]id=\d+ is ignored"),
    (r"mount /(?:conf|run/secrets/).*", "ro,nosuid,nodev", "are read-only copies"),
    (r"owner /(?:conf|run/secrets/).*", "0:0", "root owns them"),
    (r"mode /(?:conf|run/secrets/).*", "444|555", "all can read them"),
    # Compose keeps the container, and so the old file, when a config's inline content changes.
    (r"content /conf.*", "second", "restart .* changes .*configs"),
    # The service's user gets a private file that it could not read.
    (r"(?:owner|content) /(?:conf|run/secrets/).*", r"\d+:0|first|second", "is private, like its"),
    (
        r"(?:owner|mode|content) /(?:conf|run/secrets/).*",
        "1000:50|440|unreadable",
        "Compose ignores",
    ),
)
_ROW = re.compile(r"^(\w+) +(?:service|job) (\S+).*(?:\n .*)*", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Difference:
    """A fact with two values. None means that it was not observed."""

    service: str
    fact: str
    compose: str | None
    swarm: str | None

    def __str__(self) -> str:
        return f"{self.service}: {self.fact}: {self.compose!r} under Compose, but {self.swarm!r}"


@dataclass(frozen=True, slots=True)
class Plan:
    """The output of one deployment, with its warnings."""

    project: Project
    text: str

    def action(self, key: str) -> str:
        row = self._row(key)
        return row[1] if row else ""

    def about(self, key: str) -> str:
        """Return a service's row and warnings, and the notes about the whole project."""
        pattern = rf"^(?:note |Warning: services?[ .]{re.escape(key)}[:. ]).*"
        row = self._row(key)
        return "\n".join([row[0] if row else "", *re.findall(pattern, self.text, re.MULTILINE)])

    def _row(self, key: str) -> re.Match[str] | None:
        name = self.project.swarm_name(key)
        return next((row for row in _ROW.finditer(self.text) if row[2] == name), None)


def is_named(difference: Difference, plans: Sequence[Plan], replicas: int) -> bool:
    """Return whether the plans so far name a difference in a service with so many replicas."""
    key = difference.service
    if difference.fact == "starts":
        promised = {"keep": 0, "update": 0, "restart": replicas, "run": replicas}
        return len(plans) > 1 and difference.swarm == str(promised.get(plans[-1].action(key)))
    said = "\n".join(plan.about(key) for plan in plans)
    if difference.fact.startswith("name ") and "name to a virtual address" in said:
        addresses = set((difference.swarm or "").split(", "))
        if addresses - set((difference.compose or "").split(", ")) == {VIRTUAL}:
            return True  # The fact "reaches" shows where that address leads.
    if (difference.compose, difference.swarm) == (f"{key} from {key}", f"{key} from {VIRTUAL}"):
        return "the virtual address even inside it" in said
    for fact, value, sentence in _SENTENCES:
        match = re.fullmatch(fact, difference.fact)
        if match and re.fullmatch(value, difference.swarm or ""):
            subject = re.escape("".join(match.groups()))
            if re.search(sentence.replace(r"\1", subject), said):
                return True
    return False
