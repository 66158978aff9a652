"""``python -m kernel.demo``: the encrypted demo under Debian's stock kernel, in an emulator."""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from kernel import machine

TIMEOUT = 2000
"""Seconds without output after which the guest counts as hung."""


def main() -> int:
    """Boot, show what the demo says, and end as it ended."""
    _say("booting Debian's stock kernel under emulation; this takes some minutes\n")
    with tempfile.TemporaryDirectory(prefix="swarm-kernel-") as folder:
        try:
            done = machine.run(
                [sys.executable, "-m", "kernel.quick"],
                cache=machine.prepare(),
                share=Path(folder),
                timeout=TIMEOUT,
                cores=min(2, os.cpu_count() or 1),
                say=_say,
            )
        except machine.UnavailableError as error:
            sys.stderr.write(f"Error: {error}\n")
            return 1
    if done.status is None:
        sys.stderr.write(f"the machine ended without an answer: {done.console[-2000:]}\n")
        return 1
    _say(f"({done.seconds:.0f} s in the emulated machine)\n")
    return done.status


def _say(text: str) -> None:
    sys.stdout.write(text)
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
