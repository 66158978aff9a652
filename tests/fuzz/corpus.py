"""Inputs that have reached new code. The fuzzer continues from them, and the tests repeat them.

``python -m fuzz.corpus`` in ``tests`` adds what the fuzzer has found since, and minimises the
result. ``inputs`` has one file per target, with one input per line in Base64.
"""

from __future__ import annotations

import base64
import hashlib
import importlib
import logging
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

import structlog

SAVED: Final = Path(__file__).with_name("inputs")
WORKING: Final = Path("/tmp/overswarm-fuzz")
"""Has a directory for each target, to which the fuzzer adds files."""
MAX_BYTES: Final = 500_000
"""Limit for the saved inputs and the findings together."""
PACKAGES: Final = ("agent", "manager", "swarm", "swarmctl")


def load(target: str) -> list[bytes]:
    """Return the saved inputs of ``MODULE.TARGET``."""
    path = SAVED / f"{target}.b64"
    return [*map(base64.b64decode, path.read_bytes().split())] if path.exists() else []


def unpack(target: str, examples: list[bytes]) -> Path:
    """Put the saved inputs and examples into the fuzzer's directory, and return it."""
    directory = WORKING / target
    directory.mkdir(parents=True, exist_ok=True)
    for data in (*examples, *load(target)):
        (directory / hashlib.sha1(data).hexdigest()).write_bytes(data)  # as the fuzzer names it
    return directory


def minimise(target: Callable[[bytes], None], inputs: Iterable[bytes]) -> list[bytes]:
    """Return a subset of the inputs with the same branch coverage, preferring short ones."""
    branches = {data: _branches(target, data) for data in sorted(inputs)}
    missing = set().union(*branches.values())
    kept = []
    while missing:
        best = max(branches, key=lambda data: len(branches[data] & missing) / (len(data) + 20))
        missing -= branches.pop(best)
        kept.append(best)
    return kept


def _branches(target: Callable[[bytes], None], data: bytes) -> set[tuple[str, int, int]]:
    """Return the pairs of consecutive lines that the target executes."""
    taken = set()

    def enter(frame, *_):
        module, last = frame.f_globals.get("__name__", ""), 0
        if module.partition(".")[0] not in PACKAGES:
            return None

        def step(frame, *_):
            nonlocal last
            taken.add((module, last, frame.f_lineno))
            last = frame.f_lineno
            return step

        return step

    previous = sys.gettrace()
    sys.settrace(enter)
    try:
        target(data)
    finally:
        sys.settrace(previous)
    return taken


def save(names: Iterable[str]) -> None:
    """Merge the fuzzer's inputs of these targets into the saved ones."""
    for name in names:
        module, _, function = name.partition(".")
        target = getattr(importlib.import_module(f"fuzz.{module}"), function)
        inputs = {*load(name), *(path.read_bytes() for path in (WORKING / name).glob("*"))}
        lines = [base64.b64encode(data) + b"\n" for data in minimise(target, inputs - {b""})]
        (SAVED / f"{name}.b64").write_bytes(b"".join(sorted(lines)))


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    save(sys.argv[1:] or [path.name for path in WORKING.glob("*")])
