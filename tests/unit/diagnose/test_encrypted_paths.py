"""Findings about the encrypted paths between nodes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from swarm.reports.facts import ProbeFacts
from swarmctl.diagnose.paths.encryption import judge_encrypted_paths

WORKS = ProbeFacts(answered=True, encryption="esp-in-udp")
LOST = replace(WORKS, encrypted_loss="all")


def test_working_paths_are_counted_by_format():
    probes = {("a", "b"): WORKS, ("b", "a"): WORKS, ("a", "c"): replace(WORKS, encryption="esp")}
    (check,) = judge_encrypted_paths(probes)
    assert check.status == "ok"
    assert "(IP protocol 50) between 1 pair of nodes, ESP in UDP between 1 pair" in check.text
    assert not list(judge_encrypted_paths({("a", "b"): ProbeFacts(answered=True)}))


@pytest.mark.parametrize(
    ("probe", "status", "words"),
    [
        (LOST, "failed", "not only VXLAN"),
        (replace(LOST, encryption="esp"), "failed", "allow IP protocol 50 from a to b"),
        (replace(LOST, encryption="esp"), "failed", "own IPsec in transport mode"),
        (replace(LOST, drops=("rule 7",)), "failed", "on a, rule 7 drops it"),
        (replace(LOST, encrypted_loss="large"), "failed", "full-size ones get lost"),
        (replace(LOST, encryption="pending"), "failed", "UDP 7946"),
        (replace(WORKS, encryption="upgrading"), "warning", "next reboot"),
        (replace(WORKS, encryption="upgrading"), "warning", "not only VXLAN"),
        (replace(WORKS, encryption="upgrading", answered=False), "warning", "data path port"),
        (replace(WORKS, answered=False), "unknown", "not tested"),
    ],
)
def test_a_problem_is_reported_once_for_each_receiver(probe, status, words):
    (check,) = judge_encrypted_paths({("a", "b"): probe, ("c", "b"): probe, ("b", "a"): WORKS})
    assert check.status == status
    assert words in check.text + check.fix
    assert check.text.endswith("from 1 more)")
