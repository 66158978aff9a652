"""The command line that the histories of services and of containers share."""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from support.lab.releases import PROJECT, Release

from conformance import swarms

PRODUCT = ("agent", "manager", "proto", "swarm", "swarmctl")


def create_parser(description: str, *, seeds: int) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description)
    add = parser.add_argument
    add("--seeds", type=int, default=seeds, help="number of histories")
    add("--first", type=int, default=0, help="seed of the first history")
    add("--only", type=int, nargs="+", metavar="SEED", help="take these seeds instead")
    add("--commit", help="test this commit instead of the working tree")
    add("--judge", action="store_true", help="start no swarm, and judge only the stored runs")
    add("--verbose", action="store_true", help="also print the histories that pass")
    return parser


def chosen_seeds(options: argparse.Namespace) -> Sequence[int]:
    return options.only or range(options.first, options.first + options.seeds)


def product_digest(commit: str | None) -> str:
    """Return a name for the product's code, which changes to tests and documents do not affect."""

    def git(*words: str) -> bytes:
        return subprocess.check_output(["git", *words, "--", *PRODUCT], cwd=PROJECT)

    content = git("ls-tree", commit or "HEAD")
    if not commit:
        content += git("diff", "HEAD")
        for name in git("ls-files", "--others", "--exclude-standard").decode().splitlines():
            content += (PROJECT / name).read_bytes()
    return hashlib.sha256(content).hexdigest()[:12]


@contextlib.contextmanager
def programs_under_test(commit: str | None) -> Iterator[None]:
    """Check Docker's version, and make labs run the daemons of ``commit`` if there is one."""
    if not swarms.can_record():
        sys.exit(f"this needs Docker {swarms.ENGINE} on PATH: run it with make")
    with contextlib.ExitStack() as stack:
        if commit:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            stack.enter_context(Release.extract(commit, folder / "source").daemons())
        yield
