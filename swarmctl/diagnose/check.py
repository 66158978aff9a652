"""The result type shared by all diagnostic commands."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields, replace
from enum import StrEnum
from typing import Any, Final, NamedTuple

NO_ACCESS: Final = "no-access"
"""The fault code for a user who may not use the daemon's socket."""

START_DAEMON: Final = "systemctl start swarm"


class Status(StrEnum):
    OK = "ok"
    WARNING = "warning"
    """The subject of the check works, but needs attention."""
    FAILED = "failed"
    UNKNOWN = "unknown"
    """The check could not determine a result."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Check:
    """The result of one check.

    Attributes:
        name: the subject of the check.
        status: the outcome.
        text: a description of the finding.
        fault: a short identifier for the kind of problem, if there is one.
        fix: the remedy.
        commands: the parts of ``fix`` that are meant to be pasted, and so must not be wrapped.
        command: the one of them that solves the problem when it is run on a manager.
        title: a headline. It is needed unless ``text`` begins with a headline and a colon.
        node: the ID of the affected node.
        service: the ID of the affected service.
        is_note: whether this is a warning about something that may be intended.
        opens_ports: whether this is about a firewall rule that no longer protects published ports.
    """

    name: str
    status: Status
    text: str
    fault: str = ""
    fix: str = ""
    commands: tuple[str, ...] = ()
    command: str = ""
    title: str = ""
    node: str = ""
    service: str = ""
    is_note: bool = False
    opens_ports: bool = False

    @classmethod
    def from_fields(cls, values: Mapping[str, Any]) -> Check:
        """Reverse :func:`dataclasses.asdict`. A later release may have added fields."""
        known = {field.name: values[field.name] for field in fields(cls) if field.name in values}
        # Compatibility with 0.13: its servers send no commands.
        commands = values.get("commands", [values.get("fix", "")])
        return cls(**{**known, "status": Status(values["status"]), "commands": tuple(commands)})

    def about(self, *, node: str = "", service: str = "") -> Check:
        return replace(self, node=node, service=service)

    def with_commands(self, *commands: str) -> Check:
        """Return a copy that marks commands in ``fix``. Those that it lacks are left out."""
        present = [command for command in commands if command and command in self.fix]
        return replace(self, commands=(*self.commands, *present))

    def verbatim(self) -> Check:
        """Return a copy whose remedy is never wrapped, for one that comes as plain text.

        An agent's remedy, for example, does not say where its commands are.
        """
        return self.with_commands(self.fix)

    def cured_by(self, command: str) -> Check:
        """Return a copy with the command that fixes the problem.

        ``tests/lab/test_advice.py`` must run every kind of command that is passed here.
        """
        return replace(self, command=command).with_commands(command)


class Remedy(NamedTuple):
    """The ``fix`` of a check, and the commands in it."""

    text: str
    commands: tuple[str, ...] = ()


def quoted_command(advice: str) -> str:
    """Extract the command from a remedy. Never pass untrusted text from a node or a task."""
    match = re.search(r"run '(swarm [^']+)'", advice)
    return match[1] if match else ""


def passed(name: str, text: str) -> Check:
    return Check(name=name, status=Status.OK, text=text)


def unknown(name: str, text: str) -> Check:
    return Check(name=name, status=Status.UNKNOWN, text=text)


def warning(name: str, text: str, fix: str, fault: str = "") -> Check:
    return Check(name=name, status=Status.WARNING, text=text, fault=fault, fix=fix)


def note(name: str, text: str, fix: str, fault: str = "") -> Check:
    return replace(warning(name, text, fix, fault), is_note=True)


def failed(name: str, text: str, fix: str, fault: str = "") -> Check:
    return Check(name=name, status=Status.FAILED, text=text, fault=fault, fix=fix)


def first_failure(checks: Iterable[Check]) -> Check | None:
    return next((check for check in checks if check.status is Status.FAILED), None)


def lacks_access(checks: Iterable[Check]) -> bool:
    """Return whether the doctor was not allowed to query the daemon, and so cannot succeed."""
    return any(check.fault == NO_ACCESS for check in checks)
