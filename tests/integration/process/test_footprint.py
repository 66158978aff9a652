"""Processes that run all the time load large libraries only when they need them."""

import subprocess
import sys

import pytest


@pytest.mark.parametrize("program", ["agent", "manager"])
@pytest.mark.long
def test_a_start_loads_no_rarely_used_library(program: str) -> None:
    code = (
        "import sys; from swarm.process.footprint import prepare; prepare();"
        f"import {program}.daemon;"
        "print(*filter(sys.modules.get, sys.modules))"
    )
    loaded = set(subprocess.check_output([sys.executable, "-c", code], text=True).split())
    assert "grpc" in loaded
    assert not loaded & {"aiohttp", "click", "dns", "importlib.metadata", "pyroute2", "rich"}
