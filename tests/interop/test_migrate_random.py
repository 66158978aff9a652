"""Random Docker swarms: either the check refuses and nothing changes, or all works afterwards.

The migrated swarm goes on living, and the same steps without a migration are the control.
"""

from __future__ import annotations

import json
import socket
import subprocess
import threading
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from ipaddress import ip_address, ip_network

import dns.message
import dns.rrset
import pytest
from support.docker import random_swarm
from support.docker.docker_swarm import SECONDS, DockerSwarm, docker_swarm
from support.docker.habits import PAGE, Life, dockerd_flags
from support.docker.random_swarm import Design, draw
from support.waiting import eventually

from swarm.errors import SwarmError
from swarm.linux.netns import in_netns
from swarmctl.lab.engine import BUSYBOX, installed_version

pytestmark = [pytest.mark.interop, pytest.mark.long, pytest.mark.timeout(900)]

SEEDS = (0, 1, 4, 8, 10, 11, 14, 15, 18, 25, 27)
"""These make every choice that the first 30 seeds make."""
CONTROL_SEEDS = (14, 29)
"""These have all habits between them."""

OUTSIDE = "192.0.2.200"
"""The address of a host that is not in the swarm."""

HOST_STATE = """
iptables -w -S; iptables -w -t nat -S; nft list tables; ip -o link; ip route show table all
ls -A "$0" "$1"; swarm info --format {{.Swarm}}
"""


def test_the_seeds_make_every_choice():
    designs = [draw(seed) for seed in SEEDS]
    assert {design.obstacle for design in designs} == {"", *random_swarm.OBSTACLES}
    migrated = repr([design for design in designs if not design.obstacle])
    kinds = ("LANS", "ROUTES", "INIT_FLAGS", "SUBNETS", "NETWORK_FLAGS", "SERVICE_FLAGS", "HABITS")
    choices = [choice for kind in kinds for choice in getattr(random_swarm, kind) if choice]
    assert [each for each in choices if not all(word in migrated for word in each.split())] == []


@pytest.mark.release
@pytest.mark.parametrize("seed", SEEDS)
def test_a_swarm_is_refused_unchanged_or_works_afterwards(seed, tmp_path):
    design = draw(seed)
    with all_faults() as trying, living_swarm(design, tmp_path) as life:
        swarm = life.swarm
        assert "m1" in swarm.ours("node", "ls"), "the idle daemon hides Docker's swarm"
        with trying("follow_advice"):
            life.follow_advice()
        if design.is_paused:
            swarm["m1"].docker("node", "update", "--availability=pause", design.hosts[-1])
        containers = swarm.containers()
        for host in design.hosts:
            before = snapshot(swarm, host) if design.obstacle else None
            result = migrate(life, host)
            if result.returncode == 2 and design.obstacle:
                assert snapshot(swarm, host) == before
                return
            assert result.returncode == 0, result.stdout + result.stderr + history(swarm, host)
        assert not design.obstacle, "take it out of OBSTACLES if it is supported now"
        with trying("announcements"):
            check_announcements(life)
        with trying("containers"):
            check_containers(life, containers)
        availabilities = swarm.ours("node", "ls", "--format={{.Availability}}")
        assert availabilities.count("Pause") == design.is_paused
        if design.is_paused:
            swarm.ours("node", "update", "--availability=active", design.hosts[-1])
        with outside_world(swarm, design, tmp_path) as clients:
            await_working(swarm, design, clients)
            for step in life.steps():
                with trying(step.__name__):
                    step()
                    if step in {life.replace_tasks, life.restart_engine}:
                        await_working(swarm, design, clients)


@pytest.mark.release
@pytest.mark.parametrize("seed", CONTROL_SEEDS)
def test_the_same_steps_work_without_a_migration(seed, tmp_path):
    design = draw(seed)
    design.init = [flag for flag in design.init if flag != "--autolock"]  # a restart would lock it
    for network in design.networks:
        # Docker puts each container into a random subnet, and loses packets between the subnets.
        for flag in [flag for flag in network.flags if flag.startswith("--subnet=")][1:]:
            network.flags.remove(flag)
    with living_swarm(design, tmp_path) as life:
        for step in life.steps():
            step()


@contextmanager
def all_faults():
    """Provide a context for each step, and fail only at the end, so that no fault hides another."""
    faults = []

    @contextmanager
    def trying(step: str):
        try:
            yield
        except (AssertionError, SwarmError) as error:
            error.add_note(f"in the step {step}")
            faults.append(error)

    try:
        yield trying
    finally:
        if faults:
            raise ExceptionGroup("the migration has broken something", faults)


@contextmanager
def living_swarm(design: Design, folder):
    with docker_swarm(
        "rnd",
        managers=design.hosts[:1],
        workers=design.hosts[1:],
        daemons=design.hosts,
        init=[*design.init, "--dispatcher-heartbeat=30s"],  # a busy machine must not lose nodes
        dockerd=dockerd_flags(design),
        mtu=design.mtu,
        configure=partial(configure_host, design),
    ) as swarm:
        deploy(swarm, design, folder)
        life = Life(swarm, design, folder)
        life.begin()
        yield life


def migrate(life: Life, host: str) -> subprocess.CompletedProcess[str]:
    drain = ["--drain", "--force"] * (life.design.drains and host == "m1")
    life.swarm.mixed.has_dockers_managers = False
    result = life.swarm.swarm(
        host, "migrate", *drain, f"--timeout={SECONDS}", "--unlock-key-file=-"
    )
    life.announced += result.stderr.partition("Taking Docker out of swarm mode")[0]
    return result


def history(swarm: DockerSwarm, host: str) -> str:
    """Return the containers and the daemon's log, which explain a failed migration."""
    log = swarm.mixed.cluster.lab.state.log(host).read_text()
    return swarm[host].attempt("ps", "-a").stdout + log[-20000:]


def check_announcements(life: Life) -> None:
    design = life.design
    announced = life.announced
    assert ("job: ended tasks beyond the history" in announced) == design.has_old_jobs
    assert ("overlaps the hosts' route" in announced) >= hides_lan(life.swarm, design)
    assert announced.count("real addresses of the routing mesh's clients") == 1
    assert ("Docker's API on" in announced) == ("TCP port" in design.habits)
    assert ("Warning: container" in announced) == ("panel" in design.habits)
    assert "Docker's setting" not in announced
    assert "has changed since" not in announced


def check_containers(life: Life, before) -> None:
    """Check that exactly the announced containers have restarted or gone."""
    design = life.design
    trims_jobs = design.has_old_jobs and not design.drains
    expected = ["job"] * trims_jobs + ["panel", "panel-helper"] * ("panel" in design.habits)

    def changed():
        now = life.swarm.containers()
        names = []
        for key, (host, name, state, _) in before.items():
            service, is_task, _ = name.partition(".")
            is_drained = design.drains and is_task and (host == "m1" or service == "job")
            is_idle = service in {"nightly", "stuck"} and state != "running"
            if now.get(key) != before[key] and not is_drained and not is_idle:
                names.append(service)
        return sorted(names)

    eventually(changed, expected, seconds=SECONDS)


def configure_host(design: Design, lab, host) -> str:
    """Give a host the design's routes, and return the address that it advertises."""
    commands = [f"ip route replace {route}" for route in design.routes]
    address = lab.state.require(host).address
    if design.lan:
        address = str(design.lan.ip + 1 + design.hosts.index(host))
        commands.append(f"ip address add {address}/{design.lan.network.prefixlen} dev eth0")
    result = lab.run(host, "sh", "-ec", "\n".join(commands))
    assert result.returncode == 0, result.stderr
    return address


def deploy(swarm: DockerSwarm, design: Design, folder) -> None:
    docker = swarm["m1"].docker
    (folder / "motd").write_text("{{.Service.Name}}")
    docker("secret", "create", "word", str(folder / "motd"))
    docker("config", "create", "--template-driver=golang", "motd", str(folder / "motd"))
    for network in design.networks:
        attachable = ["--attachable"] * (network is design.networks[0])
        docker("network", "create", "-d", "overlay", *attachable, *network.flags, network.name)
    for service in design.services:
        swarm.service(service.name, "--update-parallelism=0", "--restart-delay=1s", *service.flags)
    if design.has_old_jobs:
        # Docker numbers a job's first slot 0, whose history is counted for each node.
        pinned = f"--constraint=node.hostname=={design.hosts[-1]}"
        swarm.service("job", "--mode=replicated-job", pinned, command=["echo"])

        def completed():
            return docker("service", "ps", "--format={{.CurrentState}}", "job").count("Complete")

        eventually(completed, 1, seconds=SECONDS)
        docker("service", "update", "-d", "--no-resolve-image", "--force", "job")
        eventually(completed, 2, seconds=SECONDS)
    swarm.await_tasks(**{service.name: service.tasks for service in design.services})


def snapshot(swarm: DockerSwarm, host: str) -> list[object]:
    """Return what a refused migration must not change."""
    lab = swarm.mixed.cluster.lab
    engine = swarm[host]
    directories = (str(engine.folder / "data"), str(lab.state.state_dir(host)))
    state = lab.run(host, "sh", "-c", HOST_STATE, *directories).stdout
    return [
        # IPv6 link-local addresses appear a moment after their interface.
        [line for line in state.splitlines() if "fe80:" not in line and "ff00:" not in line],
        swarm.containers(),
        (engine.folder / "daemon.json").read_text(),
        engine.docker("info", "--format={{.Swarm.LocalNodeState}} {{.LiveRestoreEnabled}}"),
        swarm.ours("node", "inspect", "--format={{json .Spec}}", *swarm.mixed.engines),
    ]


def subnets(swarm: DockerSwarm, *networks: str) -> list:
    described = json.loads(swarm.ours("network", "inspect", *networks))
    return [ip_network(network["IPAM"]["Config"][0]["Subnet"], False) for network in described]


def hides_lan(swarm: DockerSwarm, design: Design) -> bool:
    overlays = subnets(swarm, "ingress", "net0")
    return bool(design.lan) and any(design.lan.network.overlaps(cidr) for cidr in overlays)


@contextmanager
def outside_world(swarm: DockerSwarm, design: Design, folder):
    """Add a host with a web server, and the hosts' name servers. Yield the new host's addresses.

    Where the hosts' LAN allows it, they include addresses that tasks and routers have, too.
    """
    lab = swarm.mixed.cluster.lab
    lab.add_bare("out")
    addresses = [f"{OUTSIDE}/24"]
    if design.lan:
        lan = design.lan.network
        hidden = [cidr[i] for cidr in subnets(swarm, "ingress", "net0") for i in (1, 3, 5)]
        addresses += [f"{ip}/{lan.prefixlen}" for ip in (design.lan.ip, *hidden) if ip in lan]
    for address in addresses:
        lab.run("out", "ip", "address", "add", address, "dev", "eth0").check_returncode()
    (folder / "index.html").write_text(PAGE)
    command, _ = lab.argv("out", [str(BUSYBOX), "httpd", "-f", "-p", "8080", "-h", str(folder)])
    with ExitStack() as stack:
        stack.callback(stack.enter_context(subprocess.Popen(command)).kill)
        for host in design.hosts:
            stack.enter_context(name_server(lab, host))
        yield [address.partition("/")[0] for address in addresses]


@contextmanager
def name_server(lab, host):
    """Answer every query for an IPv4 address with ``OUTSIDE``, at the host's lab address."""
    with in_netns(lab.state.netns(host)):
        server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind((lab.state.require(host).address, 53))
    server.settimeout(0.2)
    stop = threading.Event()

    def serve():
        while not stop.is_set():
            with suppress(TimeoutError):
                data, client = server.recvfrom(4096)
                reply = dns.message.make_response(dns.message.from_wire(data), True)
                (question,) = reply.question
                if question.rdtype == 1 and str(question.name) == "outside.example.":
                    reply.answer.append(dns.rrset.from_text(question.name, 0, "IN", "A", OUTSIDE))
                server.sendto(reply.to_wire(), client)

    thread = threading.Thread(target=serve)
    thread.start()
    with server:
        try:
            yield
        finally:
            stop.set()
            thread.join()


def await_working(swarm: DockerSwarm, design: Design, clients: list[str]) -> None:
    swarm.await_running(**{service.name: service.tasks for service in design.services})
    eventually(lambda: list(problems(swarm, design, clients)), [], seconds=SECONDS)


def problems(swarm: DockerSwarm, design: Design, clients: list[str]):
    """Yield the first thing that fails: a name, a task, outbound access or a published port."""
    mixed = swarm.mixed
    # Before 28, Docker queries the host's name servers from inside the container.
    is_recent = int(installed_version().partition(".")[0]) >= 28
    outside = "outside.example" if is_recent else OUTSIDE
    members = {f"guest-{host}": design.networks[:1] for host in design.hosts}
    members |= {f"{service.name}.": service.networks for service in design.services}
    for prefix, networks in members.items():
        for host, container in swarm.running(prefix):
            targets = [outside, *(f"visitor-{other}" for other in design.hosts)]
            for service in design.services:
                targets += [service.name, f"{service.name}-alias"]
                for network in networks:
                    if network in service.networks:
                        name = f"tasks.{service.name}.{network.name}"
                        tasks = mixed.addresses(host, container, name)
                        if len(tasks) != service.tasks:
                            yield f"{container} resolves {name} to {tasks}"
                            return
                        targets += sorted(tasks)
            script = 'for to; do wget -qO- "http://$to:8080/" || exit; done'
            result = mixed.busybox(host, container, "sh", "-c", script, "sh", *targets, seconds=30)
            if result.stdout != PAGE * len(targets):
                yield f"{container}: {targets[result.stdout.count(PAGE) :]}: {result.stderr}"
                return
    lab = mixed.cluster.lab
    # A task with a host-mode port sends its replies to clients in its own subnets into the overlay.
    hidden = {}
    for service in design.services:
        if "--mode=global" in service.flags:
            hidden[service.port] = subnets(swarm, *(network.name for network in service.networks))
        elif service.port:
            hidden[service.port] = []
    for client in clients:
        ip = ip_address(client)
        ports = [port for port, cidrs in hidden.items() if not any(ip in cidr for cidr in cidrs)]
        for number, host in enumerate(design.hosts, start=1):
            is_on_lan = design.lan and ip in design.lan.network
            node = str(design.lan.ip + number) if is_on_lan else swarm[host].address
            for port in ports:
                if (page := fetch(lab, client, node, port)) != PAGE:
                    yield f"{client} -> {node}:{port}: {page}"
                    return


def fetch(lab, client: str, node: str, port: int) -> str:
    """Return the page that the outside host gets from one of its addresses, or the error."""
    try:
        with in_netns(lab.state.netns("out")):
            connection = socket.create_connection((node, port), 10, (client, 0))
        with connection, connection.makefile() as response:
            connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
            return response.read().partition("\n\n")[2]
    except OSError as error:
        return str(error)
