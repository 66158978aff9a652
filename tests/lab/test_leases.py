"""Daemons that are stopped or locked, for less and for more time than their lease."""

import time

import pytest
from support.docker.docker_clients import docker_lab
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.lab.published import answers, no_failed_request
from support.lab.releases import LAST, Release, downgrade, stop, upgrade
from support.waiting import eventually

from swarm.timing import STOP_LEASE
from swarmctl.lab.image import IMAGE

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.release, pytest.mark.timeout(600)]

MANAGERS = ("m1", "m2", "m3")
TASKS = ("service", "ps", "--format", "{{.Node}} {{.CurrentState}}")
CREATE = ("service", "create", "-d", "--no-resolve-image", "--network", "net", "--name")
SHELL = (IMAGE, "sh", "-c")
SERVER = (*SHELL, "trap 'sleep 2; exit 0' USR1; httpd -f -h /www & wait")
HOST_SERVER = ("-p", "8080:8000", "--", "busybox", "httpd", "-f", "-p", "8000", "-h", "/etc")


def states(output):
    return sorted(" ".join(line.split()[:2]) for line in output.splitlines())


@pytest.mark.interop
@pytest.mark.parametrize("lease", ["5m", "45s"])
def test_a_restart_disturbs_nothing_but_a_locked_manager_gives_up_its_tasks(lease):
    """With the longer lease, the first part does not depend on how fast the daemon starts."""
    with docker_lab("lease", *MANAGERS) as hosts:
        lab, docker = hosts.lab, hosts.docker
        lab.state.config("m1").write_text(f'stop-lease = "{lease}"\n')
        upgrade(lab, "m1")
        lab.state.config("m1").unlink()
        hosts.form("m1")
        docker("m1", "network", "create", "-d", "overlay", "net")
        options = ("--stop-signal=USR1", "--restart-condition=on-failure", "--restart-delay=3s")
        on_m1 = "--constraint=node.hostname==m1"
        docker("m1", *CREATE, "web", *options, "-p", "8080:80", *SERVER)
        docker("m1", *CREATE, "pinned", *options, on_m1, "-p", "8081:80", *SERVER)
        eventually(lambda: states(docker("m1", *TASKS, "web", "pinned")), ["m1 Running"] * 2)
        for host in MANAGERS[1:]:
            lab.join(host, lab.state.require("m1").address, lab.tokens("m1")["manager"])
        roles = ("node", "ls", "--format", "{{.Status}} {{.ManagerStatus}}")
        healthy = ["Ready Leader", "Ready Reachable", "Ready Reachable"]
        eventually(lambda: states(docker("m2", *roles)), healthy)

        docker("m1", *CREATE, "crashing", *options, on_m1, *SHELL, "exit 1")
        with no_failed_request(lab, "m2", "8080/"):
            stop(lab, "m1")  # the leader
            back_at = time.monotonic() + 30
            eventually(lambda: lab.run("m2", "docker", *roles).stdout, lambda it: "Leader" in it)
            docker("m2", *CREATE, "job", "--mode=replicated-job", "--replicas=2", *SHELL, "exit 0")
            time.sleep(max(back_at - time.monotonic(), 0))
            lab.start("m1")
            eventually(lambda: states(docker("m2", *roles)), healthy)
        assert states(docker("m2", *TASKS, "web", "pinned")) == ["m1 Running"] * 2
        eventually(lambda: docker("m2", *TASKS, "job"), lambda it: it.count("Complete") == 2)
        docker("m2", "service", "rm", "crashing", "job")

        def inspect(host, field):
            engine = hosts.engines[host]
            container = engine.docker("ps", "-aq", "-f", "name=^web").strip()
            return engine.docker("inspect", "-f", f"{{{{.State.{field}}}}}", container).strip()

        docker("m2", "node", "update", "--availability=pause", "m3")
        docker("m1", "swarm", "update", "--autolock")
        key = docker("m1", "swarm", "unlock-key", "-q")
        process = hosts.engines["m1"].process_directory(docker("m1", "ps", "-qf", "name=^web"))
        with no_failed_request(lab, "m2", "8081/"):
            upgrade(lab, "m1")
            lab.kill("m1")  # The orders pass from a locked daemon to its keeper, and on.
            lab.start("m1")
            eventually(lambda: lab.run("m2", "docker", *TASKS, "web").stdout.count("m2 Run"), 1)
            assert not process.exists()
            eventually(lambda: answers(lab, "m2", "8080/"), bool)
        docker("m1", "swarm", "unlock", stdin=key)
        eventually(lambda: states(docker("m2", *TASKS, "web")), ["m1 Shutdown", "m2 Running"])
        assert inspect("m1", "ExitCode") == "0", "it had its stop signal and its grace period"
        eventually(lambda: states(docker("m2", *TASKS, "pinned")), ["m1 Running"])


@pytest.mark.interop
@pytest.mark.parametrize("is_locked", [False, True])
def test_a_single_node_keeps_serving(is_locked):
    with docker_lab("lease", "m1") as hosts:
        hosts.form("m1")
        hosts.docker("m1", "swarm", "update", "--autolock")
        hosts.docker("m1", "network", "create", "-d", "overlay", "net")
        hosts.docker("m1", *CREATE, "web", "--stop-signal=KILL", "-p", "8080:80", *SERVER)
        with no_failed_request(hosts.lab, "m1", "8080/"):
            (upgrade if is_locked else stop)(hosts.lab, "m1")
            time.sleep(STOP_LEASE + 10)


@pytest.mark.parametrize("old", ["m1", "w1"])
def test_leases_and_stop_orders_work_beside_the_previous_release(tmp_path, old):
    release = Release.extract(LAST, tmp_path / "old")
    with clean_lab("lease") as lab:
        lab.up(managers=1, workers=1)
        swarm = Cluster(lab).swarm
        swarm("m1", "node", "update", "--availability", "pause", "m1")
        swarm("m1", "service", "create", "--name", "web", *HOST_SERVER)
        eventually(lambda: states(swarm("m1", *TASKS, "web")), ["w1 Running"])
        swarm("m1", "node", "update", "--availability", "active", "m1")
        with no_failed_request(lab, "w1", "8080/hostname"):
            downgrade(lab, old, release)
            lab.await_ready("m1", 2)
            time.sleep(10)  # for the daemons to find each other
            stop(lab, "w1")
            time.sleep(20)  # a node that has crashed is down by then
            assert states(swarm("m1", *TASKS, "web")) == ["w1 Running"]
        wanted = ["m1 Running", "w1 Shutdown"]
        eventually(lambda: states(swarm("m1", *TASKS, "web")), wanted)
        lab.start("w1")
        upgrade(lab, "w1")
        lab.await_ready("m1", 2)
        assert states(swarm("m1", *TASKS, "web")) == wanted
