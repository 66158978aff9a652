"""What the users of a host can do with the daemon and its files, whatever its umask."""

from __future__ import annotations

import grp
import json
import os
import stat
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest
from support.application.operator import Operator
from support.docker.docker_clients import DockerLab
from support.lab.labs import clean_lab
from support.waiting import eventually

from swarm.api.overswarm.v1 import local_pb2
from swarmctl.lab import processes
from swarmctl.lab.engine import destroy_engines, require_engine, start_engines
from swarmctl.lab.image import IMAGE

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

TCP_PORTS = (2377, 7946, processes.API_PORT, processes.METRICS_PORT)
SWARM_GROUP = "staff"
"""Stands for the group ``swarm``, which only the packages create."""


@pytest.fixture(scope="module", params=["000", pytest.param("077", marks=pytest.mark.release)])
def lab(request):
    require_engine()
    with clean_lab("users") as lab:
        lab.state.config("m1").parent.mkdir(parents=True)
        lab.state.config("m1").write_text(f'socket-group = "{SWARM_GROUP}"\n')
        command, with_umask = processes.command, f'umask {request.param}; exec "$@"'
        with patch.object(
            processes, "command", lambda *words: ["sh", "-c", with_umask, "sh", *command(*words)]
        ):
            lab.build(["m1"])
        engines = start_engines(lab, ["m1"])
        try:
            lab.form(["m1"])
            docker = DockerLab(lab).docker
            docker("m1", "network", "create", "-d", "overlay", "--attachable", "blue")
            docker("m1", "secret", "create", "key", "-", stdin="hush")
            docker(
                "m1", "service", "create", "-d", "--no-resolve-image", "--name=db", "--secret=key",
                "--network=blue", "--stop-signal=KILL", IMAGE, "sleep", "1000",
            )  # fmt: skip
            eventually(lambda: docker("m1", "service", "ls", "--format={{.Replicas}}"), "1/1")
            box = ("process", "run", "-d", "--name=box", "--network=blue", "--", "sleep", "1000")
            assert lab.run("m1", "swarm", *box).returncode == 0
            yield lab
        finally:
            destroy_engines(engines.values())


def as_member(group: str) -> list[str]:
    return ["setpriv", "--reuid=65534", "--regid=65534", f"--groups={grp.getgrnam(group).gr_gid}"]


@pytest.mark.parametrize("group", ["docker", SWARM_GROUP, "nogroup"])
def test_both_groups_and_nobody_else_can_use_docker(lab, group: str) -> None:
    with Operator(lab.state.run_dir("m1") / "docker.sock") as user:
        docker = (f"{user.home}/docker", f"--config={user.home}", "-H", f"unix://{user.socket}")
        for command in ("ps", "service ls", "service update -d --label-add a=b db"):
            result = lab.run("m1", *as_member(group), *docker, *command.split())
            if group == "nogroup":
                assert "permission denied" in result.stderr
            else:
                assert "db" in result.stdout, result.stderr


@pytest.fixture(scope="module")
def swarm(lab) -> list[str]:
    """The words after :func:`as_member` that start the command line."""
    words = [sys.executable, "-P", "-c", "from swarmctl.cli.main import main; main()"]
    if lab.run("m1", *as_member("nogroup"), *words, "--help").returncode:  # in root's home
        words[:0] = ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]
    return words


@pytest.mark.parametrize("group", [SWARM_GROUP, "nogroup"])
def test_the_doctor_marks_what_a_user_may_not_check(lab, swarm, group: str) -> None:
    result = lab.run("m1", *as_member(group), *swarm, "doctor", "--format=json")
    (report,) = json.loads(result.stdout)
    statuses = {(check["Name"], check["Status"]) for check in report["Checks"]}
    assert {("kernel", "unknown"), ("firewall", "unknown")} <= statuses
    assert "failed" not in dict(map(reversed, statuses)), report
    is_member = group == SWARM_GROUP
    assert ("daemon", "ok" if is_member else "unknown") in statuses
    assert report["Works"] == (result.returncode == 0) == is_member


def test_only_its_group_can_use_swarm(lab, swarm) -> None:
    for command, expected in {
        "process ps": "box",
        "node ls": "Leader",
        "service scale -d db=1": "db",
        "process run --rm -- echo hello": "hello",
        "service exec db cat /run/secrets/key": "hush",
        f"image push {IMAGE}": "overswarm.invalid/",
    }.items():
        result = lab.run("m1", *as_member(SWARM_GROUP), *swarm, *command.split())
        assert expected in result.stdout, result.stderr
    for group in ("docker", "nogroup"):
        result = lab.run("m1", *as_member(group), *swarm, "process", "ps")
        assert "permission denied on the daemon's socket" in result.stderr


def exposed(path: Path) -> Iterator[tuple[str, int, int, str]]:
    """Yield what others than root have any access to."""
    try:
        status = path.lstat()
    except FileNotFoundError:
        return
    if status.st_uid or status.st_mode & 0o077:
        group = grp.getgrgid(status.st_gid).gr_name
        yield path.name, stat.S_IMODE(status.st_mode), status.st_uid, group
        for child in path.iterdir() if stat.S_ISDIR(status.st_mode) else ():
            yield from exposed(child)


def test_other_users_have_access_to_the_sockets_only(lab) -> None:
    assert set(exposed(lab.state.state_dir("m1"))) == set()
    assert set(exposed(lab.state.run_dir("m1"))) == {
        ("run", 0o711, 0, "root"),
        ("secrets", 0o711, 0, "root"),
        ("docker.sock", 0o660, 0, "docker"),
        ("swarm.sock", 0o660, 0, SWARM_GROUP),
    }


def listening(lab, *enter: str) -> set[tuple[str, str]]:
    """Return the kind and address of every socket that accepts packets or connections."""
    result = lab.run("m1", *enter, "ss", "-Hlntuwx")
    assert result.returncode == 0, result.stderr
    rows = [line.split() for line in result.stdout.splitlines()]
    return {(row[0], row[4]) for row in rows if row[4] != "*"}


def enter_box(lab) -> tuple[str, ...]:
    """Return the command prefix that enters the network namespace of the container."""
    with lab.client("m1") as client:
        request = local_pb2.ListContainersRequest(container="box")
        (box,) = client.local.ListContainers(request, timeout=30).containers
    return "nsenter", f"--net=/proc/{box.pid}/ns/net"


def test_every_open_port_is_in_the_threat_model(lab) -> None:
    """The ESP socket needs another kernel, so ``tests/kernel`` covers it."""

    def ports():
        sockets = listening(lab)
        return {(kind, name.rpartition(":")[2]) for kind, name in sockets if kind[:2] != "u_"}

    eventually(ports, {("udp", "4789"), ("udp", "7946"), *(("tcp", str(n)) for n in TCP_PORTS)})
    in_container = listening(lab, *enter_box(lab))
    assert {name.rpartition(":")[0] for _, name in in_container} == {"127.0.0.11"}
    routers = list((lab.state.run_dir("m1") / "netns").iterdir())
    assert routers
    for router in routers:
        assert listening(lab, "nsenter", f"--net={router}") <= in_container


def test_unix_sockets_are_closed_to_users_and_containers(lab) -> None:
    names = {name for kind, name in listening(lab) if kind.startswith("u_")}
    # Abstract sockets have no permissions. Only dockerd has one.
    sockets = lab.run("m1", "ss", "-Hlxp").stdout.splitlines()
    assert [line for line in sockets if " @" in line and '"dockerd"' not in line] == []
    # Some sockets are renamed after they are bound.
    names |= {str(path) for path in lab.state.run_dir("m1").rglob("*") if path.is_socket()}
    script = 'for path; do if [ -S "$path" ] && [ -w "$path" ]; then echo "$path"; fi; done'
    writable = ("sh", "-c", script, "sh", *names)
    assert "swarm.sock" in lab.run("m1", *writable).stdout
    for client in (as_member("nogroup"), ("swarm", "process", "exec", "box")):
        result = lab.run("m1", *client, *writable)
        assert (result.returncode, result.stdout) == (0, "")


def test_only_the_metrics_port_answers_in_plain_text(lab) -> None:
    lab.add_bare("outside")
    address = lab.state.require("m1").address
    for client in (("outside",), ("m1", *as_member("nogroup")), ("m1", *enter_box(lab))):
        for port in TCP_PORTS:
            path = "/metrics" if port == processes.METRICS_PORT else "/info"
            script = (
                f"exec 3<>/dev/tcp/{address}/{port} && echo connected; "
                f"printf 'GET {path} HTTP/1.0\\r\\n\\r\\n' >&3; head -c 20 <&3 | cat -v"
            )
            answer = lab.run(*client, "bash", "-c", script).stdout
            assert answer.startswith("connected"), (client, port)
            assert (" 200 " in answer) == (port == processes.METRICS_PORT), (client, answer)


def test_a_containers_files_have_the_usual_modes(lab) -> None:
    script = "umask; stat -c %a / /etc /etc/ssl/certs /etc/hosts /etc/resolv.conf /var/tmp"
    result = lab.run("m1", "swarm", "process", "exec", "-u", "nobody", "box", "sh", "-c", script)
    assert result.stdout.split() == ["0022", "755", "755", "755", "644", "644", "1777"]


def test_a_container_cannot_fill_the_run_directory(lab) -> None:
    devices = lab.run(
        "m1", "swarm", "process", "exec", "box", "stat", "-c%d", "/", "/etc/hosts"
    ).stdout
    (device,) = set(map(int, devices.split()))
    assert device != lab.state.run_dir("m1").stat().st_dev
    pages = int(lab.run("m1", "swarm", "process", "exec", "box", "stat", "-f", "-c%b", "/").stdout)
    assert pages == pytest.approx(os.sysconf("SC_PHYS_PAGES") / 5, rel=0.01)
