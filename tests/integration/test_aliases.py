"""The import paths of 0.1.0 lead to the modules that replaced them."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from swarm import aliases


def _python(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, *words], capture_output=True, text=True, check=False)


def test_an_old_path_is_the_same_module_and_warns():
    # Only these packages were once part of "swarm".
    old = [
        re.sub(r"^swarmctl\.(?=cli|diagnose|engineapi|lab\.|ui)", "swarm.", name)
        for name in aliases.MOVED
    ]
    old += ["swarm.cli.main", "swarm.lab.cluster"]
    program = """if True:
        import importlib, sys, warnings
        for old, new in zip(sys.argv[1::2], sys.argv[2::2]):
            with warnings.catch_warnings(record=True) as seen:
                warnings.simplefilter("always")
                module = importlib.import_module(old)
            assert module is importlib.import_module(new) and module.__name__ == new, old
            assert f"{old} is deprecated; import {new}" in [str(w.message) for w in seen], old
    """
    pairs = [word for name in old for word in (name, aliases.current_path(name))]
    result = _python("-c", program, *pairs)
    assert result.returncode == 0, result.stderr


def test_modules_and_renamed_classes_can_be_imported_from_their_old_packages():
    result = _python(
        "-c",
        "from swarm.engineapi import client; from swarm import template, cli;"
        "from swarm.turns import Turns; from swarm.identity.places import Places;"
        "print(client.__name__, template.__name__, cli.__name__, Turns.__name__, Places.__name__)",
    )
    assert result.stdout.split() == [
        *("swarm.docker.client", "swarm.docker.template", "swarmctl.cli"),
        *("Pacer", "ConnectionLimiter"),
    ]
    assert "<string>:1: DeprecationWarning: swarm.turns is deprecated" in result.stderr


@pytest.mark.long
def test_old_paths_run_as_programs():
    assert "service" in _python("-m", "swarm.cli.main", "--help").stdout
    assert "--daemon" in _python("-m", "swarm.engineapi", "--help").stdout


def test_a_module_that_never_existed_is_not_found():
    assert "No module named 'swarm.cli.nothing'" in _python("-c", "import swarm.cli.nothing").stderr


@pytest.mark.parametrize(
    "old", ["agent.runtime.shims", "manager.process.garbage", "swarmctl.cli.ports"]
)
def test_an_old_path_can_be_the_first_import(old):
    result = _python("-c", f"import {old}")
    assert result.returncode == 0, result.stderr
