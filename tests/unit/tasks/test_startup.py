"""A task with the label ``overswarm.health`` starts as a container does under Compose."""

import time
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from agent.engines.health import Health
from agent.runtime.spec import State
from agent.tasks.container import Observed
from agent.tasks.endpoints import task_endpoints
from agent.tasks.own_names import own_hosts
from agent.tasks.startup import MAX_OUTPUT, MIN_PAUSE, Startup
from swarm import model
from swarm.settings.addressing import DISCOVERY
from swarm.settings.compose import CONTAINER_NAME, HealthMode

TASK = model.Task(
    id="t1",
    slot=2,
    service_annotations=model.Annotations(name="shop_web", labels={CONTAINER_NAME: "shop-web"}),
    networks=(
        model.NetworkAttachment(
            network=model.Network(
                id="net", spec=model.NetworkSpec(annotations=model.Annotations(name="lan"))
            ),
            addresses=("10.0.1.7/24",),
            aliases=("web", "a b"),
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


def on_lan(*names):
    return {*names, *(f"{name}.lan" for name in names)}


OWN = on_lan("shop-web-2", "shop_web.2", "web.2", "shop_web.2.t1")
BALANCED = replace(
    TASK,
    endpoint=model.Endpoint(virtual_ips=(model.VirtualIP(network_id="net", addr="10.0.1.2/24"),)),
)


def redirected(task, check="check", taken=(), hostname=""):
    (line,) = own_hosts(task, ["sh", "-c", check], taken, hostname)
    address, *names = line.split()
    assert address == "10.0.1.7"
    return set(names)


def test_a_task_without_a_check_can_listen_on_its_name():
    assert own_hosts(BALANCED, (), ()) == ("10.0.1.7 shop-web-2 web web.lan",)
    assert own_hosts(TASK, (), ()) == (), "with dnsrr, the name lists all tasks"
    assert own_hosts(BALANCED, (), (), "web.example.com", ["NAME=web.example.com"]) == ()
    assert own_hosts(BALANCED, (), (), "front", ["--bind", "web"]) == ("10.0.1.7 web",)


def test_the_own_names_lead_to_the_task():
    names = OWN | on_lan("shop_web", "web")
    assert redirected(BALANCED) == names
    assert redirected(BALANCED, taken=["1.2.3.4 web"]) == names - {"web"}
    assert redirected(BALANCED, hostname="front") == names | {"front.lan"}
    assert redirected(BALANCED, "wget http://web.lan./") == names | {"web.lan."}


@pytest.mark.parametrize("name", sorted(on_lan("web", "shop_web", "tasks.web", "tasks.shop_web")))
def test_round_robin_names_stay_unless_the_check_needs_them(name):
    assert redirected(TASK) == OWN
    assert redirected(TASK, f"ping -h{name.upper()}") == OWN | {name}
    assert name in redirected(BALANCED, f"wget http://{name}/")


def test_early_discovery_keeps_the_names_of_all_tasks():
    early = model.Annotations(name="shop_web", labels={DISCOVERY: "early"})
    names = redirected(replace(TASK, service_annotations=early), "wget tasks.web")
    assert not names & {"web", "tasks.web"}


def test_a_task_has_the_name_of_its_container_under_compose():
    (endpoint,) = task_endpoints(TASK, "c", hostname="front")
    assert endpoint.request.aliases == ("front", "shop-web-2")
