"""Compares our figures with Docker's under cgroup v2, in a kernel that lacks one controller."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest
from support.docker.mixed import engine_lab, engines_in
from support.docker.stats import numbers
from support.waiting import eventually

from agent.diagnostics.stats import measure
from swarmctl.lab.engine import IMAGE
from swarmctl.lab.processes import TIMEOUT_FACTOR
from swarmctl.stats import figures

pytestmark = [pytest.mark.timeout(900), pytest.mark.release]

KERNEL_OPTIONS = ("cgroup_disable=pids",)
LOAD = "dd if=/dev/zero of=/dev/shm/held bs=1M count=20; while :; do :; done"


def test_the_figures_agree_with_docker_stats(tmp_path: Path, record_property) -> None:
    assert Path("/sys/fs/cgroup/cgroup.controllers").exists()
    with engine_lab("kern") as lab:
        lab.build(["m1"])
        with engines_in(lab, ("d1",), tmp_path) as engines:

            def docker(*words: str) -> str:
                return engines["d1"].docker(*words, timeout=20 * TIMEOUT_FACTOR).strip()

            limits = ("--cpus=0.2", "--memory=64m", "--network=none", "--stop-signal=KILL")
            container = docker("run", "-d", *limits, IMAGE, "sh", "-c", LOAD)

            def both():
                theirs = json.loads(docker("stats", "--no-stream", "--format={{json .}}"))
                (ours,) = asyncio.run(measure({"task": container}, None, interval=1))
                return figures(ours), theirs

            def is_loaded(row) -> bool:
                is_busy = numbers(row["CPUPerc"]) == [pytest.approx(20, abs=3)]
                return is_busy and numbers(row["MemUsage"])[0] > 20 * 2**20

            ours, theirs = eventually(both, lambda rows: all(map(is_loaded, rows)), seconds=15)
    record_property("figures", f"{ours} {theirs}")
    for field in ("MemUsage", "MemPerc", "NetIO", "BlockIO"):
        assert numbers(ours[field]) == pytest.approx(numbers(theirs[field]), rel=0.03), field
    assert (ours["CPULimit"], ours["PIDs"]) == ("20%", "unknown")
