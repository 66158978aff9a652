"""The commands that work over SSH import nothing that only Linux has."""

import subprocess
import sys
from pathlib import Path

import grimp
import pytest

from swarmctl.cli.host_calls import CALLS

SCRIPT = Path(__file__).parents[2] / "support/without_linux.py"

HOST_COMMANDS = (
    "swarmctl.cli.admin.daemon",
    "swarmctl.cli.admin.migrate",
    "swarmctl.cli.tools.lab",
    "swarmctl.cli.serve_ssh",
)
"""Modules that may import anything once their commands run."""

LINUX_IMPORTS = (
    ("swarmctl.stack_files.files", "swarm.linux.libc"),  # only if sys.platform is linux
    ("swarm.scheduler.client", "swarm.net.dialer"),  # only for a client certificate
)


def load(*modules):
    command = [sys.executable, "-P", SCRIPT, *modules]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_every_command_loads_with_all_that_it_may_import_later():
    graph = grimp.build_graph(
        "swarm", "swarmctl", "agent", "manager", exclude_type_checking_imports=True, cache_dir=None
    )
    on_hosts = {target.partition(":")[0] for target in CALLS.values()} - {"swarmctl.cli.host_calls"}
    roots = graph.find_descendants("swarmctl.cli") - on_hosts - set(HOST_COMMANDS)
    roots.add("swarm.ssh.relay")
    for module in HOST_COMMANDS:
        graph.remove_module(module)
    for importer, imported in LINUX_IMPORTS:
        graph.remove_import(importer=importer, imported=imported)
    modules = roots.union(*map(graph.find_upstream_modules, roots))
    assert "swarmctl.ui.server" in modules  # imported only by a function

    loaded = load(*sorted(modules))
    assert loaded.returncode == 0, loaded.stderr
    assert "Usage: swarm lab up" in loaded.stdout
    assert "Usage: swarm migrate check" in loaded.stdout


@pytest.mark.parametrize("module", ["swarm.linux.libc", "pyroute2"])
def test_the_simulated_laptop_lacks_linux(module):
    assert "ModuleNotFoundError" in load(module).stderr
