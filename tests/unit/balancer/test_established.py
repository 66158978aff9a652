"""Which established connections continue, and which are reset."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from agent.balancer.backends import LINGER, SILENT, UNREACHABLE, Backend, BackendTable
from agent.balancer.connections import CHALLENGE_DELAYS
from agent.balancer.established import MAX_ABSENCE, Verdict, judge

FAR = Backend(frontend=ip_address("10.0.1.200"), target=ip_address("10.0.1.12"))
NEAR = replace(FAR, target=ip_address("10.0.1.11"))
LOST = replace(FAR, tier=UNREACHABLE, lost=True)


class Service:
    def __init__(self, far):
        self.backends = BackendTable()
        self.backends.put("far", far, 0)
        self.verdict = Verdict()
        self.route = "cut off"

    def judge(self, now=0):
        """Return the names of the verdict's fields that contain the far backend."""
        routes = SimpleNamespace(
            is_routed=lambda _: self.route is not None, is_cut_off=lambda _: self.route == "cut off"
        )
        self.verdict = judge(self.verdict, self.backends, routes, now, MAX_ABSENCE)
        self.backends.removed.clear()
        names = ("absent", "lost", "returned", "ended")
        return {name for name in names if FAR.target in getattr(self.verdict, name)}


def test_waiting_clients_are_reset_only_if_another_backend_can_take_them():
    service = Service(LOST)
    assert service.judge() == set()
    service.backends.put("near", NEAR, 0)
    assert service.judge() == {"lost"}
    service.backends.put("far", replace(LOST, lost=False), 0)
    assert service.judge() == {"returned"}
    assert service.judge() == set()


@pytest.mark.parametrize("route", ["working", None])
def test_a_backend_that_is_really_removed_is_not_waited_for(route):
    service = Service(FAR)
    service.route = route
    service.backends.remove("far", 0)
    assert service.judge() == {"ended"}


def test_an_absent_backend_is_given_up_while_its_service_can_still_reset_clients():
    service = Service(replace(FAR, tier=SILENT))
    service.backends.remove("far", 0)
    assert service.judge() == {"absent", "lost"}
    service.route = "working"  # Gossip may restore the route before the name.
    assert service.judge(MAX_ABSENCE - 1) == {"absent", "lost"}
    assert service.judge(MAX_ABSENCE) == {"ended"}
    assert service.judge(MAX_ABSENCE) == set()
    assert MAX_ABSENCE + max(CHALLENGE_DELAYS) < LINGER


@pytest.mark.parametrize("is_removed", [False, True])
def test_clients_are_challenged_when_a_new_task_has_the_address(is_removed):
    service = Service(LOST)
    if is_removed:
        service.backends.remove("far", 0)
    service.judge()
    service.backends.put("successor", FAR, 1)
    assert service.judge(1) == {"returned"}
    service.backends.remove("far", 2)
    assert service.judge(2 * MAX_ABSENCE) == set()
