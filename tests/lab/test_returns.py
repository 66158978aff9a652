"""Daemons that return or stall announce exactly the tasks that run."""

import json
import random
import signal
import time
from contextlib import suppress
from functools import partial

import pytest
from support.docker.docker_clients import docker_lab
from support.lab import announced, stalls
from support.lab.cluster import Cluster
from support.lab.published import answers, no_failed_request
from support.waiting import eventually

from swarm.errors import SwarmError
from swarm.timing import STOP_LEASE
from swarmctl.lab import processes
from swarmctl.lab.image import IMAGE

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.interop]

HOSTS = ("m1", "w1")
TASKS = 4
"""Three replicas of ``web``, and ``pinned`` on the worker."""


@pytest.fixture(scope="module")
def hosts():
    with docker_lab("back", *HOSTS) as hosts:
        hosts.form(*HOSTS)
        hosts.docker("m1", "network", "create", "-d", "overlay", "net")
        create = ("service", "create", "-d", "--no-resolve-image", "--network=net")
        server = ("--restart-delay=1s", "--stop-signal=KILL", IMAGE, "httpd", "-f", "-h", "/www")
        on_w1 = "--constraint=node.hostname==w1"
        hosts.docker("m1", *create, "--name=web", "-p", "8080:80", "--replicas=3", *server)
        hosts.docker("m1", *create, "--name=pinned", "-p", "8081:80", on_w1, *server)
        settle(hosts)
        yield hosts


def running(hosts):
    return {name for host in HOSTS for name in announced.task_processes(hosts.engines[host])}


def table(hosts, host):
    """Return a node's names and whether each is a backend; none while its daemon starts."""
    with suppress(SwarmError):
        return sorted((row.name, row.is_backend) for row in announced.table(hosts.lab, host))
    return []


def settle(hosts):
    """Wait until all tasks run, and are the only backends and names on both networks."""

    def problems():
        own = {host: announced.task_processes(hosts.engines[host]) for host in HOSTS}
        names = {name for host in HOSTS for name in own[host]}
        on_ingress = sorted((name, True) for name in names)
        found = [] if len(names) == TASKS else [f"running: {names}"]
        for host in HOSTS:
            # A node without tasks leaves their network.
            wanted = [sorted(2 * on_ingress)] + ([] if own[host] else [on_ingress])
            if (known := table(hosts, host)) not in wanted:
                found.append(f"{host} has {known}, but {names} run")
        return found

    hosts.lab.await_ready("m1", len(HOSTS))
    eventually(problems, [], seconds=120)

    def all_answer():
        # Three requests in a row reach every replica.
        ports = 4 * ["8080/"] + 2 * ["8081/"]
        return all(answers(hosts.lab, host, port) for host in HOSTS for port in ports)

    eventually(all_answer, True)


def stop(lab, host, number):
    stopped = lab.kill(host, number=number)
    eventually(lambda: any(map(processes.start_time, stopped)), False)


def test_a_short_restart_without_a_manager_fails_no_request(hosts):
    lab, before = hosts.lab, running(hosts)
    with no_failed_request(lab, "m1", "8081/"), no_failed_request(lab, "w1", "8080/"):
        with stalls.suspended(processes.find_module(lab.state, "m1", "manager")):
            stop(lab, "w1", signal.SIGTERM)
            lab.start("w1")
            eventually(lambda: len(table(hosts, "w1")), 2 * TASKS)
        settle(hosts)
    assert running(hosts) == before


def test_a_task_that_has_become_unhealthy_is_no_backend_without_a_manager(hosts):
    lab, engine = hosts.lab, hosts.engines["w1"]
    hosts.docker(
        "m1", "service", "create", "-d", "--no-resolve-image", "--name=checked", "-p", "8082:80",
        "--constraint=node.hostname==w1", "--stop-signal=KILL", "--health-cmd=test ! -e /sick",
        "--health-interval=1s", "--health-retries=1", IMAGE, "httpd", "-f", "-h", "/www",
    )  # fmt: skip

    def is_backend():
        rows = (row for host in HOSTS for row in table(hosts, host))
        return [serves for name, serves in rows if name.startswith("checked.")]

    try:
        eventually(is_backend, [True, True])
        container = engine.docker("ps", "-q", "--filter=name=checked").strip()
        sick = engine.process_directory(container) / "root/sick"
        stop(lab, "w1", signal.SIGTERM)
        with stalls.suspended(processes.find_module(lab.state, "m1", "manager")):
            sick.touch()
            lab.start("w1")
            eventually(lambda: table(hosts, "w1"), bool)
            eventually(lambda: any(is_backend()), False)
            sick.unlink()
            eventually(is_backend, [True, True])
    finally:
        hosts.docker("m1", "service", "rm", "checked")
    settle(hosts)


def test_a_standalone_container_that_ends_while_its_engine_hangs_loses_its_name(hosts):
    lab, engine = hosts.lab, hosts.engines["w1"]
    names = ("first", "second", "survivor")
    hosts.docker("m1", "network", "create", "-d", "overlay", "--attachable", "open")
    for host, name in (("m1", "client"), *(("w1", name) for name in names)):
        hosts.docker(host, "run", "-d", f"--name={name}", "--network=open", IMAGE, "sleep", "3600")

    def resolved():
        lookup = ("exec", "client", "nslookup", "-type=a")
        return [
            name for name in names if "Name:" in hosts.engines["m1"].attempt(*lookup, name).stdout
        ]

    eventually(resolved, list(names))
    first, second, _ = map(engine.process_directory, names)
    with engine.paused():
        announced.kill(first)
        eventually(resolved, ["second", "survivor"])
        stop(lab, "w1", signal.SIGTERM)
        announced.kill(second)
        lab.start("w1")
        eventually(resolved, ["survivor"])
    engine.docker("rm", "-f", *names)
    hosts.engines["m1"].docker("rm", "-f", "client")
    settle(hosts)


def test_tasks_that_are_assigned_to_a_node_just_after_it_stalls_move_on(hosts):
    lab, swarm = hosts.lab, partial(Cluster(hosts.lab).swarm, "m1")
    create = ("service", "create", "-d", "--network=net", "--restart-delay=1s")
    services = ("image", "command")

    def states():
        lines = swarm("service", "ps", "--format={{.Node}} {{.CurrentState}}", *services)
        return sorted({tuple(line.split()[:2]) for line in lines.splitlines()})

    before = running(hosts)
    swarm("node", "update", "--availability=pause", "m1")
    swarm(*create, "--replicas=0", "--name=command", "--", "sleep", "3600")
    image = ("--no-resolve-image", "--init", "--stop-grace-period=1h", IMAGE, "sleep", "3600")
    hosts.docker("m1", *create, "--replicas=0", "--name=image", *image)
    with stalls.stalled_data_plane(lab.state.require("w1").pid):
        swarm("service", "scale", "-d", "image=1", "command=1")
        eventually(states, lambda found: {node for node, _ in found} == {"w1"})
        swarm("node", "update", "--availability=active", "m1")
        eventually(states, [("m1", "Running"), ("w1", "Shutdown")], seconds=120)
    lab.await_ready("m1", len(HOSTS))
    eventually(lambda: hosts.engines["w1"].docker("ps", "-aq", "--filter=name=image").strip(), "")
    swarm("service", "rm", *services)
    settle(hosts)
    assert running(hosts) == before


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    ("restarts", "lengths"),
    [
        (3, (0, 1, 2)),
        pytest.param(50, (0, 0, 1, 2, 4, 8, 16, STOP_LEASE), marks=pytest.mark.release),
    ],
)
def test_tasks_that_exit_during_restarts_leave_no_wrong_backend(hosts, restarts, lengths):
    rng, lab = random.Random(restarts), hosts.lab
    for number in range(restarts):
        host = rng.choice(("m1", "w1", "w1"))
        stop_signal = rng.choice((signal.SIGTERM, signal.SIGKILL))
        seconds = rng.choice(lengths) * rng.uniform(0.8, 1.2)
        tasks = announced.task_processes(hosts.engines[host])
        victims = rng.sample(sorted(tasks), min(len(tasks), rng.choice((1, 1, 2))))
        print(f"{number}: {stop_signal.name} for {host}, {seconds:.1f} s, without {victims}")  # noqa: T201
        stop(lab, host, stop_signal)
        for name in victims:
            announced.kill(tasks[name])
        time.sleep(seconds)
        lab.start(host)
        settle(hosts)
    (report,) = json.loads(lab.run("m1", "swarm", "doctor", "--format=json").stdout)
    assert [check["Status"] for check in report["Checks"] if check["Name"] == "backends"] == ["ok"]
