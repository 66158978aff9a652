"""Problems that an agent reports to the operator, each with its remedy in a separate field."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from swarm.errors import HostError

NO_ENCRYPTION: Final = "encrypted networks are refused"
"""The beginning of the problem of a node whose kernel lacks IPsec. Clients recognise it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Problem:
    """A fault or limitation of a node, and the action that fixes it."""

    text: str = ""
    """A description of the problem."""
    remedy: str = ""
    """The action or command that fixes the problem. Empty if nothing needs to be done."""

    def __str__(self) -> str:
        return self.joined(": ")

    def joined(self, separator: str) -> str:
        """Return the description and the remedy as one line, for logs and status messages."""
        if not self.remedy:
            return self.text
        return f"{self.text}{separator}{self.remedy}"


class _StatusMessage(str):  # noqa: SLOT000  # a subclass of str cannot have named slots
    """A one-line message that also carries the problem from which it was built."""

    problem: Problem


def status_message(text: str, remedy: str, separator: str = ": ") -> str:
    """Join a problem and its remedy for Docker's node status, which has only one text field.

    :func:`problem_in` recovers both parts, unless the string has been edited or serialized.
    """
    problem = Problem(text=text, remedy=remedy)
    message = _StatusMessage(problem.joined(separator))
    message.problem = problem
    return message


def problem_in(message: str) -> Problem | None:
    """Return the problem that a status message describes, or None if the message is empty."""
    if isinstance(message, _StatusMessage):
        return message.problem
    return Problem(text=message) if message else None


class FixableHostError(HostError):
    """A host error with a known remedy."""

    def __init__(self, text: str, remedy: str = "") -> None:
        self.problem = Problem(text=text, remedy=remedy)
        super().__init__(self.problem.joined("; "))


def problem_from(error: Exception) -> Problem:
    """Convert an exception to a problem, keeping its remedy if it has one."""
    if isinstance(error, FixableHostError):
        return error.problem
    return Problem(text=str(error))
