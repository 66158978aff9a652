"""The targets of the fuzzer with its findings, and with random and damaged input."""

from __future__ import annotations

import importlib
import random
from collections.abc import Callable
from pathlib import Path

import fuzz
import pytest
from fuzz import corpus, docker_api, docker_files, host, manager, node, rpc

FINDINGS = Path(fuzz.__file__).with_name("findings")


MODULES = (docker_api, docker_files, host, manager, node, rpc)
TARGETS = [each for module in MODULES for each in module.TARGETS]


@pytest.mark.parametrize("rounds", [3, pytest.param(30, marks=pytest.mark.long)])
@pytest.mark.parametrize("target", TARGETS)
def test_bad_input_is_refused(target: Callable[[bytes], None], rounds: int) -> None:
    rng = random.Random(5)
    module = importlib.import_module(target.__module__)
    name = module.__name__.rpartition(".")[2]
    for path in sorted((FINDINGS / f"{name}.{target.__name__}").glob("*")):
        target(path.read_bytes())
    for example in getattr(module, "EXAMPLES", {}).get(target.__name__, ()):
        target(example)
        for _ in range(rounds):
            damaged = bytearray(example)
            damaged[rng.randrange(len(damaged))] = rng.randrange(256)
            target(bytes(damaged))
    for size in range(0, 200, 3):
        target(rng.randbytes(size))


@pytest.mark.long
@pytest.mark.parametrize("target", TARGETS)
def test_the_corpus_crashes_nothing(target: Callable[[bytes], None]) -> None:
    inputs = corpus.load(f"{target.__module__.rpartition('.')[2]}.{target.__name__}")
    assert inputs
    for data in inputs:
        target(data)
