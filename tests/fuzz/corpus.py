"""Inputs that have reached new code. The fuzzer continues from them, and the tests repeat them.

``python -m fuzz.corpus`` in ``tests`` saves what the fuzzer has found since: one file per target in ``inputs``, with one
input per line in Base64.
"""

from __future__ import annotations

import base64
import hashlib
from pathlib import Path
from typing import Final

SAVED: Final = Path(__file__).with_name("inputs")
WORKING: Final = Path("/tmp/overswarm-fuzz")
"""Has a directory for each target, to which the fuzzer adds files."""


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


def save() -> None:
    for directory in WORKING.iterdir():
        lines = {base64.b64encode(path.read_bytes()) + b"\n" for path in directory.iterdir()}
        (SAVED / f"{directory.name}.b64").write_bytes(b"".join(sorted(lines)))


if __name__ == "__main__":
    save()
