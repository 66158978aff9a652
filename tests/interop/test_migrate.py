"""``swarm migrate`` with real Docker swarms."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from support.docker_swarm import SECONDS, SERVER, DockerSwarm, docker_swarm

from swarmctl.lab.demo_migrate import lossless_ping
from swarmctl.lab.engine import IMAGE
from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.interop, pytest.mark.long, pytest.mark.timeout(900)]

STACK = f"""
version: "3.8"
services:
  web:
    image: {IMAGE}
    command: {json.dumps(SERVER)}
    stop_grace_period: 1s
    networks: [blue]
    secrets: [password]
    configs: [motd]
    ports: [{{target: 8080, mode: host}}]
    deploy: {{replicas: 3, endpoint_mode: dnsrr, update_config: {{parallelism: 0, monitor: 1s}}}}
  agent:
    image: {IMAGE}
    command: [sleep, "1000"]
    stop_grace_period: 1s
    networks: [blue]
    deploy: {{mode: global, endpoint_mode: dnsrr}}
networks:
  blue: {{attachable: true}}
secrets:
  password: {{file: ./password}}
configs:
  motd: {{file: ./motd}}
"""


def identity(docker: Callable[..., str]) -> dict[str, object]:
    """Return what must be the same before and after a takeover."""

    def inspect(kind: str, *fields: str, only: tuple[str, ...] = ()) -> dict[str, list[object]]:
        found = json.loads(docker(kind, "inspect", *docker(kind, "ls", "-q", *only).split()))
        return {each.get("ID") or each["Id"]: [each.get(key) for key in fields] for each in found}

    networks = inspect("network", "Name", "IPAM", "Options", only=("--filter", "driver=overlay"))
    return {
        "cluster": docker("info", "--format", "{{.Swarm.Cluster.ID}} {{.Swarm.NodeID}}"),
        "tokens": [docker("swarm", "join-token", "-q", role) for role in ("worker", "manager")],
        "unlock key": docker("swarm", "unlock-key", "-q"),
        "root": docker("swarm", "ca"),
        "nodes": {key: spec["Labels"] for key, (spec,) in inspect("node", "Spec").items()},
        "networks": {
            key: (name, [each["Subnet"] for each in ipam["Config"]], options)
            for key, (name, ipam, options) in networks.items()
        },
        "services": {
            key: (created, endpoint.get("Ports"), endpoint.get("VirtualIPs"))
            for key, (created, endpoint) in inspect("service", "CreatedAt", "Endpoint").items()
        },
        "secrets": inspect("secret", "CreatedAt"),
        "configs": inspect("config", "CreatedAt"),
    }


@contextmanager
def steady_requests(swarm: DockerSwarm, host: str, client: str, url: str) -> Iterator[list[str]]:
    """Fetch a page again and again; the list gets the pages or errors.

    A name may still lead to a task that is just stopping, so a request has a second attempt.
    """
    pages: list[str] = []
    stop = threading.Event()

    def fetch() -> None:
        while not stop.wait(0.2):
            command = f"wget -qO- {url} || wget -qO- {url}"
            result = swarm.mixed.busybox(host, client, "sh", "-c", command, seconds=SECONDS)
            pages.append(result.stdout or result.stderr)

    thread = threading.Thread(target=fetch)
    thread.start()
    try:
        yield pages
    finally:
        stop.set()
        thread.join()


def deploy(swarm: DockerSwarm, folder: Path) -> None:
    docker = swarm["m1"].docker
    for name, text in {"stack.yml": STACK, "password": "hunter2", "motd": "welcome"}.items():
        (folder / name).write_text(text)
    docker("node", "update", "--label-add", "zone=east", "w1")
    docker("stack", "deploy", "--resolve-image", "never", "-c", str(folder / "stack.yml"), "shop")
    swarm.service("job", "--mode", "replicated-job", "--replicas", "2", command=["echo", "done"])
    swarm.service("everywhere", "--mode", "global-job", command=["echo", "done"])
    swarm.service("once", "--restart-condition", "none", command=["echo", "done"])
    swarm.service("port", "--replicas", "0", "--endpoint-mode", "vip", "-p", "8080")
    # Both replicas end up on w1, with a spec that is older than the service's.
    pinned = "node.labels.zone==east"
    swarm.service("pair", "--replicas", "2", "--network", "shop_blue", "--constraint", pinned)
    swarm.await_running(shop_web=3, shop_agent=3, pair=2)
    docker("service", "update", "-d", "--no-resolve-image", "--constraint-rm", pinned, "pair")
    docker("service", "scale", "-d", "shop_web=2")  # this may leave a gap in the slots
    swarm.mixed.idle("m2", "left", "shop_blue")
    swarm.mixed.idle("m3", "right", "shop_blue")
    swarm.mixed.idle("w1", "guest", "shop_blue", ("--network-alias", "visitor"))
    swarm.await_running(shop_web=2, job=0, everywhere=0, once=0)

    def settled() -> bool:
        states = docker(
            "service", "ps", "--format", "{{.CurrentState}}", "job", "everywhere", "once"
        )
        names = [name for _, name, _, _ in swarm.containers().values()]
        return states.count("Complete") == 6 and sum("shop_web" in each for each in names) == 2

    wait_until(settled, seconds=SECONDS, what="the jobs do not complete")
    swarm.await_ready_to_migrate()


def test_a_swarm_is_taken_over_without_a_restart_or_a_lost_packet(tmp_path: Path) -> None:
    with docker_swarm(
        "mig",
        managers=("m1", "m2", "m3"),
        workers=("w1",),
        daemons=("m1", "m3", "w1"),
        init=("--autolock", "--snapshot-interval", "50"),
    ) as swarm:
        deploy(swarm, tmp_path)
        mixed = swarm.mixed
        assert any(path.suffix == ".snap" for path in swarm.digests("swarm"))
        report = json.loads(swarm.migrate("m1", "check", "--format", "json"))
        assert (report["Ready"], report["Findings"]) == (True, [])
        assert report["Counts"]["Services"] == 7
        assert "managers are still Docker's" in swarm.migrate("w1", status=1)
        assert "--unlock-key-file" in mixed.cluster.refused("m1", "migrate", "check", "--docker-dir", str(swarm["m1"].folder / "data/swarm"))  # fmt: skip
        before, containers = identity(swarm["m1"].docker), swarm.containers()

        mixed.eventually_pings("m2", "left", "right")
        with lossless_ping(swarm["m2"], "left", "right"):
            output = swarm.migrate("m1")
            mixed.cluster.lab.await_ready("m1", 4)
            assert identity(swarm.ours) == before
        assert swarm.containers() == containers
        assert "on m2: swarm migrate" in output
        assert "on m1: swarm node promote m3" in output
        files = swarm.digests("swarm.before-overswarm")
        assert "on w1: swarm migrate" in swarm.migrate("m1")

        swarm.ours("service", "scale", "-d", "shop_web=4")
        swarm.await_running(shop_web=4)
        assert containers.items() <= swarm.containers().items()
        swarm.ours("service", "update", "--no-resolve-image", "--env-add", "NEW=1", "shop_web")
        swarm.await_running(shop_web=4)
        for host, name in swarm.running("shop_web."):
            shown = swarm[host].docker("exec", name, "sh", "-c", "cat /run/secrets/password /motd; echo $NEW")  # fmt: skip
            assert shown == "hunter2welcome1\n"

        assert [host for host, _ in swarm.running("pair.")] == ["w1", "w1"]
        with steady_requests(swarm, "m2", "left", "http://pair:8080/") as pages:
            swarm.migrate("w1")
        assert set(pages) == {"hello from docker\n"}
        node = json.loads(swarm.ours("node", "inspect", "w1"))[0]
        assert node["Spec"] == {"Labels": {"zone": "east"}, "Role": "worker", "Availability": "active"}  # fmt: skip
        assert node["ID"] in before["nodes"]
        assert "overswarm.version" in node["Description"]["Engine"]["Labels"]
        swarm.await_running(shop_web=4, shop_agent=3, pair=2)
        mixed.eventually_pings("m2", "left", "visitor")
        assert "on w1:" not in swarm.migrate("m1")

        swarm.migrate("m3")
        swarm.ours("node", "promote", "m3")
        status = ("node", "inspect", "--format", "{{json .ManagerStatus}}", "m3")
        wait_until(
            lambda: '"reachable"' in swarm.ours(*status),
            seconds=SECONDS,
            what="m3 does not manage",
        )
        assert "swarm node demote m3" in swarm.migrate("m1", "undo", "--yes", "--force", status=1)

        jobs = ("job.", "everywhere.", "once.")
        now = swarm.containers()
        assert {key for key, each in now.items() if each[1].startswith(jobs)} <= containers.keys()
        assert swarm.digests("swarm.before-overswarm") == files


@pytest.mark.distribution
def test_the_swarm_goes_back_to_docker() -> None:
    with docker_swarm("undo", managers=("m1", "m2"), init=("--autolock",)) as swarm:
        docker = swarm["m1"].docker
        docker("network", "create", "-d", "overlay", "blue")
        swarm.service("steady", "--network", "blue")
        swarm.service("grows", "--network", "blue")
        swarm.await_running(steady=1, grows=1)
        assert "nothing to undo" in swarm.migrate("m1", "undo", status=1)

        # A task on the manager itself would restart, so that needs the user's consent.
        docker("node", "update", "--availability", "active", "m1")
        swarm.service("local", "--network", "blue", "--constraint", "node.hostname==m1")
        swarm.await_running(local=1)
        assert "--drain" in swarm.migrate("m1", status=2)
        assert docker("node", "inspect", "--format", "{{.Spec.Role}}", "m2") == "manager\n"
        containers = {key: each for key, each in swarm.containers().items() if each[0] == "m2"}

        # The daemon cannot start its manager, which interrupts the takeover after Docker's has stopped.
        obstacle = swarm.mixed.cluster.lab.state.state_dir("m1") / "obstacle"
        obstacle.touch()
        assert "run 'swarm migrate' again" in swarm.migrate("m1", "--drain", status=1)
        obstacle.unlink()
        swarm.migrate("m1")
        swarm.await_running(local=1)
        files = swarm.digests("swarm.before-overswarm")

        swarm.mixed.cluster.swarm("m1", "rotate-keys")
        swarm.ours("service", "scale", "-d", "grows=2")
        swarm.ours("network", "create", "-d", "overlay", "later")
        swarm.await_running(grows=2)
        refusal = swarm.migrate("m1", "undo", status=1)
        assert "service grows was changed" in refusal
        assert "network later is new" in refusal
        assert "steady" not in refusal
        assert "--yes" in refusal

        # After a day, the engines have two keys that Docker's files lack.
        wait_until(
            lambda: swarm.swarm("m1", "rotate-keys").returncode == 0,
            seconds=SECONDS,
            what="the keys are not rotated",
            pause=1,
        )
        logged = len(swarm["m2"].log.read_text())
        assert "restart docker" in swarm.migrate("m1", "undo", "--yes", status=3)
        # Docker's manager will know no other node. m2 calls a failed node every second, but not one that has left.
        wait_until(
            lambda: "added to failed nodes list" in swarm["m2"].log.read_text()[logged:],
            seconds=SECONDS,
            what="m2 will not look for the manager",
        )
        assert swarm.digests("swarm") == files
        assert "undo" in swarm.migrate("m1", status=1)
        swarm["m1"].stop()
        swarm["m1"].start()
        swarm.migrate("m1", "undo")

        nodes = docker("node", "ls", "--format", "{{.Availability}} {{.ManagerStatus}}")
        assert sorted(nodes.splitlines()) == ["Active Leader", "Active Reachable"]
        swarm.await_running(steady=1, grows=1, local=1)
        assert containers.items() <= swarm.containers().items()
        swarm.mixed.eventually_pings(*swarm.running("local.")[0], "steady")
        docker("service", "scale", "-d", "steady=2")
        swarm.await_running(steady=2)
