"""The session table."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manager.dispatcher.sessions import (
    ABSENT_PERIODS,
    MAX_HOLD,
    MAX_POSTPONED,
    MISSED_HEARTBEATS,
    ORPHAN_AFTER,
    RATE_LIMIT,
    RATE_WINDOW,
    RECONNECT_PERIODS,
    Sessions,
    heartbeat_period,
)
from swarm.errors import InvalidArgumentError, NotFoundError, UnavailableError
from swarm.presence import Presence, Signal
from swarm.util.durations import SECOND


def expire(sessions, now, *, is_mass_loss=False):
    """Expire the sessions of nodes that are not drained, and want no lease."""
    return sessions.expire(now, lambda: is_mass_loss, lambda _: False, lambda _: False)


def table(seed: int = 7, period: int = 5 * SECOND) -> Sessions:
    return Sessions(random.Random(seed), period=period)


def beat(sessions: Sessions, node: str, second: int) -> None:
    """Continue a node's session."""
    session = sessions.open(node, "", second * SECOND)
    sessions.heartbeat(node, session, second * SECOND)


class TestHeartbeat:
    def test_period_is_five_seconds_give_or_take_half(self) -> None:
        sessions = table()
        session = sessions.open("a", "", 0)
        periods = {sessions.heartbeat("a", session, i) for i in range(200)}
        assert min(periods) >= 4.5 * SECOND
        assert max(periods) <= 5.5 * SECOND
        assert len(periods) > 100

    def test_a_longer_period_applies_before_the_next_heartbeat(self) -> None:
        sessions = table()
        sessions.open("a", "", 0)
        sessions.period = 60 * SECOND
        assert expire(sessions, MISSED_HEARTBEATS * 54 * SECOND - 1) == []
        assert expire(sessions, MISSED_HEARTBEATS * 54 * SECOND) == [("a", Presence.DOWN)]

    def test_three_missed_periods_make_a_node_down_once(self) -> None:
        sessions = table()
        session = sessions.open("a", "", 0)
        period = sessions.heartbeat("a", session, 10)
        deadline = 10 + MISSED_HEARTBEATS * period
        assert expire(sessions, deadline - 1) == []
        assert expire(sessions, deadline) == [("a", Presence.DOWN)]
        assert expire(sessions, deadline + 1) == []
        assert sessions.presence("a") is Presence.DOWN

    def test_a_node_that_sends_heartbeats_never_expires(self) -> None:
        sessions = table()
        session = sessions.open("a", "", 0)
        now = 0
        for _ in range(2000):
            now += sessions.heartbeat("a", session, now)
            assert expire(sessions, now) == []

    def test_a_down_node_must_register_again(self) -> None:
        sessions = table()
        session = sessions.open("a", "", 0)
        expire(sessions, 100 * SECOND)
        with pytest.raises(NotFoundError):
            sessions.heartbeat("a", session, 100 * SECOND)
        assert sessions.open("a", session, 101 * SECOND) != session
        assert sessions.presence("a") is Presence.CONNECTED

    def test_tasks_are_given_up_once_after_a_day_down(self) -> None:
        sessions = table()
        sessions.open("a", "", 0)
        down = 60 * SECOND
        assert expire(sessions, down) == [("a", Presence.DOWN)]
        assert expire(sessions, down + ORPHAN_AFTER - 1) == []
        assert expire(sessions, down + ORPHAN_AFTER) == [("a", Presence.GONE)]
        assert expire(sessions, down + 3 * ORPHAN_AFTER) == []

    def test_unknown_and_wrong_sessions_are_told_apart(self) -> None:
        sessions = table()
        with pytest.raises(NotFoundError):
            sessions.heartbeat("a", "x", 0)
        sessions.open("a", "", 0)
        with pytest.raises(InvalidArgumentError):
            sessions.heartbeat("a", "x", 0)
        with pytest.raises(InvalidArgumentError):
            sessions.require("a", "")


class TestRegistration:
    def test_a_current_session_continues(self) -> None:
        sessions = table()
        first = sessions.open("a", "", 0)
        for moment in range(20):
            assert sessions.open("a", first, moment) == first

    def test_an_unknown_session_gets_a_new_one(self) -> None:
        sessions = table()
        assert sessions.open("a", "from another manager", 0) != "from another manager"

    def test_more_than_three_new_sessions_in_eight_seconds_are_refused(self) -> None:
        sessions = table()
        for _ in range(RATE_LIMIT):
            sessions.open("a", "", 0)
        with pytest.raises(UnavailableError):
            sessions.open("a", "", RATE_WINDOW - 1)
        sessions.open("b", "", RATE_WINDOW - 1)
        sessions.open("a", "", RATE_WINDOW)

    def test_refused_attempts_do_not_extend_the_limit(self) -> None:
        sessions = table()
        for _ in range(RATE_LIMIT):
            sessions.open("a", "", 0)
        for moment in range(1, RATE_WINDOW, SECOND // 3):
            with pytest.raises(UnavailableError):
                sessions.open("a", "", moment)
        sessions.open("a", "", RATE_WINDOW)


@pytest.mark.parametrize(
    ("configured", "nodes", "seconds"),
    [(None, 3, 5), (0, 1000, 5), (SECOND, 3, 1), (5 * SECOND, 3000, 15), (30 * SECOND, 3000, 30)],
)
def test_nodes_of_a_large_fleet_send_fewer_heartbeats(
    configured: int | None, nodes: int, seconds: int
) -> None:
    assert heartbeat_period(configured, nodes) == seconds * SECOND


class TestTakeover:
    def test_nodes_have_six_periods_to_reconnect(self) -> None:
        sessions = table()
        for node in "abc":
            sessions.expect(node, 0)
        sessions.open("c", "old", 1)
        assert expire(sessions, ABSENT_PERIODS * 5 * SECOND - 1) == []
        absent = [("a", Presence.AWAITED), ("b", Presence.AWAITED)]
        assert expire(sessions, ABSENT_PERIODS * 5 * SECOND) == absent
        beat(sessions, "c", 29)
        assert expire(sessions, RECONNECT_PERIODS * 5 * SECOND - 1) == []
        sessions.open("a", "old", 12 * SECOND)
        beat(sessions, "a", 29)
        assert expire(sessions, RECONNECT_PERIODS * 5 * SECOND) == [("b", Presence.DOWN)]

    @pytest.mark.parametrize(("last_return", "absent_at"), [(8, 9), (100, MISSED_HEARTBEATS * 5)])
    def test_no_node_is_absent_while_others_return_in_quick_succession(
        self, last_return: int, absent_at: int
    ) -> None:
        sessions = table()
        for number in range(100):
            sessions.expect(str(number), 0)
        for second in range(1, absent_at + 1):
            if second <= last_return:
                sessions.open(str(second), "", second * SECOND)
            expired = expire(sessions, second * SECOND)
            assert (("0", Presence.AWAITED) in expired) == (second == absent_at)

    def test_no_node_is_down_while_others_still_return(self) -> None:
        sessions = table()
        for number in range(100):
            sessions.expect(str(number), 0)
        expire(sessions, 5 * SECOND)
        for number in range(99):
            now = (number + 1) * 2 * SECOND
            sessions.open(str(number), "", now)
            down = [node for node, state in expire(sessions, now) if state is Presence.DOWN]
            assert "99" not in down
        assert ("99", Presence.DOWN) in expire(sessions, (99 * 2 + 15) * SECOND)

    def test_joining_nodes_do_not_give_a_dead_one_more_time(self) -> None:
        sessions = table()
        sessions.expect("dead", 0)
        expire(sessions, 5 * SECOND)
        for second in range(6, 30):
            sessions.expect_new(str(second), second * SECOND)
            sessions.open(str(second), "", second * SECOND)
        assert ("dead", Presence.DOWN) in expire(sessions, 30 * SECOND)

    def test_no_node_is_down_while_the_manager_is_too_busy_to_hear_it(self) -> None:
        sessions = table()
        sessions.open("a", "", 0)
        for second in range(10, 60, 10):
            sessions.postpone(second * SECOND)
            assert expire(sessions, second * SECOND + 9) == []
        assert expire(sessions, 65 * SECOND) == [("a", Presence.DOWN)]

    def test_a_manager_that_is_busy_for_ever_does_not_hide_dead_nodes(self) -> None:
        """Anybody who reaches its port can keep it busy."""
        sessions = table()
        deadline = 10 + MISSED_HEARTBEATS * sessions.heartbeat("a", sessions.open("a", "", 0), 10)
        down = []
        for now in range(deadline, deadline + 2 * MAX_POSTPONED, SECOND):
            sessions.postpone(now)
            down += [now for _ in expire(sessions, now)]
        assert down == [deadline + MAX_POSTPONED]

    def test_a_connected_node_is_not_expected_again(self) -> None:
        sessions = table()
        session = sessions.open("a", "", 0)
        sessions.expect("a", 1)
        sessions.heartbeat("a", session, 2)

    def test_nodes_that_were_already_down_expire_after_a_day(self) -> None:
        sessions = table()
        sessions.expect("a", 0, Presence.DOWN)
        assert expire(sessions, ORPHAN_AFTER) == [("a", Presence.GONE)]

    def test_a_removed_node_is_forgotten(self) -> None:
        sessions = table()
        session = sessions.open("a", "", 0)
        sessions.forget("a")
        assert expire(sessions, ORPHAN_AFTER) == []
        with pytest.raises(NotFoundError):
            sessions.require("a", session)


@given(
    st.lists(
        st.tuples(
            st.sampled_from(["open", "beat", "forget", "wait"]),
            st.sampled_from("abc"),
            st.integers(0, 20),
        ),
        max_size=60,
    )
)
def test_a_node_is_down_exactly_when_its_last_heartbeat_is_too_old(
    steps: list[tuple[str, str, int]],
) -> None:
    """Compared with a simple table of deadlines."""
    sessions = table(period=5 * SECOND)
    held: dict[str, str] = {}
    deadlines: dict[str, int] = {}
    now = 0
    for kind, node, seconds in steps:
        now += seconds * SECOND
        expected = {each for each, when in deadlines.items() if when <= now}
        assert {each for each, state in expire(sessions, now) if state is Presence.DOWN} == expected
        for each in expected:
            del deadlines[each], held[each]
        if kind == "open":
            try:
                held[node] = sessions.open(node, held.get(node, ""), now)
            except UnavailableError:
                continue
        elif kind == "forget":
            sessions.forget(node)
            held.pop(node, None)
            deadlines.pop(node, None)
            continue
        elif node not in held:
            continue
        deadlines[node] = now + MISSED_HEARTBEATS * sessions.heartbeat(node, held[node], now)


def test_a_held_node_may_be_silent_until_its_next_session_or_the_limit() -> None:
    sessions = table()
    for node in "ab":
        beat(sessions, node, 0)
        sessions.hold(node, 0)
    assert expire(sessions, 100 * SECOND) == []
    beat(sessions, "a", 100)
    assert expire(sessions, MAX_HOLD - 1) == [("a", Presence.DOWN)]
    assert expire(sessions, MAX_HOLD) == [("b", Presence.DOWN)]


def test_a_stopped_daemon_is_no_part_of_a_mass_loss() -> None:
    sessions = table()
    sessions.open("a", "", 0, Signal.STOP)
    sessions.hold_until("a", 45 * SECOND)
    assert expire(sessions, 44 * SECOND, is_mass_loss=True) == []
    assert expire(sessions, 45 * SECOND, is_mass_loss=True) == [("a", Presence.DOWN)]
