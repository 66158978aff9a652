"""The containers of Podman, and of containerd with its command ``ctr``, on our networks."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest
from support.docker.stats import numbers
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.waiting import eventually

from swarm.api.docker.swarmkit.control_pb2 import CreateServiceRequest
from swarm.api.docker.swarmkit.specs_pb2 import ContainerSpec, ServiceSpec
from swarm.api.overswarm.v1.projects_pb2 import RestartServiceRequest
from swarm.docker.address_pools import PODMAN_DROP_IN
from swarm.docker.file_targets import FOR_USER
from swarmctl.lab import podman
from swarmctl.lab.cluster import Lab
from swarmctl.lab.engine import IMAGE
from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.lab, pytest.mark.long]

FETCH = ("busybox", "wget", "-qO-")
SERVER = ("--cap-add", "NET_RAW", IMAGE, "httpd", "-f", "-p", "8080", "-h", "/www")


@dataclass(frozen=True, slots=True)
class Podman:
    """A cluster whose host w1 has Podman."""

    cluster: Cluster

    def __call__(self, *words: str) -> str:
        """Run a command that must succeed; return its output."""
        result = self.attempt(*words)
        assert result.returncode == 0, f"podman {' '.join(words)}: {result.stderr}"
        return result.stdout.strip()

    def attempt(self, *words: str) -> subprocess.CompletedProcess[str]:
        return self.cluster.lab.run("w1", "podman", *words, timeout=90)

    def await_network(self, name: str, *, exists: bool = True) -> None:
        """Wait until the agent has told Podman of a network, or of its removal."""
        eventually(lambda: self("network", "ls"), lambda text: (name in text.split()) is exists)

    def eventually_fetches(self, container: str, url: str) -> str:
        seen = [""]

        def fetched() -> bool:
            result = self.attempt("exec", container, "wget", "-qO-", url)
            seen[0] = result.stdout or result.stderr
            return result.returncode == 0

        wait_until(fetched, seconds=60, what=lambda: f"{url} from {container}: {seen[0]}")
        return seen[0]


@pytest.fixture(scope="module")
def run() -> Iterator[Podman]:
    if shutil.which("podman") is None:
        pytest.fail("install Podman: deploy/packages.sh podman")
    with clean_lab("pod") as lab:
        lab.state.config("w1").parent.mkdir(parents=True)
        lab.state.config("w1").write_text('allow-devices = ["/dev/zero"]\n')
        lab.build(["m1", "w1"])
        lab.form(["m1", "w1"])
        podman.load_image(lab.state, "w1")
        cluster = Cluster(lab)
        cluster.network("blue", "--subnet", "10.5.0.0/24")
        cluster.serve("m1", "ours", "blue")
        run = Podman(cluster)
        run.await_network("blue")
        yield run


@pytest.mark.distribution
def test_containers_find_each_other_by_name(run: Podman) -> None:
    run("run", "-d", "--name", "theirs", "--network", "blue", "--network-alias", "api", *SERVER)
    for name in ("theirs", "api", "theirs.blue"):
        page = run.cluster.eventually_fetches("m1", "blue", f"http://{name}:8080/")
        assert page == "hello from podman\n"
    assert run.eventually_fetches("theirs", "http://ours:8080/").startswith("hello from")
    manager = run.cluster.lab.state.require("m1").address
    assert " 0% packet loss" in run("exec", "theirs", "ping", "-c1", "-W2", manager)
    removed = run.attempt("rm", "-f", "-t0", "theirs")
    assert removed.returncode == 0, removed.stderr
    # The container's monitor starts a cleanup process of its own, which races with the command.
    wait_until(
        lambda: "theirs" not in run.cluster.swarm("w1", "endpoints"),
        seconds=10,
        what=f"the endpoint stays; Podman said {removed.stderr!r}",
    )


def test_chosen_addresses_and_ports_survive_a_restart(run: Podman) -> None:
    run(
        "run", "-d", "--name", "fixed", "--network", "blue", "--ip", "10.5.0.77",
        "--mac-address", "02:00:00:00:00:77", "-p", "8080:8080", *SERVER,
    )  # fmt: skip
    own = run.cluster.lab.state.require("w1").address
    for _ in range(2):
        interface = run("exec", "fixed", "ip", "addr", "show", "eth0")
        assert "10.5.0.77/24" in interface
        assert "02:00:00:00:00:77" in interface
        for host, address in (("m1", own), ("w1", "127.0.0.1")):
            eventually(
                partial(run.cluster.lab.run, host, *FETCH, f"http://{address}:8080/"),
                lambda page: page.stdout == "hello from podman\n",
            )
        run("restart", "-t0", "fixed")
    taken = run.attempt("run", "--rm", "--network", "blue", "--ip", "10.5.0.77", IMAGE, "ls")
    assert "10.5.0.77" in taken.stderr
    run("rm", "-f", "-t0", "fixed")


@pytest.mark.release
def test_networks_of_a_running_container_change(run: Podman) -> None:
    run.cluster.network("green", "--subnet", "10.6.0.0/24")
    run.await_network("green")
    run("run", "-d", "--name", "moving", "--network", "blue", *SERVER)
    run("network", "connect", "--alias", "second", "--ip", "10.6.0.9", "green", "moving")
    assert "10.6.0.9/24" in run("exec", "moving", "ip", "addr", "show", "eth1")
    run.cluster.eventually_fetches("m1", "green", "http://second:8080/")
    run("network", "disconnect", "green", "moving")
    assert "eth1" not in run("exec", "moving", "ip", "addr")
    run("rm", "-f", "-t0", "moving")
    run.cluster.remove_network("green")
    run.await_network("green", exists=False)


START = """
mount --bind "$1/etc/cni/net.d" /etc/cni/net.d
mount --bind "$1/usr/lib/cni" /usr/lib/cni
mount -t tmpfs none /opt
mkdir /opt/cni
ln -s /usr/lib/cni /opt/cni/bin
exec containerd --config "$2/config.toml"
"""
"""ctr cannot be told where networks and plugins are, so they are put where it looks."""

CONFIG = """
version = 2
root = "{folder}/root"
state = "{folder}/state"
disabled_plugins = ["io.containerd.grpc.v1.cri"]
[grpc]
address = "{folder}/c.sock"
"""


@dataclass(frozen=True, slots=True)
class Containerd:
    """containerd on w1, in a mount namespace of its own."""

    cluster: Cluster
    folder: Path
    pid: int

    def ctr(self, *words: str) -> str:
        """Run a command that must succeed; return its output."""
        address = f"--address={self.folder}/c.sock"
        enter = ("nsenter", f"--target={self.pid}", "--mount")
        result = self.cluster.lab.run("w1", *enter, "ctr", address, *words)
        assert result.returncode == 0, f"ctr {' '.join(words)}: {result.stderr}"
        return result.stdout


@contextmanager
def containerd(cluster: Cluster, folder: Path) -> Iterator[Containerd]:
    (folder / "config.toml").write_text(CONFIG.format(folder=folder))
    runtimes = cluster.lab.state.run_dir("w1") / "runtimes"
    command = ("unshare", "--mount", "sh", "-ec", START, "sh", str(runtimes), str(folder))
    argv, environment = cluster.lab.argv("w1", command)
    log = folder / "log"
    with (
        log.open("wb") as output,
        subprocess.Popen(argv, env=environment, stderr=output) as running,
    ):
        try:
            wait_until((folder / "c.sock").exists, seconds=30, what=lambda: log.read_text()[-500:])
            yield Containerd(cluster, folder, running.pid)
        finally:
            running.terminate()


def test_containers_of_ctr_find_ours_and_are_found(run: Podman, tmp_path: Path) -> None:
    cluster = run.cluster
    # Podman writes an image in the format that containerd reads.
    archive = str(tmp_path / "image.tar")
    run("save", "-o", archive, IMAGE)
    with containerd(cluster, tmp_path) as engine:
        engine.ctr("images", "import", archive)
        image = engine.ctr("images", "ls", "-q").split()[0]
        resolver = "type=bind,src=/etc/resolv.conf,dst=/etc/resolv.conf,options=rbind:ro"
        start = ("run", "--cni", "--mount", resolver)
        # Without another container, w1 learns the network's endpoints only now.
        script = (
            "for i in $(busybox seq 50); do wget -qO- http://ours:8080/ && break; sleep 1; done"
        )
        page = engine.ctr(*start, "--rm", image, "client", "sh", "-c", script)
        assert page.startswith("hello from")
        engine.ctr(*start, "-d", image, "theirs", "httpd", "-f", "-p", "8080", "-h", "/www")
        try:
            cluster.eventually_fetches("m1", "blue", "http://theirs:8080/")
        finally:
            engine.ctr("task", "rm", "--force", "theirs")
            engine.ctr("container", "rm", "theirs")


@pytest.mark.release
def test_a_killed_agent_interrupts_nothing(run: Podman) -> None:
    """A container keeps its connections; a new one waits for the next agent."""
    run("run", "-d", "--name", "staying", "--network", "blue", *SERVER)
    target = run.cluster.address("m1", "ours")
    run.eventually_fetches("staying", f"http://{target}:8080/")
    words = ("exec", "staying", "ping", "-q", "-i0.1", "-c60", target)
    argv, environment = run.cluster.lab.argv("w1", ("podman", *words))
    with subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE, text=True) as pings:
        run.cluster.lab.kill("w1")
        argv, _ = run.cluster.lab.argv(
            "w1",
            (
                "podman",
                "run",
                "--rm",
                "--network",
                "blue",
                IMAGE,
                "wget",
                "-qO-",
                f"http://{target}:8080/",
            ),
        )
        with subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE, text=True) as fresh:
            run.cluster.lab.start("w1")
            assert fresh.communicate(timeout=60)[0].startswith("hello from")
        assert " 0% packet loss" in pings.communicate(timeout=60)[0]
    run("rm", "-f", "-t0", "staying")


@pytest.mark.release
def test_restart_policies_work_once_a_manager_is_back(run: Podman) -> None:
    """As after a reboot, where podman-restart.service tries once.

    The agent restarts in between, too.
    """
    lab, idle = run.cluster.lab, (IMAGE, "sleep", "1000")
    run("run", "-d", "--name", "always", "--restart", "always", "--network", "blue", *idle)
    run("run", "-d", "--name", "once", "--network", "blue", *idle)
    run("create", "--name", "never-ran", "--restart", "always", "--network", "blue", *idle)
    run("run", "-d", "--name", "unanswered", "--restart", "always", "--network", "blue", *idle)
    run(
        "pod",
        "create",
        "--name",
        "pod",
        "--network",
        "blue",
        "--infra-image",
        IMAGE,
        "--infra-command",
        "sleep 1000",
    )
    run("run", "-d", "--name", "member", "--restart", "always", "--pod", "pod", *idle)
    run("stop", "--all", "-t0")

    def fail_to_start(*names: str) -> None:
        with ThreadPoolExecutor(len(names)) as pool:
            assert all(pool.map(lambda name: run.attempt("start", name).returncode, names))

    def running() -> set[str]:
        return {each for each in run("ps", "--format", "{{.Names}}").split() if "infra" not in each}

    lab.kill("m1")
    try:
        fail_to_start("always", "once", "never-ran", "member")
        lab.kill("w1")
        fail_to_start("unanswered")
        lab.start("w1")
    finally:
        lab.start("m1")
    wanted = {"always", "member", "unanswered"}
    wait_until(lambda: running() >= wanted, seconds=90, what=lambda: f"{running()}")
    notes = lab.state.run_dir("w1") / "cni.sock.refused"
    wait_until(lambda: not any(notes.iterdir()), seconds=30, what="a container is still noted")
    assert running() == wanted
    assert run.eventually_fetches("always", "http://ours:8080/").startswith("hello from")
    run("pod", "rm", "-f", "-t0", "pod")
    run("rm", "-f", "-t0", "always", "once", "never-ran", "unanswered")


def test_leaving_removes_everything_of_ours(run: Podman) -> None:
    runtimes = run.cluster.lab.state.run_dir("w1") / "runtimes"
    assert runtimes.is_dir()
    run.cluster.swarm("w1", "leave")
    assert not runtimes.exists()
    token = run.cluster.lab.tokens("m1")["worker"]
    run.cluster.lab.join("w1", run.cluster.lab.state.require("m1").address, token)
    run.await_network("blue")


class Api:
    """Podman's API service on w1, in a time zone that is not UTC."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._socket = lab.state.engine_socket("w1")
        self.start()

    def start(self) -> None:
        command = ["podman", "system", "service", "-t", "0", f"unix://{self._socket}"]
        argv, environment = self._lab.argv("w1", command)
        self._service = subprocess.Popen(argv, env={**environment, "TZ": "Asia/Kolkata"})

    def kill(self) -> None:
        self._service.kill()
        self._service.wait()
        self._socket.unlink(missing_ok=True)


@pytest.fixture
def api(run: Podman) -> Iterator[Api]:
    """Podman as the engine of w1."""
    api = Api(run.cluster.lab)
    try:
        yield api
        run.cluster.swarm("m1", "service", "rm", "db")
        wait_until(lambda: "db.1" not in run("ps", "-a"), seconds=60, what="the task stays")
    finally:
        api.kill()


@pytest.mark.release
def test_a_task_that_cannot_move_serves_through_a_long_outage(run: Podman, api: Api) -> None:
    def tasks() -> str:
        shown = ("--no-trunc", "--format", "{{.CurrentState}} {{.Error}}")
        return run.cluster.swarm("m1", "service", "ps", *shown, "db")

    image = "sha256:" + run("image", "inspect", "--format", "{{.Id}}", IMAGE)
    run.cluster.swarm(
        "m1", "service", "create", "-d", "--name", "db", "--network", "blue",
        "--stop-signal", "KILL",
        "--image", image, "--", "httpd", "-f", "-p", "8080", "-h", "/www",
    )  # fmt: skip
    wait_until(lambda: tasks().startswith("Running"), seconds=60, what=tasks)
    old = run("ps", "-q", "--filter", "name=^db")
    api.kill()
    try:
        wait_until(lambda: "container engine is down" in tasks(), seconds=60, what=tasks)
        assert run.cluster.eventually_fetches("m1", "blue", "http://db:8080/")
        assert "systemctl status podman.socket" in run.cluster.swarm("w1", "info")
        assert run("ps", "-q", "--filter", "name=^db") == old
    finally:
        api.start()
    wait_until(lambda: tasks().startswith("Running"), seconds=60, what=tasks)
    assert run("ps", "-q", "--filter", "name=^db") == old
    assert run.cluster.eventually_fetches("m1", "blue", "http://db:8080/") == "hello from podman\n"


@pytest.mark.release
@pytest.mark.usefixtures("api")
def test_a_restart_keeps_a_tasks_files(run: Podman) -> None:
    def containers() -> str:
        return run("ps", "-q", "--filter", "name=^db")

    def inside(script: str) -> str:
        return run("exec", containers(), "sh", "-c", script)

    image = "sha256:" + run("image", "inspect", "--format", "{{.Id}}", IMAGE)
    run.cluster.swarm(
        "m1", "service", "create", "-d", "--name", "db", "--stop-signal", "KILL",
        "--image", image, "--", "httpd", "-f",
    )  # fmt: skip
    eventually(lambda: run.cluster.swarm("m1", "service", "ls"), lambda text: "1/1" in text)
    inside("echo kept >/own; rm /www/*")
    old = containers()
    service_id = run.cluster.swarm("m1", "service", "inspect", "-f", "{{.ID}}", "db").strip()
    with run.cluster.lab.client("m1") as client:  # 'swarm compose' needs an engine on its host.
        client.projects.RestartService(RestartServiceRequest(service_id=service_id))
    eventually(containers, lambda found: found not in {"", old})
    assert inside("cat /own; ls /www") == "kept"


@pytest.mark.release
@pytest.mark.usefixtures("api")
def test_anonymous_volumes_pass_to_an_image_without_files(run: Podman) -> None:
    def image(script: str) -> str:
        run("run", "--name=layer", "--network=none", IMAGE, "sh", "-c", f"mkdir /db; {script}")
        committed = run("commit", "--quiet", "--change=VOLUME /db", "layer")
        run("rm", "layer")
        return f"sha256:{committed.split()[-1]}"

    def files_with(*words: str) -> list[str]:
        """Return the files that a new task finds, and add one."""
        old = run("ps", "-q", "--filter", "name=^db")
        run.cluster.swarm("m1", "service", *words)
        new = eventually(
            lambda: run("ps", "-q", "--filter", "name=^db"), lambda it: it not in {"", old}
        )
        return run("exec", new, "sh", "-c", "ls /db; echo >/db/rows").split()

    create = ("create", "-d", "--name=db", "--stop-signal=KILL", f"--image={image(':')}")
    assert files_with(*create, "--", "httpd", "-f") == []
    assert files_with("update", "-d", "--force", "db") == ["rows"]
    assert files_with("update", "-d", f"--image={image('echo >/other')}", "db") == ["rows"]
    assert files_with("update", "-d", f"--image={image('echo >/db/code')}", "db") == ["code"]
    run.cluster.swarm("m1", "service", "scale", "-d", "db=0")
    eventually(lambda: run("volume", "ls", "-q"), "")


@pytest.mark.usefixtures("api")
@pytest.mark.parametrize("name", ["closed", "podman"])
def test_a_task_is_one_container(run: Podman, name: str, tmp_path: Path) -> None:
    """Podman has a network named podman itself, so that one cannot go through the plugin."""
    cluster, lab = run.cluster, run.cluster.lab

    def docker(*words: str) -> str:
        result = lab.run("m1", "docker", *words)
        assert result.returncode == 0, result.stderr
        return result.stdout

    (tmp_path / "file").write_text("precious")
    docker("network", "create", "-d", "overlay", name)
    options = f"volume-opt=type=none,volume-opt=o=bind,volume-opt=device={tmp_path}"
    docker(
        "service", "create", "-d", "--name", "db", "--no-resolve-image", "--stop-signal", "KILL",
        "--network", name, "--network", "blue", "--hostname", "db{{.Task.Slot}}",
        "-p", "8180:8080", "-p", "mode=host,published=8181,target=8080",
        "--label", "overswarm.devices=/dev/zero:/dev/stick", f"--tty={name == 'closed'}",
        "--mount", f"type=volume,src={name},dst=/data,volume-nocopy,volume-driver=local,{options}",
        "sha256:" + run("image", "inspect", "--format", "{{.Id}}", IMAGE),
        "sh", "-c", "busybox printf '%20000s\\n' started; exec httpd -f -p 8080 -h /www",
    )  # fmt: skip

    def state() -> str:
        return docker(
            "service", "ps", "--no-trunc", "--format", "{{.CurrentState}} {{.Error}}", "db"
        )

    wait_until(lambda: state().startswith("Running"), seconds=45, what=state)
    (container,) = run("ps", "-q", "--filter", "name=^db").split()
    run("restart", container)
    node_id = cluster.swarm("w1", "info", "--format", "{{.NodeID}}").strip()  # w1 may have rejoined
    release = docker("node", "inspect", "-f", "{{.Description.Engine.EngineVersion}}", node_id)
    assert release.strip() == run("--version").split()[-1]
    assert json.loads(run("inspect", container))[0]["HostConfig"]["LogConfig"]["Size"] == "250MB"
    assert "db.1" in lab.run("w1", "docker", "ps").stdout
    if name == "closed":
        networks = json.loads(run("inspect", container))[0]["NetworkSettings"]["Networks"]
        assert networks.keys() == {"closed", "blue"}
        refused = run.attempt("run", "--rm", "--network", "closed", IMAGE, "ls")
        assert "not manually attachable" in refused.stderr
    ingress = docker("network", "inspect", "-f", "{{(index .IPAM.Config 0).Gateway}}", "ingress")
    assert not run("exec", container, "hostname", "-i").startswith(ingress.rpartition(".")[0] + ".")
    assert cluster.eventually_fetches("m1", "blue", "http://db1:8080/") == "hello from podman\n"
    assert run.eventually_fetches(container, "http://ours:8080/").startswith("hello from")
    for host, port in (("m1", 8180), ("w1", 8181)):
        url = f"http://{lab.state.require(host).address}:{port}/"
        wait_until(
            lambda url=url: lab.run("m1", *FETCH, url).returncode == 0,
            seconds=20,
            what=f"{url} does not answer",
        )
    assert run("exec", container, "cat", "/data/file") == "precious"
    assert docker("service", "logs", "--raw", "db").splitlines() == [f"{'started':>20000}"] * 2
    assert run("exec", container, "head", "-c1", "/dev/stick") == "\0"
    usage = json.loads(
        cluster.swarm("m1", "service", "stats", "--no-stream", "--format=json", "db")
    )
    assert usage["PIDs"] == run("stats", "--no-stream", "--format={{.PIDs}}", container)
    assert "unknown" not in str(usage)
    assert min(numbers(usage["NetIO"])) > 0
    script = "cat; echo error >&2; exit 3"
    result = lab.run("m1", "swarm", "service", "exec", "-i", "db", "sh", "-c", script, stdin="in")
    assert (result.returncode, result.stdout, result.stderr) == (3, "in", "error\n")
    endless = 'trap "" PIPE; while :; do busybox stty size; sleep 1; done'
    shown = lab.run(
        "m1",
        "sh",
        "-c",
        f"LINES=24 COLUMNS=80 swarm service exec -t db sh -c '{endless}' | grep -m1 '^24 80'",
    )
    assert shown.returncode == 0, shown.stderr
    processes = ("exec", container, "sh", "-c", "cat /proc/[0-9]*/cmdline; :")
    wait_until(
        lambda: "trap" not in run(*processes), seconds=60, what="the command has not hung up"
    )
    assert lab.run("m1", "swarm", "service", "exec", "db", "missing").returncode in {125, 126, 127}


def test_podmans_own_networks_and_overlays_avoid_each_other(run: Podman) -> None:
    def subnet(name: str) -> str:
        return run("network", "inspect", "--format", "{{(index .Subnets 0).Subnet}}", name)

    def reported() -> str:
        return run.cluster.swarm("m1", "node", "inspect", "w1")

    run.cluster.network("in-pool", "--subnet", "10.89.0.0/23")
    eventually((run.cluster.lab.state.run_dir("w1") / "runtimes" / PODMAN_DROP_IN).exists, bool)
    run("network", "create", "automatic")
    assert subnet("automatic") == "10.89.2.0/24"
    run("network", "create", "--subnet", "10.89.1.0/24", "chosen")
    eventually(reported, lambda text: "10.89.1.0/24" in text and "10.89.2.0/24" in text)
    report = " ".join(run.cluster.attempt("m1", "doctor").stdout.split())
    assert "Podman network chosen (10.89.1.0/24) overlaps the overlay network in-pool" in report
    run("network", "rm", "automatic", "chosen")
    run.cluster.remove_network("in-pool")


@pytest.mark.release
@pytest.mark.usefixtures("api")
def test_a_private_secret_goes_to_the_images_user(run: Podman, tmp_path: Path) -> None:
    script = "mkdir -p /etc; echo app:x:4321:4321::/:/bin/sh >/etc/passwd"
    run("run", "--name=layer", "--network=none", IMAGE, "sh", "-c", script)
    image = run("commit", "--quiet", "--change=USER app", "layer").split()[-1]
    run("rm", "layer")
    (tmp_path / "key").write_text("private")
    secret_id = run.cluster.swarm("m1", "secret", "create", "key", str(tmp_path / "key")).strip()
    spec = ServiceSpec(annotations={"name": "db"}, replicated={"replicas": 1})
    settings = ContainerSpec(image=f"sha256:{image}", args=["sleep", "1000"], stop_signal="KILL")
    file = {"name": "key", "uid": "0", "gid": "0", "mode": FOR_USER | 0o600}
    settings.secrets.add(secret_id=secret_id, secret_name="key", file=file)
    spec.task.container.CopyFrom(settings)
    with run.cluster.lab.client("m1") as client:  # 'swarm deploy' needs an engine on its host.
        client.control.CreateService(CreateServiceRequest(spec=spec))
    container = eventually(lambda: run("ps", "-q", "--filter", "name=^db"), bool)
    assert run("exec", container, "busybox", "stat", "-c%u:%a", "/run/secrets/key") == "4321:600"
