"""Random clusters behave as the model says. ``make combinations`` tries more seeds."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from agent.fastpath import underlay

pytestmark = pytest.mark.long

PASSING = ("container", "virtual", "ingress", "ingress port", "host port", "outside", "gateway")
EXPECTED = {
    *(f"{kind}: {outcome}" for kind in PASSING for outcome in ("passes", "refused")),
    *("multicast: passes", "other network: dropped", "name: answered", "name: unknown"),
    *("flow: allowed", "flow: audited", "flow: refused", "trace: passes", "trace: fails"),
    *(f"doctor: {check} ok" for check in ("tasks", "published", "overlay", "names", "outbound")),
    "doctor: names an unreachable service",
    *("broken: closed published ports", "broken: forward filter on a host"),
    "tunnel: sealed, udp",
    *(("tunnel: sealed, tcp", "tunnel: skipped, tcp") if underlay.has_tcx() else ()),
    *(
        f"fast path: {kind}, {where}"
        for kind in ("container", "virtual", "ingress port")
        for where in ("one node", "two nodes")
    ),
}


@pytest.mark.timeout(600)
def test_packets_traces_flows_and_the_doctor_agree_with_the_model():
    command = [sys.executable, "-m", "netns.combinations", "--seeds", "42", "--step", "3"]
    command += ["--doctor", "0.1"]  # four seeds, of which two break something
    done = subprocess.run(
        command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert {kind for kind, count in json.loads(done.stdout).items() if count} >= EXPECTED
