"""Every module loads on this Python, and the tested versions are the ones that we claim."""

import re
import subprocess
import sys
from pathlib import Path

PROJECT = Path(__file__).resolve().parents[2]

IMPORT_ALL = """
import importlib, pkgutil
import agent, manager, swarm, swarmctl

for package in (swarm, swarmctl, manager, agent):
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        if not module.name.endswith("__main__"):
            importlib.import_module(module.name)
"""


def find(pattern, name):
    return re.findall(pattern, (PROJECT / name).read_text(), re.MULTILINE)


def test_every_module_imports_without_a_warning():
    subprocess.run([sys.executable, "-W", "error", "-c", IMPORT_ALL], check=True)


def test_the_claimed_versions_are_the_tested_ones():
    tested = find(r"^python-(3\.\d+) ", "deploy/programs.txt")
    assert find(r"Python :: (3\.\d+)", "pyproject.toml") == tested
    assert find(r'requires-python = ">=(.*)"', "pyproject.toml") == tested[:1]
    for name in ("README.md", "CONTRIBUTING.md", "docs/start/install.md"):
        assert find(r"Python (3\.\d+) to (3\.\d+)", name) == [(tested[0], tested[-1])]
