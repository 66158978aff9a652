"""``swarm lab demo --encrypted`` under the stock kernel."""

from __future__ import annotations

import re

import pytest
from kernel.quick import run_demo


@pytest.mark.release
@pytest.mark.timeout(1200)
def test_the_encrypted_demo_shows_esp_and_nothing_else(capsys: pytest.CaptureFixture[str]) -> None:
    """Covers managers' keys, a capture, forged frames, three rotations and a dead agent."""
    status = run_demo()
    output, errors = capsys.readouterr()
    print(output)  # noqa: T201  # for the guest's report
    assert status == 0, output[-3000:] + errors
    seen = re.findall(
        r"packets of w1: (\d+) encrypted, (\d+) unencrypted of net1, (\d+) unencrypted of net2",
        " ".join(output.split()),
    )
    assert len(seen) == 3
    assert all(int(esp) > 0 and int(clear) == 0 for esp, clear, _ in seen)
    assert int(seen[0][2]) > 0, "the capture sees what is in clear"
    assert "net1 accepted 0 packets, net2 accepted 20" in output
