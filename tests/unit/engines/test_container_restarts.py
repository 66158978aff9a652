"""Which stopped containers the agent starts. Those that a user has stopped must stay stopped."""

from datetime import UTC, datetime

import pytest

from agent.engines.plugin import NAME
from agent.engines.restarts import MAX_DOWNTIME, is_due

BOOT, START, LAUNCH, STOP, READY = range(1000, 1500, 100)


def timestamp(seconds):
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%S}.000000001Z"


def container(
    *, policy="unless-stopped", mode="blue", error="", code=143, started=START, finished=STOP
):
    state = {"Status": "exited", "Error": error, "ExitCode": code}
    return {
        "State": state | {"StartedAt": timestamp(started), "FinishedAt": timestamp(finished)},
        "HostConfig": {"RestartPolicy": {"Name": policy}, "NetworkMode": mode},
    }


def starts(details, startup=(LAUNCH, READY), now=READY + 10):
    return is_due(details, startup, booted_at=BOOT, now=now)


def test_a_container_that_a_starting_dockerd_stopped_is_started():
    assert starts(container())
    assert starts(container(code=255))
    assert not starts(container(policy="no"))
    assert not starts(container(policy="on-failure", code=0))


@pytest.mark.parametrize("finished", [LAUNCH - 1, READY + 1])
def test_a_users_stop_is_respected(finished):
    assert not starts(container(finished=finished))


def test_a_stop_that_a_power_failure_interrupted_is_respected():
    assert not starts(container(code=255, started=BOOT - 100))


def test_a_clock_that_is_set_during_the_boot_revives_nothing():
    assert not starts(container(started=BOOT - 200, finished=BOOT - 100), startup=(0, READY))


def test_a_container_that_has_been_down_for_long_stays_down():
    assert starts(container(), now=STOP + MAX_DOWNTIME - 1)
    assert not starts(container(), now=STOP + MAX_DOWNTIME + 1)


@pytest.mark.parametrize("policy", ["always", "unless-stopped"])
def test_only_sidecars_and_our_own_failures_are_retried(policy):
    assert starts(container(policy=policy, mode="container:vpn", error="vpn is not running"))
    assert starts(container(policy=policy, error=f"{NAME}: no manager"), startup=(0, 0))
    assert not starts(container(policy=policy, error="port is already allocated"))


@pytest.mark.parametrize(("copies", "wanted"), [({"blue"}, True), ({"red"}, False)])
def test_a_container_that_missed_its_network_is_started_once_that_is_back(copies, wanted):
    details = container(error=f"network {'a' * 64} not found")
    details["NetworkSettings"] = {"Networks": {"blue": {}}}
    assert is_due(details, (0, 0), booted_at=BOOT, now=READY, copies=copies) is wanted
