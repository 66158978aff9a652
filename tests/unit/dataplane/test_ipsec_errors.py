"""Which of the kernel's IPsec drops the doctor reports."""

from __future__ import annotations

from agent.dataplane.kernel.ipsec_errors import TOLERATED, WINDOW, RecentErrors, combine


def causes(*samples: tuple[float, int]) -> list[str]:
    errors = RecentErrors()
    for now, count in samples:
        errors.add(now, {"XfrmInStateSeqError": count, "XfrmInError": 7})
    return [problem.text.partition("(")[2].split()[0] for problem in errors.problems()]


def test_only_growth_beyond_the_alerts_rate_is_reported() -> None:
    assert causes() == causes((0, 9000)) == causes((0, 9000), (30, 9000 + TOLERATED)) == []
    assert causes((0, 9000), (30, 9001 + TOLERATED)) == ["XfrmInStateSeqError"]


def test_a_burst_is_forgotten_after_the_window() -> None:
    burst = ((0, 0), (30, 1000))
    assert causes(*burst, (WINDOW + 29, 1000)) == ["XfrmInStateSeqError"]
    assert causes(*burst, (WINDOW + 30, 1000)) == []


def test_rare_samples_do_not_turn_a_trickle_into_a_problem() -> None:
    assert causes((0, 0), (10 * WINDOW, 10 * TOLERATED)) == []


def test_only_the_hosts_unknown_spis_count_beside_the_namespaces_errors() -> None:
    inside, on_host = ({"XfrmInNoStates": count, "XfrmInError": count} for count in (1, 10))
    assert combine(inside, on_host) == {"XfrmInNoStates": 11, "XfrmInError": 1}
    assert combine({}, {}) == {}
