"""The result of a check, which every command of this package prints in the same way."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum


class Status(StrEnum):
    OK = "ok"
    WARNING = "warning"
    """It works, but somebody should look at it."""
    FAILED = "failed"
    UNKNOWN = "unknown"
    """It could not be checked."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Check:
    """The result of one check.

    Attributes:
        name: what was checked.
        status: whether it works.
        text: what was found.
        fault: the kind of problem, if there is one.
        fix: what to do about it.
    """

    name: str
    status: Status
    text: str
    fault: str = ""
    fix: str = ""


def passed(name: str, text: str) -> Check:
    return Check(name=name, status=Status.OK, text=text)


def unknown(name: str, text: str) -> Check:
    return Check(name=name, status=Status.UNKNOWN, text=text)


def warning(name: str, text: str, fix: str, fault: str = "") -> Check:
    return Check(name=name, status=Status.WARNING, text=text, fault=fault, fix=fix)


def failed(name: str, text: str, fix: str, fault: str = "") -> Check:
    return Check(name=name, status=Status.FAILED, text=text, fault=fault, fix=fix)


def first_failure(checks: Iterable[Check]) -> Check | None:
    return next((each for each in checks if each.status is Status.FAILED), None)
