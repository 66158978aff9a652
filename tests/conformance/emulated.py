"""Records a scenario on Docker under an emulated stock kernel, for machines without IPVS."""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path

from kernel import machine
from kernel.test_engine import prepare_kernel

from conformance import swarms
from conformance.scenario import Scenario, Step, load

SECONDS = 1800
PATIENCE = 120
"""Guest seconds to wait for each part of the set-up. Outcomes have the same time as elsewhere."""


def record(scenario: Scenario, share: Path) -> list[tuple[Step, list[str]]]:
    """Return Docker's output for each step. ``share`` is an empty directory."""
    result = machine.run(
        [sys.executable, "-m", "conformance.emulated", str(scenario.path)],
        cache=machine.prepare(),
        share=share,
        environment={"PATIENCE": str(PATIENCE), "TRAEFIK": swarms.traefik()},
        timeout=SECONDS,
        slow_clock=True,  # or Docker's own timeouts would decide the outcomes
    )
    assert result.status == 0, f"{result.console[-2000:]}\n{result.output[-4000:]}"
    outputs = json.loads((share / "outputs.json").read_text())
    return list(zip(scenario.steps, outputs, strict=True))


def _record_in_guest(scenario: Scenario) -> None:
    prepare_kernel()
    with swarms.hosts(scenario.hosts, docker=True) as hosts:
        results = hosts.play(scenario, Path(tempfile.mkdtemp()), recording=True)
    Path("/run/out/outputs.json").write_text(json.dumps([output for _, output in results]))


if __name__ == "__main__":
    _record_in_guest(load(Path(sys.argv[1])))
