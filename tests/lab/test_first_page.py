"""The commands of ``docs/start/try.md`` work as written."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.docker.mixed import require_engine
from support.lab.labs import clean_lab
from support.manual import example

from swarm.contract import SWARM_LAB

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.release, pytest.mark.timeout(600)]


def test_a_lab_connects_containers_and_runs_a_service():
    require_engine()
    with clean_lab("try") as lab:
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = {**os.environ, "PATH": path, SWARM_LAB: lab.name}

        def run(commands):
            output = subprocess.check_output(["sh", "-ec", commands], env=environment, text=True)
            return output.split()

        assert run(example("lab-up")).count("Ready") == 3
        assert run(example("lab-containers"))[-1] == "web-on-w1"
        assert run(example("lab-service"))[-1] in {"site-1", "site-2", "site-3"}
        run(example("lab-down"))
        assert not lab.state.hosts
