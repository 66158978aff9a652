"""What the diagnostic commands say about an encrypted network between real daemons."""

from __future__ import annotations

import json

import pytest
from kernel.encrypted_lab import EncryptedLab
from kernel.test_engine import CALL_SECONDS
from support.lab.labs import clean_lab

from swarmctl.lab.hosts import port_name

BLOCK = """table inet site { chain in { type filter hook input priority 0
udp dport 4789 @th,64,1 1 drop; }; }
"""


@pytest.mark.release
@pytest.mark.timeout(1200)
def test_all_commands_name_blocked_encryption(monkeypatch, record_property):
    monkeypatch.setattr("swarm.client.CALL_TIMEOUT", CALL_SECONDS)
    with clean_lab("espdoc") as lab:
        lab.build(("m1", "w1"))
        site = EncryptedLab(lab)
        for host in ("m1", "w1"):
            site.start_container(host)
        site.await_connection()
        report = lab.run("m1", "swarm", "doctor", "--format", "json", timeout=300).stdout
        checks = {check["Name"]: check for check in json.loads(report)[0]["Checks"]}
        assert checks["encryption"]["Text"].endswith("ESP in UDP between 1 pair of nodes")
        assert "xfrm_stat" not in report
        site.on_the_wire("m1", f"udp dport 4789 dup to {port_name('w1')}")
        assert site.ping("m1", "w1", count=40) == 40
        site.on_the_wire("m1", "")
        shown = lab.run("m1", "swarm", "doctor", timeout=300).stdout
        assert "w1: IPsec has dropped more than 30 packets" in " ".join(shown.split())
        assert "XfrmInStateSeqError" in shown
        site.sh("w1", "nft -f -", BLOCK)
        for command in (["doctor"], ["trace", "boxm1", "boxw1"], ["connectivity"]):
            result = lab.run("m1", "swarm", *command, timeout=300)
            record_property(command[0], result.stdout)
            assert "ESP in UDP from m1 to w1 gets lost" in result.stdout, result.stderr
            assert result.returncode == 1
