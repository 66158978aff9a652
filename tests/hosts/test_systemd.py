"""The package on hosts with systemd and Docker: reboots, power cuts, and service restarts.

All tests share a manager and a worker with Debian 12, whose packages are upgraded under running
containers. Before a release they also run with a worker that is upgraded to Debian 13 in that way.
Each test begins and ends with everything working, which ``assert_working`` defines.
"""

from __future__ import annotations

import pytest
from support.hosts.playbooks import PASSPHRASE, changes, controller_of
from support.hosts.systemd_hosts import boot, booted_hosts, shut_down

from swarmctl.lab.image import IMAGE, busybox_image

pytestmark = [
    pytest.mark.lab,
    pytest.mark.interop,
    pytest.mark.long,
    pytest.mark.timeout(1200),
]

DOCKER = "docker -H unix:///run/swarm/docker.sock"
CURL = "curl -sS --unix-socket /run/swarm/docker.sock"
SERVER = f"--init {IMAGE} httpd -f -h /www"
TASK = "$(docker ps -qf name=web)"
RUNNING = "docker ps --format '{{.Names}}'"
INSTALL = "dpkg --force-unsafe-io -i overswarm.deb"
UPGRADE_DEBIAN = (
    "DEBIAN_FRONTEND=noninteractive apt-get -c /opt/upgrade/apt.conf -o "
    "Dpkg::Options::=--force-confold"
    " dist-upgrade -y --no-download docker-cli"
)


@pytest.fixture(scope="module", params=["12", pytest.param("13", marks=pytest.mark.release)])
def debian(request):
    """The worker's Debian after the upgrades."""
    return request.param


@pytest.fixture(scope="module")
def bare_hosts(debian, host_image, tmp_path_factory):
    with booted_hosts("boot", ("m1", "w1"), host_image, tmp_path_factory.mktemp("disks")) as both:
        yield both


@pytest.fixture(scope="module")
def controller(bare_hosts, package):
    with controller_of(bare_hosts, package) as controller:
        yield controller


@pytest.fixture(scope="module")
def before_upgrades(bare_hosts, package, last_package):
    """Two hosts with Debian 12 and the last release."""
    manager, worker = both = bare_hosts
    manager.run("cat > overswarm.deb", package.read_bytes())
    for host in both:
        host.run("cat > last.deb; dpkg --force-unsafe-io -i last.deb", last_package.read_bytes())
        host.run(f"docker import - {IMAGE}", busybox_image(f"page of {host.name}"))
        host.run("systemctl enable nftables")
    # The last release lacks a command that install.yml needs.
    manager.run(f"swarm init --advertise-addr {manager.address}")
    token = manager.run("swarm join-token -q worker")
    worker.run(f"swarm join --token {token} {manager.address}:2377")
    manager.run("swarm network create -d overlay --attachable blue")
    manager.run(
        f"{DOCKER} service create -d --no-resolve-image --name web --mode global --network blue"
        f" -p 8080:80 --restart-delay 1s --mount "
        f"type=bind,src=/var/run/docker.sock,dst=/docker.sock {SERVER}"
    )
    for host in both:
        host.until("docker network inspect blue")
        host.run(f"docker run -d --restart always --name on-{host.name} --network blue {SERVER}")
        host.run(f"docker run -d --restart always --name unrelated -p 8000:80 {SERVER}")
        host.run("swarm process run -d --name process --network blue -- sleep 3600")
    assert_working(manager, worker)
    return manager, worker


@pytest.fixture(scope="module")
def upgrades(before_upgrades, controller, debian):
    """Upgrade both packages and the worker's Debian; return the containers before and after."""
    manager, worker = before_upgrades
    containers = (
        "docker inspect -f '{{.State.Pid}}' $(docker ps -q); pgrep -x sleep; swarm process ps -q"
    )
    before = {host.name: sorted(host.run(containers).split()) for host in before_upgrades}
    controller.play("upgrade", before_upgrades, overswarm_backup_passphrase=PASSPHRASE)
    assert changes(controller.play("install", before_upgrades)) == 0
    if debian == "13":
        worker.run(UPGRADE_DEBIAN, seconds=900)
    assert_working(manager, worker)
    after = {host.name: sorted(host.run(containers).split()) for host in before_upgrades}
    for host in before_upgrades:
        host.run("swarm process rm -f process")
    if debian == "13":
        worker.run("systemctl restart docker")  # the upgrade leaves the earlier engine running
        assert_working(manager, worker)
    return before, after


@pytest.fixture(scope="module")
def pair(before_upgrades, upgrades):
    return before_upgrades


@pytest.fixture
def machines(pair):
    """The manager and the worker, switched on even if an earlier test has failed."""
    boot(*pair)
    return pair


def assert_working(manager, worker):
    """Wait until containers, names, the service and published ports work on both hosts."""
    for host, other in ((manager, worker), (worker, manager)):
        fetch = f"docker exec on-{host.name} wget -q -O -"
        host.until(f"timeout 5 {fetch} http://on-{other.name}", f"page of {other.name}")
        host.until(f"timeout 5 {fetch} http://web", f"page of {other.name}")
        host.until(f"curl -fsS -m 3 http://{other.address}:8080", f"page of {host.name}")
        host.until(f"curl -fsS -m 3 http://{other.address}:8000", f"page of {other.name}")
        host.until(f"echo {TASK} | wc -w", "1")
    manager.until(f"{DOCKER} service ls", "2/2")
    manager.until("swarm node ls | grep -c Ready", "2")


def assert_docker_stays_stopped(host):
    """Stop Docker under an open event stream, for longer than our processes take to reconnect."""
    host.run(f"systemd-run --collect --unit events {CURL} -No /run/events http://docker/events")
    host.until("docker exec unrelated echo; cat /run/events", "exec_start")
    host.run("systemctl stop docker")
    host.until("swarm info", "has not answered")
    states = host.run("sleep 5; systemctl show -P ActiveState docker docker.socket events")
    assert states.split() == ["inactive", "active", "active"]
    host.run("systemctl stop events; rm /run/events")


def ask_socket(container, path):
    """Return a command that sends a request to the ``/docker.sock`` that a container sees."""
    pid = f"$(docker inspect -f '{{{{.State.Pid}}}}' {container})"
    return f"curl -sS -m 60 --unix-socket /proc/{pid}/root/docker.sock http://docker{path}"


def test_upgrades_keep_every_container_running(upgrades, machines, debian):
    before, after = upgrades
    assert [len(ids) for ids in before.values()] == [5, 5]  # four processes and an ID
    assert after == before
    for host, version in zip(machines, ("12", debian), strict=True):
        assert host.run(". /etc/os-release; echo $VERSION_ID") == version
        program = host.run("readlink /proc/$(systemctl show -P MainPID swarm)/exe")
        assert program.startswith("/usr/lib/overswarm/bin/python")


@pytest.mark.release
def test_a_worker_boots_without_its_manager(machines):
    manager, worker = machines
    shut_down(manager, worker)
    boot(worker)
    assert "unrelated" in worker.run(RUNNING)
    assert worker.run("systemctl is-active docker swarm").split() == ["active", "active"]
    boot(manager)
    assert_working(manager, worker)  # includes the container that could not start


def test_all_hosts_reboot(machines):
    nodes = machines[0].run("swarm node ls -q")
    since = machines[0].run("date +%s.%6N")  # earlier tests cause faults on purpose
    shut_down(*machines)
    boot(*machines)
    assert_working(*machines)
    assert machines[0].run("swarm node ls -q") == nodes
    for host in machines:
        log = host.run(f"journalctl -b -1 --since @{since} -o cat -u docker -u swarm")
        assert log.rindex("Stopped docker.service") < log.rindex("Stopping swarm.service")
        assert "Unable to connect to plugin" not in log
        assert "Force shutdown daemon" not in log


@pytest.mark.release
def test_a_power_cut(machines):
    manager, worker = machines
    network = manager.run("swarm network create -d overlay last-write")
    for host in machines:
        host.cut_power()
    boot(manager, worker)
    assert_working(manager, worker)
    manager.run(f"swarm network rm {network}")


@pytest.mark.release
def test_docker_restarts(machines):
    for host in machines:
        host.run("systemctl restart docker")
    assert_working(*machines)


@pytest.mark.release
def test_docker_is_awaited_until_it_serves_and_no_longer(machines):
    _, worker = machines
    drop_in = "/run/systemd/system/docker.service.d/slow.conf"
    unit = (
        b"[Service]\nExecStartPre=sleep 35\n"
        b"ExecStartPost=timeout 300 sh -c 'until [ -e /run/go ]; do sleep 1; done'\n"
    )
    step = "systemctl show -P SubState docker"
    worker.run(f"install -Dm644 /dev/stdin {drop_in}", unit)
    try:
        worker.run("systemctl daemon-reload; systemctl restart --no-block docker")
        worker.until(step, "start-pre")
        info = worker.run(f"{CURL} -m 200 http://docker/info")
        assert "DockerRootDir" in info
        assert_working(*machines)
        assert worker.run(step) == "start-post"
    finally:
        worker.run(f"touch /run/go; rm {drop_in}; systemctl start docker; systemctl daemon-reload")


def test_nftables_restarts_and_docker_is_stopped(machines):
    """Debian's unit flushes the whole rule set. Docker does not repair its own rules, but we do."""
    manager, worker = machines
    tables = "nft list tables | grep overswarm | sort"
    before = worker.run(tables)
    containers = worker.run("docker ps -q")
    worker.run("systemctl restart nftables")
    worker.until(tables, before)
    manager.until(f"curl -fsS -m 3 http://{worker.address}:8080", "page of m1")
    worker.until("timeout 5 docker exec on-w1 wget -q -O - http://on-m1", "page of m1")
    assert worker.run("docker ps -q") == containers
    assert_docker_stays_stopped(worker)
    worker.run(f"{DOCKER} ps")  # A user's command starts it.
    assert_working(manager, worker)


@pytest.mark.release
def test_a_manager_leaves_docker_stopped_but_starts_it_at_boot_and_after_a_crash(machines):
    manager, _ = machines
    manager.run("systemctl disable docker.service; swarm docker-socket on")
    shut_down(manager)
    boot(manager)
    manager.until("systemctl is-active docker")
    assert_working(*machines)

    drop_in = "/run/systemd/system/docker.service.d/no-restart.conf"
    manager.run(f"install -Dm644 /dev/stdin {drop_in}", b"[Service]\nRestart=no\n")
    engine = manager.run("systemctl daemon-reload; systemctl show -P MainPID docker")
    manager.run(f"kill -KILL {engine}")
    manager.until(f"[ ! -e /proc/{engine} ]; systemctl is-active docker")
    manager.run(f"rm {drop_in}; systemctl daemon-reload; systemctl reset-failed")
    assert_working(*machines)

    # Like a reverse proxy, this container polls the API until Docker stops it.
    poll = f"while sleep 0.2; do busybox chroot /host {CURL} http://docker/networks; done"
    manager.run(f"docker run -d --rm --stop-timeout 2 -v /:/host:ro {IMAGE} sh -c '{poll}'")
    manager.until("docker logs $(docker ps -lq)", "blue")
    assert_docker_stays_stopped(manager)
    manager.run("systemctl restart swarm")
    manager.until("swarm node ls; swarm network ls; swarm service ps web")
    manager.attempt("swarm doctor")
    assert manager.run("systemctl show -P ActiveState docker") == "inactive"
    manager.run("systemctl enable --now docker.service; swarm docker-socket off")
    assert_working(*machines)


@pytest.mark.release
def test_a_mounted_socket_survives_a_crash_and_an_upgrade(machines):
    manager, _ = machines
    task = manager.run(f"echo {TASK}")
    for step in (
        "systemctl kill --kill-who=main -s KILL swarm",
        INSTALL,
    ):
        manager.until(ask_socket(task, "/services"), '"web"')
        before = manager.run("systemctl show -P MainPID swarm")
        manager.run(step)
        manager.until(
            f"systemctl is-active swarm; [ $(systemctl show -P MainPID swarm) != {before} ]"
        )
    manager.until(ask_socket(task, "/services"), '"web"')
    assert_working(*machines)


def test_a_task_that_the_keeper_stops_does_not_start_the_daemon(machines):
    manager, worker = machines
    worker.run("systemctl stop swarm")
    worker.until("ps -eo comm", "swarm-keeper")
    manager.run("swarm node update --availability drain w1")
    states = "swarm service ps web --filter node=w1 --format '{{.CurrentState}}'"
    manager.until(f"! {states} | grep Running")
    worker.until("journalctl -u swarm", "task.stop.ordered")
    assert (
        worker.attempt("systemctl is-active swarm.socket swarm").stdout.split() == ["inactive"] * 2
    )
    worker.run("systemctl start swarm; systemctl is-active swarm.socket")
    manager.run("swarm node update --availability active w1")
    assert_working(manager, worker)


def test_plain_docker_sees_the_swarm_until_that_is_undone(machines):
    manager, worker = machines
    assert "not a swarm manager" in manager.attempt("docker service ls").stdout
    engine = manager.run("systemctl show -P MainPID docker")
    manager.run("swarm docker-socket on")
    manager.until("docker service ls", "web")
    assert manager.run("systemctl show -P MainPID docker") == engine
    assert "was not restarted" in manager.run("swarm docker-socket on")
    manager.run(
        f"docker run -d --restart always --name tool -v /var/run/docker.sock:/docker.sock {SERVER}"
    )
    assert '"web"' in manager.run(ask_socket("tool", "/services"))

    shut_down(manager)
    boot(manager)
    manager.until(ask_socket("tool", "/services"), '"web"')
    manager.run("systemctl restart docker.socket docker.service")
    manager.until("docker service ls", "web")

    manager.run("systemctl stop swarm.socket swarm.service")
    assert "unrelated" in manager.run(RUNNING)
    assert manager.run(f"docker run --rm {IMAGE} echo hello") == "hello"
    manager.run("systemctl start swarm.socket swarm.service")

    manager.run("docker rm -f tool; swarm docker-socket off")
    assert "not a swarm manager" in manager.attempt("docker service ls").stdout
    assert manager.run("ls /run/docker*.sock") == "/run/docker.sock"
    assert_working(manager, worker)


@pytest.mark.release
def test_docker_starts_although_the_daemon_cannot(machines):
    manager, worker = machines
    worker.run("mkdir -p /etc/swarm; echo 'loglevel = \"debug\"' > /etc/swarm/daemon.toml")
    try:
        shut_down(worker)
        boot(worker)
        assert "unrelated" in worker.run(RUNNING)
        assert "daemon.toml, line 1: unknown key 'loglevel'" in worker.run("journalctl -b -u swarm")
    finally:
        worker.run("rm /etc/swarm/daemon.toml")
    assert_working(manager, worker)


def test_the_daemon_comes_before_containers_on_an_overloaded_host(machines):
    _, host = machines
    shown = host.run("systemctl show -p ControlGroup -p CPUWeight -p OOMScoreAdjust swarm")
    assert set(shown.split()) == {
        "ControlGroup=/swarm.service",
        "CPUWeight=1000",
        "OOMScoreAdjust=-500",
    }
    assert host.run("systemctl show --value -p TimeoutStartUSec swarm") == "infinity"
    assert host.run("systemctl show --value -p TimeoutStopUSec docker") == "30min"
    for unit in ("docker", "containerd"):
        assert host.run(f"systemctl show --value -p CPUWeight {unit}") == "1000"
    assert host.run("systemctl show --value -p CPUWeight system.slice") == "500"
    for unit in ("swarm", "docker", "containerd", "system.slice"):
        assert int(host.run(f"systemctl show --value -p MemoryMin {unit}")) > 0
    assert host.run("swarm process run --rm -- cat /proc/self/oom_score_adj") == "0"
