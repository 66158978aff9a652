"""Fuzz a target: ``python -m fuzz MODULE.TARGET SECONDS`` in the directory ``tests``.

This needs atheris, which ``pip install atheris`` installs. :mod:`fuzz.corpus` keeps the inputs that
reach new code. An input that crashes the target is written to the current directory: move it to
``fuzz/findings/MODULE.TARGET``, and fix the parser.
"""

from __future__ import annotations

import importlib
import logging
import sys
from pathlib import Path
from typing import Final

import structlog

from fuzz import corpus

MAX_BYTES: Final = 4096
HANG_SECONDS: Final = 30
"""An input that takes longer is a finding."""
GENERATED: Final = [f"swarm.api.{each}" for each in ("docker", "networkdb", "overswarm")]
"""Has nothing to find, and takes minutes to instrument."""


def main() -> None:
    """Fuzz one target."""
    import atheris  # type: ignore[import-not-found]  # only needed here

    name, seconds = sys.argv[1:]
    module, _, target = name.partition(".")
    with atheris.instrument_imports(include=list(corpus.PACKAGES), exclude=GENERATED):
        targets = importlib.import_module(f"fuzz.{module}")
    run = getattr(targets, target)
    inputs = corpus.unpack(name, getattr(targets, "EXAMPLES", {}).get(target, []))
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    findings = Path(__file__).parent / "findings" / name
    directories = [str(each) for each in (inputs, findings) if each.is_dir()]
    # Long inputs from the start: many messages need them.
    limits = [
        f"-max_total_time={seconds}",
        f"-max_len={MAX_BYTES}",
        "-len_control=0",
        f"-timeout={HANG_SECONDS}",
    ]
    atheris.Setup([sys.argv[0], *limits, *directories], run)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
