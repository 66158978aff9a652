"""A task with the label ``overswarm.health`` starts as a container does under Compose."""

import time
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from agent.runtime.spec import State
from agent.tasks.container import Observed
from agent.tasks.endpoints import task_endpoints
from agent.tasks.health import Health
from agent.tasks.startup import MAX_OUTPUT, MIN_PAUSE, Startup, own_hosts
from swarm import model
from swarm.settings.compose import CONTAINER_NAME, HealthMode

TASK = model.Task(
    id="t1",
    slot=2,
    service_annotations=model.Annotations(name="shop_web", labels={CONTAINER_NAME: "shop-web"}),
    networks=(
        model.NetworkAttachment(
            network=model.Network(id="net"), addresses=("10.0.1.7/24",), aliases=("web", "a b")
        ),
    ),
)


def judge(startup, status, *failed_at, output="refused"):
    """Judge a container whose latest checks have failed at these times. Two failures count."""
    log = [
        {"Start": datetime.fromtimestamp(at, UTC).isoformat(), "ExitCode": 1, "Output": output}
        for at in failed_at
    ]
    health = Health(
        {
            "Config": {"Healthcheck": {"Test": ["CMD", "check"], "Retries": 2}},
            "State": {"Health": {"Status": status, "FailingStreak": len(log), "Log": log}},
        }
    )
    observed = Observed(
        state=State.RUNNING,
        container_id="c",
        healthy=health.is_healthy,
        unhealthy=health.has_failed,
    )
    return startup.judge(observed, health)


@pytest.mark.parametrize("mode", HealthMode)
def test_only_a_strict_start_ends_after_its_retries(mode):
    startup = Startup(TASK, mode)
    observed = judge(startup, "unhealthy", 1, 2)
    assert (observed.healthy, observed.unhealthy) == (False, mode is HealthMode.STRICT)
    assert observed.health_output == "refused"
    assert 0 <= startup.seconds_until_check() <= MIN_PAUSE


def test_a_task_that_has_been_healthy_is_replaced():
    startup = Startup(TASK, HealthMode.PATIENT)
    assert judge(startup, "healthy").healthy
    assert startup.seconds_until_check() is None
    later = time.time() + 60
    assert judge(startup, "unhealthy", later, later + 1).unhealthy
    startup.reset()
    assert not judge(startup, "unhealthy", later, later + 1).unhealthy


def test_failures_from_before_the_first_success_do_not_count():
    status = model.TaskStatus(state=model.TaskState.RUNNING, timestamp=100 * 10**9)
    startup = Startup(replace(TASK, status=status), HealthMode.PATIENT)
    assert judge(startup, "unhealthy", 98, 99, 101).healthy
    assert startup.seconds_until_check() == 30  # The engine sends no event for the next failure.
    assert judge(startup, "unhealthy", 98, 99, 101, 102).unhealthy


def test_the_output_is_limited():
    output = judge(Startup(TASK, HealthMode.PATIENT), "starting", 1, output="x" * 4000 + "end")
    assert output.health_output == "x" * (MAX_OUTPUT - 3) + "end"


def test_the_own_names_lead_to_the_task():
    endpoint = model.Endpoint(virtual_ips=(model.VirtualIP(network_id="net", addr="10.0.1.2/24"),))
    balanced = replace(TASK, endpoint=endpoint)
    assert own_hosts(balanced, ["check"], []) == ("10.0.1.7 shop_web web shop-web-2",)
    assert own_hosts(balanced, ["check"], ["1.2.3.4 web"]) == ("10.0.1.7 shop_web shop-web-2",)


def test_round_robin_names_stay_unless_the_check_needs_them():
    assert own_hosts(TASK, ["check"], []) == ("10.0.1.7 shop-web-2",)
    assert own_hosts(TASK, ["wget", "http://web/"], []) == ("10.0.1.7 web shop-web-2",)


def test_a_task_has_the_name_of_its_container_under_compose():
    (endpoint,) = task_endpoints(TASK, "c", hostname="front")
    assert endpoint.request.aliases == ("front", "shop-web-2")
