"""Draws a Docker swarm from a seed: its hosts' addresses, networks, services and habits."""

from __future__ import annotations

from dataclasses import dataclass, field
from ipaddress import IPv4Interface
from random import Random

LANS = (None, "10.0.200.0/16", "10.0.200.0/16", "10.0.0.200/24", "10.200.0.0/8", "172.28.0.100/20")
"""A second network on the hosts' link, which the swarm uses. The hosts follow this address."""

ROUTES = (
    "10.0.0.0/8 via 192.0.2.200 metric 9",
    "10.0.2.0/23 via 192.0.2.200",
    "192.168.0.0/16 via 192.0.2.200",
    "10.9.8.0/24 dev eth0",
    "blackhole 100.64.0.0/10",
    "198.18.0.0/15 via 192.0.2.200 table 7",
)

INIT_FLAGS = (
    "--autolock",
    "--data-path-port=7789",
    "--default-addr-pool=172.28.0.0/16 --default-addr-pool-mask-length=26",
    "--listen-addr=0.0.0.0:2377",
)

SUBNETS = (
    "",
    "",
    "",
    "--subnet=10.9.0.0/16 --ip-range=10.9.8.0/24 --gateway=10.9.255.254",
    "--subnet=192.168.5.16/28",
    "--subnet=10.5.0.0/24 --gateway=10.5.0.2 --aux-address=printer=10.5.0.200",
    "--subnet=198.18.5.128/25",
    "--subnet=172.30.192.0/24",  # inside our pool for outbound access
    "--subnet=192.0.2.0/27",  # hides the hosts and their name servers
    "--subnet=100.64.0.0/22 --subnet=100.64.8.0/24",
    "--subnet=10.0.128.0/17",
)

NETWORK_FLAGS = (
    "--opt=com.docker.network.driver.mtu=1400",
    "--opt=colour=blue",
    "--label=owner=shop",
)

SERVICE_FLAGS = (
    "--hostname={{.Service.Name}}-{{.Task.ID}}",
    "--env=NODE={{.Node.Hostname}}",
    "--secret=source=word,target=/etc/word,uid=33,mode=0400",
    "--config=source=motd,target=/motd",
    "--mount=type=tmpfs,dst=/scratch,tmpfs-size=1m",
    "--mount=src=data-{{.Task.Slot}},dst=/data",
    "--health-cmd=true --health-interval=2s",
    "--sysctl=net.core.somaxconn=512",
    "--ulimit=nofile=1024:2048",
    "--read-only",
    "--init",
    "--user=33:33",
    "--cap-drop=NET_RAW",
    "--host=legacy:10.0.0.9",
    "--dns-search=shop.example",
    "--log-opt=max-size=1m",
    "--constraint=node.platform.os==linux",
)

OBSTACLES = ("device", "tiny MTU", "conflicting options")
"""Things that work on Docker, but that our agent refuses."""

HABITS = (
    "host-gateway",
    "pools",
    "TCP port",
    "panel",
    "network IDs",
    "nightly job",
    "stuck update",
)
"""Things that real hosts have, and that a migration must keep or announce. See ``habits``."""


@dataclass(kw_only=True)
class Network:
    name: str
    flags: list[str]
    internal: bool = False


@dataclass(kw_only=True)
class Service:
    """A web server. ``port`` is published in the routing mesh, or in host mode if it is global."""

    name: str
    networks: list[Network]
    tasks: int
    flags: list[str]
    port: int = 0


@dataclass(kw_only=True)
class Design:
    """A swarm. A standalone container is on the first network of every host.

    Attributes:
        obstacle: one of ``OBSTACLES``, or empty if the migration has to succeed.
        has_old_jobs: a job has more ended tasks than the history limit.
        habits: some of ``HABITS``.
        drains: the manager is migrated with ``--drain``.
        is_paused: the last host is paused during the migration.
    """

    hosts: list[str]
    lan: IPv4Interface | None
    routes: list[str]
    init: list[str]
    mtu: int = 1500
    networks: list[Network] = field(default_factory=list)
    services: list[Service] = field(default_factory=list)
    obstacle: str = ""
    has_old_jobs: bool = False
    habits: list[str] = field(default_factory=list)
    drains: bool = False
    is_paused: bool = False
    nightly_mode: str = "replicated"


def draw(seed: int) -> Design:
    rng = Random(seed)

    def some(choices, chance):
        return [choice for choice in choices if rng.random() < chance]

    def flags(choices, chance):
        return " ".join(some(choices, chance)).split()

    lan = rng.choice(LANS)
    design = Design(
        hosts=["m1", *some(["w1"], 0.35)],
        lan=lan and IPv4Interface(lan),
        routes=some(ROUTES, 0.4),
        init=["--task-history-limit=1", *flags(INIT_FLAGS, 0.3)],
        mtu=rng.choice((1500, 1500, 1450)),
        has_old_jobs=rng.random() < 0.3,
    )
    for number, subnet in enumerate(rng.sample(SUBNETS, rng.randint(1, 3))):
        internal = number > 0 and rng.random() < 0.3
        chosen = [*subnet.split(), *flags(NETWORK_FLAGS, 0.3), *["--internal"] * internal]
        design.networks.append(Network(name=f"net{number}", flags=chosen, internal=internal))
    for number in range(2):
        design.services.append(_service(rng, design, number, flags(SERVICE_FLAGS, 0.25)))
    if rng.random() < 0.25:
        _add_obstacle(design, rng.choice(OBSTACLES))
        return design
    design.habits = some(HABITS, 0.6)
    design.drains = rng.random() < 0.2
    if not design.drains:
        design.nightly_mode = rng.choice(("replicated", "global"))
    has_global = any("--mode=global" in service.flags for service in design.services)
    has_idle_manager = "w1" in design.hosts and not has_global and rng.random() < 0.7
    for service in design.services:
        if has_idle_manager:
            service.flags.append("--constraint=node.role==worker")
        if "host-gateway" in design.habits:
            service.flags.append("--host=host.docker.internal:host-gateway")
    design.is_paused = not design.drains and rng.random() < 0.25
    return design


def _service(rng: Random, design: Design, number: int, flags: list[str]) -> Service:
    networks = [design.networks[0], *(other for other in design.networks[1:] if rng.random() < 0.6)]
    rng.shuffle(networks)
    name = f"web{number}"
    flags += [f"--network=name={network.name},alias={name}-alias" for network in networks]
    service = Service(name=name, networks=networks, tasks=rng.randint(1, 2), flags=flags)
    if number == 0:
        service.port = 8000
        flags += ["--endpoint-mode=vip", f"--replicas={service.tasks}", "--publish=8000:8080"]
    elif rng.random() < 0.5:
        service.port = 8001
        service.tasks = len(design.hosts)
        flags += ["--mode=global", "--publish=mode=host,published=8001,target=8080"]
    else:
        flags += [f"--endpoint-mode={rng.choice(('vip', 'dnsrr'))}", f"--replicas={service.tasks}"]
    return service


def _add_obstacle(design: Design, obstacle: str) -> None:
    """Add an obstacle. Only the last host gets one that is not in a network."""
    design.obstacle = obstacle
    network = design.networks[0]
    match obstacle:
        case "device":
            flags = [
                "--label=overswarm.devices=/dev/null",
                f"--constraint=node.hostname=={design.hosts[-1]}",
                f"--network=name={network.name},alias=device-alias",
            ]
            design.services.append(Service(name="device", networks=[network], tasks=1, flags=flags))
        case "tiny MTU":
            network.flags = ["--opt=com.docker.network.driver.mtu=500"]
        case "conflicting options":
            network.flags += ["--opt=overswarm.l2=true", "--opt=overswarm.multicast=off"]
