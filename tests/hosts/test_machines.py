"""The packages on whole virtual machines: an x86-64 manager and an arm64 worker, behind ufw.

Emulation is slow, so all tests share one cluster. Each begins and ends with everything working.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import socket
import subprocess
from pathlib import Path

import pytest
from kernel.wiretap import Wiretap
from support.hosts.playbooks import controller_of
from support.hosts.systemd_hosts import boot, booted
from support.hosts.virtual_machines import VirtualMachine
from support.lab import confinement_probe
from support.lab.releases import PROJECT
from support.waiting import wait_until

pytestmark = [pytest.mark.release, pytest.mark.timeout(5400)]

DOCKER = "docker -H unix:///run/swarm/docker.sock"
CREATE_SERVICE = f"{DOCKER} service create --detach --no-resolve-image"
IMAGE = "localhost/busybox"
IMPORT_IMAGE = f"""
mkdir -p image/bin image/www
cp /usr/bin/busybox image/bin
chroot image /bin/busybox --install -s /bin
echo "page of $(uname -m)" > image/www/index.html
tar -cC image . | docker import - {IMAGE}
"""
PAGES = {"page of x86_64", "page of aarch64"}
# The machines' Docker 26 does not know mseal(2). tests/lab/test_confinement.py compares with 28.
ALLOWED_BY_DOCKER_28 = {"call 462"}
ECHO_CLIENT = """
import socket, sys
address, message, count = sys.argv[1], sys.argv[2].encode(), int(sys.argv[3])
with socket.create_connection((address, 7), timeout=60) as connection:
    replies = connection.makefile("rb")
    for _ in range(count):
        connection.sendall(message)
        assert replies.read(len(message)) == message
"""
SEND_TO_LOOPBACK = """
import socket, sys
sender = socket.socket(type=socket.SOCK_DGRAM)
for _ in range(int(sys.argv[1])):
    sender.sendto(b"", ("127.0.0.1", 9))
"""
MEMORY_HOG = """
BEGIN {
    mebibyte = "x"
    for (i = 0; i < 20; i++) mebibyte = mebibyte mebibyte
    for (i = 0; i < 2000; i++) kept[i] = mebibyte i
}
"""


def build(script, argument, **variables):
    """Run a script from ``deploy``, and return the path that it prints."""
    command = ["bash", PROJECT / "deploy" / script, argument]
    output = subprocess.check_output(command, env=os.environ | variables, text=True)
    return Path(output.splitlines()[-1])


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    """Each architecture's .deb, in one directory. ``OVERSWARM_PACKAGE`` can name built ones."""
    directory = tmp_path_factory.mktemp("packages")
    if built := os.environ.get("OVERSWARM_PACKAGE"):
        for file in Path(built).resolve().parent.glob("*.deb"):
            (directory / file.name).symlink_to(file)
    for architecture in ("amd64", "arm64"):
        if not list(directory.glob(f"*_{architecture}.deb")):
            build("package.sh", directory, ARCH=architecture, FORMATS="deb", COMPRESSION="1")
    return sorted(directory.glob("*.deb"))


@pytest.fixture(scope="module")
def bare_machines(tmp_path_factory):
    images = {
        "m1": build("testing/prepare-machines.sh", "amd64"),
        "w1": build("testing/prepare-machines.sh", "arm64"),
    }
    with booted(VirtualMachine, "vms", images, tmp_path_factory.mktemp("disks")) as both:
        yield both


@pytest.fixture(scope="module")
def machines(packages, bare_machines):
    """A cluster with a task of the service ``web`` on each node."""
    install(bare_machines, packages[0])
    start_web(bare_machines)
    return bare_machines


def install(machines, package):
    """Form a cluster behind ufw, with the playbook that is in ``package``."""
    for machine in machines:
        machine.run("ufw allow 22/tcp; ufw --force enable")
    with controller_of(machines, package) as controller:
        unpacked = controller.home / "package"
        subprocess.run(["dpkg-deb", "--extract", package, unpacked], check=True)
        controller.playbooks = unpacked / "usr/share/doc/overswarm/deploy/ansible"
        controller.play(
            "install",
            machines,
            overswarm_firewall="ufw",
            overswarm_timeout=VirtualMachine.patience,
            # An emulated worker can miss the default heartbeats on a busy test machine.
            overswarm_init_options=["--dispatcher-heartbeat=20s"],
            ansible_ssh_timeout=120,
        )


def start_web(machines):
    for machine in machines:
        machine.run(IMPORT_IMAGE)
    machines[0].run(f"""
        {DOCKER} network create --driver overlay plain
        {DOCKER} network create --driver overlay --opt encrypted private
        {CREATE_SERVICE} --name web --mode global --network plain --network private \
            --publish 8080:80 {IMAGE} sh -c 'httpd -h /www; exec nc -ll -p 7 -e /bin/cat'
    """)
    await_published_port(machines)


def await_published_port(machines):
    """Wait until an outside client reaches both tasks through each node."""
    missing = set()
    for machine in machines:
        missing |= {(machine.name, page) for page in PAGES}

    def has_seen_all():
        for machine in machines:
            curl = ["curl", "--noproxy", "*", "--max-time", "10", f"{machine.address}:8080"]
            command = ["nsenter", f"--net={machine.gateway}", *curl]
            reply = subprocess.run(command, capture_output=True, text=True, check=False)
            missing.discard((machine.name, reply.stdout.strip()))
        return not missing

    def describe():
        return f"no reply: {missing}\n" + "\n".join(machine.journal() for machine in machines)

    wait_until(has_seen_all, seconds=VirtualMachine.patience, what=describe)


def web_container(machine):
    (container,) = json.loads(machine.run("docker inspect $(docker ps -qf name=web)"))
    return container


def echo_script(client, server, network, message, count=1):
    """Return a script for ``client`` that exchanges messages between the two machines' tasks."""
    pid = web_container(client)["State"]["Pid"]
    address = web_container(server)["NetworkSettings"]["Networks"][network]["IPAddress"]
    program = ["python3", "-c", ECHO_CLIENT, address, message, str(count)]
    return shlex.join(["nsenter", f"--target={pid}", "--net", *program])


def assert_only_the_plain_network_is_readable(manager, worker):
    marker = "a confidential message"
    tap = Wiretap(worker.gateway, worker.port, outgoing=True)
    tap.forbid(marker.encode())
    try:
        # The message fills several packets.
        manager.until(echo_script(manager, worker, "private", marker * 200))
        assert tap.take_leaks() == []
        manager.until(echo_script(manager, worker, "plain", marker))
        assert tap.take_leaks()
    finally:
        tap.close()


def ip_packets_received(machine):
    names, values = machine.run("grep ^Ip: /proc/net/snmp").splitlines()
    counters = dict(zip(names.split(), values.split(), strict=True))
    return int(counters["InReceives"])


def test_both_architectures_form_a_healthy_cluster(machines):
    manager, _ = machines
    nodes = json.loads(manager.run(f"{DOCKER} node inspect m1 w1"))
    architectures = [node["Description"]["Platform"]["Architecture"] for node in nodes]
    assert architectures == ["x86_64", "aarch64"]
    assert [node["Status"]["State"] for node in nodes] == ["ready", "ready"]
    manager.until("swarm doctor")
    for machine in machines:
        assert web_container(machine)["AppArmorProfile"] == "docker-default"
        assert 'apparmor="DENIED"' not in machine.run("dmesg")


def test_an_encrypted_network_works_behind_ufw(machines):
    for machine in machines:
        assert "Default: deny (incoming)" in machine.run("ufw status verbose")
    assert_only_the_plain_network_is_readable(*machines)


@pytest.mark.parametrize("network", ["plain", "private"])
def test_the_fast_path_bypasses_the_hosts_ip_stacks(machines, network):
    manager, worker = machines
    messages = 2000
    script = echo_script(manager, worker, network, "hello", messages)
    before = {machine: ip_packets_received(machine) for machine in machines}
    manager.run(script)
    for machine in machines:
        received = ip_packets_received(machine) - before[machine]
        assert received < messages, f"{machine.name} received {received} packets"
        machine.run(f"python3 -c {shlex.quote(SEND_TO_LOOPBACK)} {messages}")
        assert ip_packets_received(machine) - before[machine] >= received + messages, "control"


def test_swarm_run_on_arm64_permits_no_more_than_docker_run(machines):
    _, worker = machines
    device = worker.run("truncate --size 1M scratch; losetup --find --show scratch")
    source = Path(confinement_probe.__file__).read_text()
    probe = (
        f"/usr/bin/python3 -c {shlex.quote(source)}"
        f" $(stat --format %r {device}) $(readlink /proc/self/ns/*)"
    )
    programs = "--volume /usr:/usr:ro --volume /lib:/lib:ro"
    ours = json.loads(worker.run(f"swarm process run --rm -- {probe}"))
    dockers = json.loads(worker.run(f"docker run --rm --network none {programs} {IMAGE} {probe}"))
    assert f"socket {socket.AF_INET}" in ours["permitted"]
    assert set(ours["permitted"]) - set(dockers["permitted"]) <= ALLOWED_BY_DOCKER_28


def test_a_task_that_uses_all_memory_is_the_only_victim(machines):
    manager, _ = machines

    def bystanders():
        tasks = manager.run(f"{DOCKER} service ps --quiet --filter desired-state=running web")
        daemons = manager.run("systemctl show --property MainPID swarm docker containerd")
        return set(tasks.split()), daemons

    def victims():
        # SSH hardly works while the machine thrashes.
        return re.findall(r"Out of memory: Killed process \d+ \((.*?)\)", manager.console())

    before = bystanders()
    manager.run(
        f"{CREATE_SERVICE} --name hog --constraint node.role==manager --restart-condition none"
        f" --network host {IMAGE} awk {shlex.quote(MEMORY_HOG)}"
    )
    wait_until(victims, seconds=manager.patience, what="the kernel has killed nothing")
    manager.until(f"{DOCKER} service ps --no-trunc hog", "137")
    manager.run(f"{DOCKER} service rm hog")
    await_published_port(machines)
    assert victims() == ["awk"]
    assert bystanders() == before


def test_a_power_cut_loses_no_acknowledged_write(machines):
    manager, worker = machines
    manager.run(f"{DOCKER} config create last -", b"written just before the power cut")
    manager.cut_power()
    worker.cut_power()
    boot(manager, worker)
    await_published_port(machines)
    assert "just before the power cut" in manager.run(f"{DOCKER} config inspect --pretty last")
    assert_only_the_plain_network_is_readable(manager, worker)
