"""Runs a command with and without an option, and judges the difference."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from support.options.site import Site

_VARYING = re.compile(
    r"\b[0-9a-z]{25}\b|\b(?=\d*[a-f])[0-9a-f]{12,}\b|\d{4}-\d\d-\d\dT[\d:.]+"
    r'|vxlanid_list": "[\d,]+|"10\.0\.\d+\.|"fd[0-9a-f:]+'
)
"""IDs, times, VNIs and automatic subnets, which differ from run to run."""


class Verdict(StrEnum):
    EFFECT = "effect"
    WARNING = "warning"
    REFUSAL = "refusal"
    IGNORED = "ignored"
    IMPOSSIBLE = "impossible"
    """The mode has nothing that the option could change."""


@dataclass(frozen=True, slots=True)
class Option:
    """How to try an option.

    Attributes:
        value: a value other than the default; empty for a flag.
        shows: a regular expression for the effect. Without one, any difference counts.
        needs: the options without which it means nothing. The run without it has them too.
        had: the options with which the object that it changes is created.
    """

    value: str = ""
    shows: str = ""
    needs: str = ""
    had: str = ""


@dataclass(frozen=True, slots=True)
class Mode:
    """One way to run a command. Its lines are for a :class:`Site`.

    Attributes:
        line: the command, with ``$options`` in the place of the options.
        before: creates what the command changes, with ``$had`` as in :class:`Option`.
        observe: prints what the command can change.
        after: restores the state before ``before``. These lines may fail.
        moot: the options whose wish holds anyway, such as ``--quiet`` where nothing is printed.
        idle: the options that are stored but never used, for which only a warning will do.
        refused: the options that would make it refuse a run with all options.
        unseen: the options whose effect only another mode can observe.
        is_slow: whether CI makes a single run, with all options that have ``shows``.
        is_release: whether it is tried only before a release.
    """

    line: str
    before: Sequence[str] = ()
    observe: Sequence[str] = ()
    after: Sequence[str] = ()
    moot: str = ""
    idle: str = ""
    refused: str = ""
    unseen: str = ""
    is_slow: bool = False
    is_release: bool = False

    def command_line(self, site: Site, options: Mapping[str, Option], needs: str) -> str:
        words = [f"{name}={it.value}" if it.value else name for name, it in options.items()]
        return self.line.replace("$options", " ".join([needs, *words]))


@dataclass(frozen=True, slots=True)
class Command:
    """The modes of a command, and how to try its options.

    Attributes:
        options: by name. Those that are missing get a value by their type.
        setup: lines that create what all modes need.
        teardown: lines that remove it.
        modal: the options that select a mode or that every run needs, and so are in the lines.
        useless: the options that have an effect in no mode.
        needs_engine: whether ``w2`` needs a container engine.
    """

    modes: Mapping[str, Mode]
    options: Mapping[str, Option]
    setup: Sequence[str] = ()
    teardown: Sequence[str] = ()
    modal: str = ""
    useless: str = ""
    needs_engine: bool = False


class Result(NamedTuple):
    """What a run has printed and changed. ``seen`` is everything but warnings."""

    is_refused: bool
    seen: str
    warnings: str


class Trials:
    """Tries options in one mode."""

    def __init__(self, site: Site, mode: Mode) -> None:
        self._site = site
        self._mode = mode
        self._plain: dict[tuple[str, str], Result | None] = {}
        self._is_steady = False
        self.results: dict[str, Result | None] = {}
        """The run on which the verdict on each option rests."""

    def judge(self, options: Mapping[str, Option], *, is_thorough: bool) -> dict[str, Verdict]:
        """Return the verdict on each option."""
        unseen = self._mode.unseen.split()
        options = {name: option for name, option in options.items() if name not in unseen}
        if self._mode.is_slow and not is_thorough:
            names = [name for name in options if name not in self._mode.refused.split()]
            return self._together({name: options[name] for name in names if options[name].shows})
        return {name: self._alone(name, option) for name, option in options.items()}

    def _together(self, options: Mapping[str, Option]) -> dict[str, Verdict]:
        result = self._run(options, "", "")
        assert result is not None
        assert not result.is_refused, result
        self.results |= dict.fromkeys(options, result)
        return {name: self._by_evidence(name, option, result) for name, option in options.items()}

    def _alone(self, name: str, option: Option) -> Verdict:
        plain = self._without(option)
        result = self.results[name] = self._run({name: option}, option.needs, option.had)
        if plain is None or result is None or (plain.is_refused and result.is_refused):
            return Verdict.IMPOSSIBLE
        if result.is_refused:
            return Verdict.REFUSAL
        if option.shows:
            assert not self._shows(option, plain.seen), f"{name} is not needed for {option.shows}"
            return self._by_evidence(name, option, result)
        if plain.is_refused:
            return Verdict.EFFECT
        if result.seen != plain.seen and name not in self._mode.idle.split():
            if not self._is_steady:
                again = self._run({}, option.needs, option.had)
                assert again == plain, "runs differ anyway, so a difference proves nothing"
                self._is_steady = True
            return Verdict.EFFECT
        return Verdict.IGNORED if result.warnings in plain.warnings else Verdict.WARNING

    def _without(self, option: Option) -> Result | None:
        key = option.needs, option.had
        if key not in self._plain:
            self._plain[key] = self._run({}, *key)
        return self._plain[key]

    def _shows(self, option: Option, text: str) -> bool:
        return re.search(self._site.expand(option.shows), text) is not None

    def _by_evidence(self, name: str, option: Option, result: Result) -> Verdict:
        if self._shows(option, result.seen):
            return Verdict.EFFECT
        is_named = re.search(
            re.escape(name.rpartition(".")[2].lstrip("?")) + r"(?![\w-])", result.warnings
        )
        is_reported = is_named or self._shows(option, result.warnings)
        return Verdict.WARNING if is_reported else Verdict.IGNORED

    def _run(self, options: Mapping[str, Option], needs: str, had: str) -> Result | None:
        """Return the result of one run, or None if the mode's object cannot have ``had``."""
        site, mode = self._site, self._mode
        try:
            for line in mode.before:
                output = site.run(line.replace("$had", had))
                if output.is_refused:
                    assert had, f"{line}: {output.err}"
                    return None
            output = site.run(mode.command_line(site, options, needs))
            state = [] if output.is_refused else [site.run(line).out for line in mode.observe]
        finally:
            for line in mode.after:
                site.run(line)
        seen, warnings = [output.out, *state], []
        for line in output.err.splitlines():
            (warnings if line.startswith("Warning") else seen).append(line)
        texts = (_VARYING.sub("", "\n".join(lines)) for lines in (seen, warnings))
        return Result(output.is_refused, *texts)
