"""``swarm migrate`` with real Docker swarms."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from support.application.client import Client
from support.docker.docker_swarm import SECONDS, DockerSwarm, docker_swarm, stack_files
from support.waiting import eventually

from swarmctl.lab.demo_migrate import lossless_ping
from swarmctl.lab.engine import IMAGE
from swarmctl.lab.processes import wait_until
from swarmctl.migrate.docker import Docker
from swarmctl.migrate.journal import Journal

pytestmark = [pytest.mark.interop, pytest.mark.long, pytest.mark.timeout(900)]

PAGE = "hello from docker\n"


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


def deploy(swarm: DockerSwarm, folder: Path) -> tuple[str, ...]:
    """Deploy the stack and the Compose project; return the command that deploys the stack."""
    socket = str(swarm["m1"].socket).replace("/m1/", "/{{.Node.Hostname}}/")
    for name, text in stack_files(socket).items():
        (folder / name).write_text(text)
    command = (
        "stack",
        "deploy",
        "--resolve-image",
        "never",
        "-c",
        str(folder / "stack.yml"),
        "shop",
    )
    swarm["m1"].docker(*command)
    swarm.await_running(shop_web=2, shop_db=1, shop_proxy=len(swarm.mixed.engines))
    subprocess.run(
        ["docker-compose", "-p", "office", "-f", folder / "compose.yml", "up", "-d"],
        env=os.environ | {"DOCKER_HOST": f"unix://{swarm['m1'].socket}"},
        check=True,
        timeout=SECONDS,
    )
    for prefix, path in (("shop_db.", "/data/rows"), ("shop_proxy.", "/cache/rows")):
        for host, name in swarm.running(prefix):
            swarm[host].docker("exec", name, "sh", "-c", f"echo precious > {path}")
    return command


def await_page(swarm: DockerSwarm, host: str, client: str, *names: str) -> None:
    script = " && ".join(f"wget -qO- http://{name}:8080/" for name in names)
    seen = []

    def answers() -> bool:
        seen.append(swarm.mixed.busybox(host, client, "sh", "-c", script, seconds=SECONDS))
        return seen[-1].stdout == PAGE * len(names)

    wait_until(answers, seconds=SECONDS, what=lambda: str(seen[-1]))


def read(swarm: DockerSwarm, prefix: str, *paths: str) -> list[str]:
    return [swarm[host].docker("exec", name, "cat", *paths) for host, name in swarm.running(prefix)]


def without(containers: dict[str, tuple[str, ...]], *prefixes: str) -> dict[str, tuple[str, ...]]:
    return {key: each for key, each in containers.items() if not each[1].startswith(prefixes)}


def remove_failed_containers(swarm: DockerSwarm) -> None:
    """Remove the containers of tasks that have failed, with or without starting."""
    for engine in swarm.mixed.engines.values():
        template = "--format={{.ID}} {{.Status}}"
        for line in engine.docker("ps", "-a", template).splitlines():
            container, status = line.split(maxsplit=1)
            if not status.startswith(("Up", "Exited (0)")):
                engine.attempt("rm", container)


def addresses(swarm: DockerSwarm, host: str, *names: str) -> str:
    template = "{{.NetworkSettings.Networks.shop_blue.IPAddress}}"
    return swarm[host].docker("inspect", "--format", template, *names)


def mac_addresses(swarm: DockerSwarm, *prefixes: str) -> dict[str, set[str]]:
    """Return them as the containers see them."""
    script = "cat /sys/class/net/*/address"
    return {
        name: set(swarm.mixed.busybox(host, name, "sh", "-c", script).stdout.split())
        for prefix in prefixes
        for host, name in swarm.running(prefix)
    }


def deploy_again(swarm: DockerSwarm, command: tuple[str, ...]) -> None:
    """Deploy the unchanged stack and scale a service with a health check; nothing may restart."""
    containers = swarm.containers()
    swarm.ours(*command)
    swarm.ours("service", "scale", "-d", "shop_web=3")
    swarm.await_running(shop_web=3)
    services = json.loads(swarm.ours("service", "inspect", "shop_web", "shop_db", "shop_proxy"))
    assert [each.get("UpdateStatus") for each in services] == [None] * 3
    assert containers.items() <= swarm.containers().items()
    assert read(swarm, "shop_web.", "/run/secrets/password", "/motd") == ["hunter2welcome"] * 3


@pytest.mark.release
def test_a_swarm_of_one_host_keeps_its_containers(tmp_path: Path) -> None:
    with docker_swarm("one", managers=("m1",)) as swarm:
        engine, cluster = swarm["m1"], swarm.mixed.cluster
        command = deploy(swarm, tmp_path)
        swarm.service("mesh", "--endpoint-mode", "vip", "--network", "shop_blue", "-p", "8000:8080")
        swarm.mixed.idle("m1", "guest", "shop_blue", ("--network-alias", "visitor"))
        swarm.mixed.idle("m1", "fixed", "shop_blue", ("--ip", "10.0.1.200", "-p", "9000:9000/udp"))
        swarm.mixed.idle("m1", "stopped", "shop_blue")
        engine.docker("kill", "stopped")
        swarm.await_ready_to_migrate(shop_web=2, mesh=1)
        config = (engine.folder / "daemon.json").read_text()
        containers = swarm.containers()
        names = [name for _, name in swarm.running("")]
        before = addresses(swarm, "m1", *names)

        rule = "DOCKER-USER -o docker_gwbridge -p tcp --dport 7000 -j DROP"
        cluster.lab.run("m1", "iptables", "-w", "-I", *rule.split()).check_returncode()
        refusal = swarm.migrate("m1", "--accept-loss", "encryption", status=2)
        assert "add --accept-loss firewall" in refusal
        check = swarm.migrate("m1", "check", "--accept-loss", "firewall")
        assert "Next, on this host: swarm migrate --accept-loss firewall" in check
        # With the copy that the refusal prints, the migration needs no option.
        copy = "DOCKER-USER 1 -o ovmesh0 -p tcp -m tcp --dport 7000 -j DROP"
        assert f"-I {copy}" in refusal
        cluster.lab.run("m1", "iptables", "-w", "-I", *copy.split()).check_returncode()
        assert "daemon.json has live-restore" in check
        assert "get a new container on this host: shop_proxy." in check

        assert "has changed since" not in check

        # The restart of Docker would apply an edit that is still pending.
        (engine.folder / "daemon.json").write_text('{"no-such-setting": 1}')
        assert "no-such-setting" in swarm.migrate("m1", "check", status=2)
        (engine.folder / "daemon.json").write_text(config)

        leftover = cluster.lab.state.state_dir("m1") / "leftover"
        leftover.touch()
        refusal = swarm.migrate("m1", status=2)
        assert "is not empty (leftover)" in refusal
        assert "daemon.json has changed since Docker started" in refusal
        leftover.unlink()

        # The daemon cannot reach its manager, which interrupts the takeover after Docker's has
        # stopped.
        obstacle = cluster.lab.state.run_dir("m1") / "dial"
        obstacle.touch()
        assert "run 'swarm migrate' again" in swarm.migrate("m1", status=1)
        obstacle.unlink(missing_ok=True)
        for words in ("swarm migrate check", "swarm init", "swarm node ls", "docker service ls"):
            assert "run 'swarm migrate' to continue" in cluster.lab.run("m1", *words.split()).stderr

        # A container that stops meanwhile is not passed over, and does not keep its port.
        engine.docker("kill", "fixed")
        output = swarm.migrate("m1", "--timeout", "20", status=4)
        assert "differs: fixed does not run\n  What to do: docker start fixed" in output
        assert "Restarting Docker" in output
        engine.docker("start", "fixed")
        output = swarm.migrate("m1", status=4)
        assert [line for line in output.splitlines() if line.startswith("differs")] == [
            "differs: fixed has restarted"
        ]
        assert "no steps remain" in swarm.migrate("m1", "--accept")

        changed = ("shop_proxy.", "fixed")
        assert without(swarm.containers(), *changed) == without(containers, *changed)
        assert addresses(swarm, "m1", *names) == before
        assert read(swarm, "shop_proxy.", "/cache/rows") == ["precious\n"]
        ((_, proxy),) = swarm.running("shop_proxy.")
        assert str(cluster.lab.state.run_dir("m1")) in engine.docker("inspect", proxy)
        assert (engine.folder / "daemon.json").read_text() == config
        stays_on = "live-restore stays on" in check
        assert json.loads(engine.docker("info", "-f{{.LiveRestoreEnabled}}")) == stays_on
        await_page(swarm, "m1", "guest", "web", "db", "proxy", "mesh", "tool")
        swarm.mixed.eventually_pings("m1", "office-tool-1", "visitor")
        for port in (80, 8000, 5432):
            url = f"http://{engine.address}:{port}/"
            assert cluster.lab.run("m1", "busybox", "wget", "-qO-", url).stdout == PAGE
        engine.docker("start", "stopped")
        swarm.mixed.eventually_pings("m1", "stopped", "db")
        deploy_again(swarm, command)

        # The daemon dies while it replaces the proxy: the old container has been stopped.
        cluster.lab.kill("m1")
        (old,) = json.loads(engine.docker("inspect", proxy))
        engine.docker("rename", proxy, f"{proxy}.replace")
        labels = [f"--label={key}={value}" for key, value in old["Config"]["Labels"].items()]
        engine.docker("create", "--name", proxy, *labels, IMAGE, "true")
        engine.docker("kill", old["Id"])
        cluster.lab.start("m1")
        wait_until(
            lambda: old["Id"] not in swarm.containers(),
            seconds=SECONDS,
            what="the replacement is not completed",
        )
        assert swarm.running("shop_proxy.") == [("m1", proxy)]
        assert read(swarm, "shop_proxy.", "/cache/rows") == ["precious\n"]

        go_back_after_a_restore(swarm, tmp_path)
        assert read(swarm, "shop_db.", "/data/rows") == ["precious\n"]


def go_back_after_a_restore(swarm: DockerSwarm, folder: Path) -> None:
    cluster = swarm.mixed.cluster
    phrase = folder / "phrase"
    phrase.touch(0o600)
    phrase.write_text("0123456789abcdef" * 2)
    backup = (str(folder / "backup"), f"--passphrase-file={phrase}")
    cluster.swarm("m1", "backup", *backup)
    cluster.swarm("m1", "leave", "--force")
    cluster.swarm("m1", "restore", *backup)
    losses = swarm.migrate("m1", "undo", "--yes", status=3)
    assert "service shop_web was changed" in losses
    assert "node m1" not in losses
    swarm["m1"].stop()
    swarm["m1"].start()
    swarm.migrate("m1", "undo")
    swarm.await_running(shop_web=2, shop_db=1)


@pytest.mark.release
def test_the_doctor_recognises_an_engine_that_an_earlier_migration_reloaded() -> None:
    with docker_swarm("hup", managers=("m1",)) as swarm:
        engine, lab = swarm["m1"], swarm.mixed.cluster.lab
        swarm.service("web")
        swarm.await_tasks(web=1)
        (warning,) = (line for line in swarm.migrate("m1").splitlines() if "Warning" in line)
        assert "will leave its containers running (dockerd is not run by systemd)" in warning

        def is_reported() -> bool:
            return "Docker has reloaded its configuration" in swarm.swarm("m1", "doctor").stdout

        assert not is_reported()
        lab.kill("m1")  # so that it does not see the event
        (engine.folder / "daemon.json").write_text('{"live-restore": false}')
        engine.signal(signal.SIGHUP)
        eventually(lambda: engine.docker("info", "-f{{.LiveRestoreEnabled}}"), "false\n")
        for _ in range(256):  # until the engine has forgotten the event too
            Docker(str(engine.socket)).call("POST", f"/images/{IMAGE}/tag", query={"repo": "other"})
        assert "reload" not in engine.docker("events", "--since=1", "--until=0s")
        lab.start("m1")
        eventually(is_reported, True, seconds=SECONDS)
        engine.stop()
        engine.start()
        swarm.await_running(web=1)
        assert not is_reported()
        engine.signal(signal.SIGHUP)
        eventually(is_reported, True, seconds=SECONDS)


def has_no_routes(client: Client, proxy: str) -> bool:
    return "404 page not found" in client.write(proxy).error


def test_three_working_managers_are_migrated_to_the_end() -> None:
    hosts, init = ("m1", "m2", "m3"), ("--autolock", "--snapshot-interval", "50")
    with (
        docker_swarm("mig", managers=hosts, daemons=hosts, init=init) as swarm,
        swarm.application() as site,
    ):
        docker, mixed = swarm["m1"].docker, swarm.mixed
        docker("node", "update", "--label-add", "zone=east", "m3")
        swarm.raise_firewalls()
        docker("network", "create", "-d", "overlay", "--attachable", "shop_blue")
        swarm.service(
            "job", "--mode", "replicated-job", "--replicas", "2", command=["echo", "done"]
        )
        swarm.service("everywhere", "--mode", "global-job", command=["echo", "done"])
        swarm.service("once", "--restart-condition", "none", command=["echo", "done"])
        # These end up with a spec that is older than their service's, and are free to move.
        pinned = {"store": "node.hostname==m2", "pair": "node.labels.zone==east"}
        files = "--mount=type=bind,src=/tmp,dst=/files"
        swarm.service("store", files, "--constraint", pinned["store"])
        swarm.service(
            "pair", "--replicas", "2", "--network", "shop_blue", "--constraint", pinned["pair"]
        )
        swarm.await_running(store=1, pair=2)
        for name, constraint in pinned.items():
            docker(
                "service", "update", "-d", "--no-resolve-image", "--constraint-rm", constraint, name
            )
        mixed.idle("m2", "left", "shop_blue")
        mixed.idle("m3", "right", "shop_blue")
        # The takeover sees the capabilities of "vpn", but not those of "router".
        for number, name in enumerate(("lan", "far", "plain"), 61):
            subnet = f"--subnet=10.{number}.0.0/24"
            docker("network", "create", "-d", "overlay", "--attachable", subnet, name)
        mixed.idle("m1", "vpn", "lan", ("--cap-add=net_admin", "--ip=10.61.0.20"))
        mixed.idle("m2", "router", "far", ("--cap-add=ALL",))
        mixed.attach("m1", "network", "connect", "plain", "vpn")
        for network in ("lan", "far"):
            mixed.attach("m3", "network", "connect", network, "right")
        mixed.attach("m2", "network", "connect", "lan", "router")
        docker("exec", "vpn", "ip", "address", "add", "198.18.0.1/32", "dev", "lo")
        docker("exec", "vpn", "ip", "address", "add", "10.61.0.200/24", "dev", "eth0")
        swarm["m2"].docker(
            "exec", "router", "ip", "route", "replace", "default", "via", "10.61.0.20"
        )
        jobs = ("job", "everywhere", "once")
        wait_until(
            lambda: (
                docker("service", "ps", "--format", "{{.CurrentState}}", *jobs).count("Complete")
                == 6
            ),
            seconds=SECONDS,
            what="the jobs do not complete",
        )
        site.stack.back_up()
        swarm.await_ready_to_migrate(shop_web=3, shop_db=1, shop_proxy=3, store=1, pair=2)
        assert any(path.suffix == ".snap" for path in swarm.digests("swarm"))
        report = json.loads(swarm.migrate("m1", "check", "--format", "json"))
        assert (report["Ready"], report["Counts"]["Services"]) == (True, 9)
        # The first backup fails until the database is ready. On a slow host, that leaves more tasks
        # than the history limit, which only our managers apply to jobs.
        findings = {found["Name"]: found for found in report["Findings"]}
        findings.pop("shop_backup", None)
        assert {name: found["Code"] for name, found in findings.items()} == {
            "shop_back": "different",
            "lan": "bridged",
            "plain": "bridged",
            "far": "uninspected",
            "shop_blue": "uninspected",
        }
        remove_failed_containers(swarm)
        assert findings["shop_back"]["Advice"].endswith("network update --policy enforce shop_back")
        assert "run 'swarm migrate --bridged far'" in swarm.swarm("m2", "migrate", "status").stdout
        choice = ("--bridged", "far", "--routed", "plain")
        assert "take the swarm over on m1" in swarm.migrate("m2", "check", status=2)
        assert "--unlock-key-file" in mixed.cluster.refused(
            "m1", "migrate", "check", "--docker-dir", str(swarm["m1"].folder / "data/swarm")
        )
        before, containers = identity(docker), swarm.containers()
        for name, _, options in before["networks"].values():
            if name in {"lan", "far"}:
                options["overswarm.l2"] = "true"
        macs = mac_addresses(swarm, "left", "right", "pair.")
        assert all(macs.values())

        def replaced() -> list[str]:
            return sorted(
                containers[key][0] for key in containers.keys() - swarm.containers().keys()
            )

        mixed.eventually_pings("m2", "left", "right")
        with site.client.writing():
            with lossless_ping(swarm["m2"], "left", "right"):
                output = swarm.migrate("m1", *choice)
            assert "lan: it stays bridged, because container vpn has NET_ADMIN" in output
            assert "add --bridged" not in output, "this advice would come too late"
            assert "too late" in swarm.migrate("m1", "--routed", "lan", status=1)
            assert "vpn loses the addresses that it has added: 10.61.0.200" in output
            assert "vpn no longer has 10.61.0.200" in output
            mixed.eventually_pings("m2", "router", "198.18.0.1")  # from a node on Docker
            assert "on m2: swarm migrate" in output
            assert "on m1: swarm node promote m3" in output
            assert replaced() == ["m1"], set(containers.values()) - set(swarm.containers().values())
            paths = Journal(swarm["m1"].folder / "data").load_plan().before.open_paths
            assert {path.node for path in paths} == {swarm[host].address for host in hosts[1:]}
            # Traefik drops all routes if its manager is demoted between two requests of a refresh.
            emptied = {each for each in site.client.targets[1:] if has_no_routes(site.client, each)}
            assert len(emptied) < 2, "a proxy on a demoted manager must usually keep its routes"
            serving = [each for each in site.client.targets if each not in emptied]
            site.client.await_service(*serving)
            files = swarm.digests("swarm.before-overswarm")

            refusal = swarm.migrate("m2", "--drain", status=1)
            assert "store may start on another node, without its files in /tmp" in refusal
            for host in hosts[1:]:
                assert "on a manager: swarm node promote" in swarm.migrate(host)
                assert host not in replaced(), "a new proxy on a worker would have no routes"
                site.client.await_service(*serving)
                swarm.ours("node", "promote", host)
                assert "promote" not in swarm.migrate(host)
                assert host in replaced()
                site.client.await_service(*{*serving, site.client.targets[hosts.index(host)]})
        assert not site.client.lost()
        assert mac_addresses(swarm, "left", "right", "pair.") == macs
        wait_until(
            lambda: (
                swarm.ours("node", "ls").count("Reachable") == 2 and identity(swarm.ours) == before
            ),
            seconds=SECONDS,
            what=lambda: f"{identity(swarm.ours)} is not {before}",
        )
        assert "no steps remain" in swarm.migrate("m1")
        assert swarm.ours("node", "ls", "--format", "{{.Availability}}") == "Active\n" * 3
        assert without(swarm.containers(), "shop_proxy.") == without(containers, "shop_proxy.")
        await_page(swarm, "m2", "left", "pair")
        mixed.eventually_pings("m2", "router", "198.18.0.1")  # it has kept its default route

        running = without(swarm.containers(), "shop_backup.")
        site.stack.operator.socket = site.socket("m1")
        site.client.timeout = SECONDS
        site.client.await_service(*map(site.mesh, hosts))
        with site.client.undisturbed():
            mixed.cluster.swarm("m1", "network", "update", "--policy", "enforce", "shop_back")
            site.stack.deploy()
            site.stack.back_up()
        assert without(swarm.containers(), "shop_backup.") == running
        assert "swarm node demote m2 m3" in swarm.migrate(
            "m1", "undo", "--yes", "--force", status=1
        )
        assert swarm.digests("swarm.before-overswarm") == files


@pytest.mark.release
def test_a_drained_worker_keeps_its_services_reachable() -> None:
    with docker_swarm("drain", managers=("m1",), workers=("w1",), daemons=("m1", "w1")) as swarm:
        docker = swarm["m1"].docker
        docker("network", "create", "-d", "overlay", "--attachable", "blue")
        docker("node", "update", "--label-add", "zone=east", "w1")
        pinned = "node.labels.zone==east"
        swarm.service("pair", "--replicas", "2", "--network", "blue", "--constraint", pinned)
        swarm.await_running(pair=2)
        docker("service", "update", "-d", "--no-resolve-image", "--constraint-rm", pinned, "pair")
        swarm.mixed.idle("m1", "left", "blue")
        swarm.mixed.idle("w1", "guest", "blue", ("--network-alias", "visitor"))
        # Compose 1 makes its bridges attachable, and Docker empties those when it leaves a swarm.
        swarm["w1"].docker("network", "create", "--attachable", "project")
        swarm.mixed.idle("w1", "app", "project", ("--network-alias", "backend"))
        swarm.await_ready_to_migrate(pair=2)
        assert "managers are still Docker's" in swarm.migrate("w1", status=1)
        assert "Docker is not restarted" in swarm.migrate("m1")

        await_page(swarm, "m1", "left", "pair")
        with steady_requests(swarm, "m1", "left", "http://pair:8080/") as pages:
            swarm.migrate("w1", "--drain")
        assert set(pages) == {PAGE}
        swarm.mixed.eventually_pings("w1", "app", "backend")
        node = json.loads(swarm.ours("node", "inspect", "w1"))[0]
        assert node["Spec"] == {
            "Labels": {"zone": "east"},
            "Role": "worker",
            "Availability": "active",
        }
        assert "overswarm.version" in node["Description"]["Engine"]["Labels"]
        swarm.mixed.eventually_pings("m1", "left", "visitor")

        assert "restart docker" in swarm.migrate("w1", "undo", "--yes", status=3)
        swarm["w1"].stop()
        swarm["w1"].start()
        swarm.migrate("w1", "undo")
        swarm.mixed.eventually_pings("m1", "left", "visitor")


@pytest.mark.release
def test_the_swarm_goes_back_to_docker() -> None:
    with docker_swarm(
        "undo", managers=("m1", "m2"), init=("--autolock", "--availability", "drain")
    ) as swarm:
        docker = swarm["m1"].docker
        docker("network", "create", "-d", "overlay", "--attachable", "blue")
        swarm.service("steady", "--network", "blue", "--cap-add", "NET_ADMIN")
        swarm.service("grows", "--network", "blue")
        swarm.await_running(steady=1, grows=1)
        assert "nothing to undo" in swarm.migrate("m1", "undo", status=1)

        docker("node", "update", "--availability", "active", "m1")
        local = ("--constraint", "node.hostname==m1", "--restart-condition", "none")
        swarm.service("local", "--network", "blue", *local)
        swarm.mixed.idle(
            "m1", "guest", "blue", ("--restart", "always", "--network-alias", "visitor")
        )
        swarm.await_ready_to_migrate(steady=1, grows=1, local=1)
        containers = {key: each for key, each in swarm.containers().items() if each[0] == "m2"}

        assert "These tasks are stopped" in swarm.migrate("m1", "--drain")
        swarm.await_running(local=1)
        files = swarm.digests("swarm.before-overswarm")

        swarm.mixed.cluster.swarm("m1", "rotate-keys")
        swarm.ours("service", "scale", "-d", "grows=2")
        swarm.ours("network", "create", "-d", "overlay", "later")
        swarm.await_running(grows=2)
        refusal = swarm.migrate("m1", "undo", status=1)
        assert "service grows was changed" in refusal
        assert "network later is new" in refusal
        assert "network blue loses overswarm.l2" in refusal
        assert "steady" not in refusal
        assert "the tasks on this host are stopped now" in refusal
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
        # Docker's manager will know no other node. m2 calls a failed node every second, but not one
        # that has left.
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

        # The idle daemon's socket shows Docker's swarm, too.
        nodes = swarm.ours("node", "ls", "--format", "{{.Availability}} {{.ManagerStatus}}")
        assert sorted(nodes.splitlines()) == ["Active Leader", "Active Reachable"]
        swarm.await_running(steady=1, grows=1, local=1)
        assert containers.items() <= swarm.containers().items()
        swarm.mixed.eventually_pings(*swarm.running("local.")[0], "steady")
        swarm.mixed.eventually_pings(*swarm.running("steady.")[0], "visitor")
        docker("service", "scale", "-d", "steady=2")
        swarm.await_running(steady=2)
