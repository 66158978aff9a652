"""What runs on the cluster, and the commands that create it.

The stack ``shop`` is the example application, with a backup every 30 seconds, and ``kv`` is the
etcd example.

All other containers run a server that sends its host name and then echoes. Each host has one
standalone container, its *probe*. The service ``everywhere`` is global and is never changed, so
there are connections that must survive. The stack ``blog`` gets what the application could not
survive: it is scaled to zero and removed, the home of its sticky ``db`` is drained, and every
deployment changes its secret.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterable, Iterator
from pathlib import Path
from random import Random
from typing import NamedTuple

from support.application.stack import SECRET, Stack

from endurance.snapshot import Snapshot
from endurance.testbed import HOSTS
from swarmctl.lab.engine import IMAGE

PORT = 7000
DEVICE = "/dev/stick"
"""The server of the service ``vault`` does not start without it."""

SERVER = (
    "sh",
    "-c",
    (
        "[ -c ${DEVICE:-/dev/null} ] || exit 1; "
        # It exits with 0 on SIGTERM, as most servers do.
        f"trap 'exit 0' TERM; busybox nc -ll -p {PORT} -e sh -c 'echo $HOSTNAME; exec cat' & wait"
    ),
)

PROXY, WEB, DATABASE, BACKUP = "shop_proxy", "shop_web", "shop_db", "shop_backup"
APPLICATION = {PROXY, WEB, DATABASE, BACKUP}
_PASSWORD_FILE = "password"

ETCD, ETCD_PORT, ETCD_QUORUM = "kv_etcd", 8003, 2
PERMANENT = {"everywhere", ETCD, *APPLICATION}
"""The services that are not scaled, updated or rebalanced at random."""

STACK = "blog"
SUBNET_POOL = "10.64.0.0/16"
SUBNETS = {
    name: f"10.64.{number}.0/24"
    for number, name in enumerate(("front", "guarded", "spare", "blog_back"))
}
"""Fixed, so that a network can be created again only if its predecessor is really gone."""

PUBLISHED = {"everywhere": 8001, "blog_web": 8002}
VISITOR = "visitor"
"""A container that runs only for a moment."""

TRANSIENT_NAMES = (VISITOR, f"{STACK}_web", f"{STACK}_db")

SETTINGS = (
    # A node is Down after three periods, which is longer than any fault but an outage.
    "--dispatcher-heartbeat=10s",
    "--snapshot-interval=200",
    "--task-history-limit=2",
)


class Command(NamedTuple):
    """The words of a command, and the host that must run it; by default, any manager."""

    words: tuple[str, ...]
    host: str = ""


def docker(*words: str, host: str = "") -> Command:
    return Command(("docker", *words), host)


def probe(host: str) -> str:
    return f"probe-{host}"


def allow_label(hosts: Iterable[str]) -> str:
    clients = ", ".join(f"container:{probe(host)}" for host in hosts)
    return f"overswarm.allow={PORT} from {clients}"


def create_network(name: str, *flags: str) -> Command:
    return docker(
        "network", "create", "-d", "overlay", "--attachable",
        f"--subnet={SUBNETS[name]}", *flags, name
    )  # fmt: skip


def deploy(stack: str, version: int, rng: Random, directory: Path) -> Command:
    """Write a stack file with the services ``web`` and ``db``, and return its deploy command."""

    def service(replicas: int, condition: str) -> dict:
        policy = {"monitor": "1s", "failure_action": "continue"}
        return {
            "image": IMAGE,
            "command": [word.replace("$", "$$") for word in SERVER],
            "environment": {"VERSION": str(version)},
            "deploy": {
                "replicas": replicas,
                "labels": {"overswarm.grace": "1"},
                "restart_policy": {"condition": condition, "delay": "1s"},
                "update_config": {**policy, "order": rng.choice(["stop-first", "start-first"])},
                "rollback_config": policy,
            },
        }

    web = service(rng.randint(1, 2), "any")
    web |= {"networks": ["front", "back"], "ports": [f"{PUBLISHED[f'{stack}_web']}:{PORT}"]}
    db = service(1, "on-failure") | {"networks": ["back"], "secrets": ["key"]}
    if rng.random() < 0.3:
        test = ["CMD", "cat", "/run/secrets/key"]
        db["healthcheck"] = {"test": test, "interval": "5s", "timeout": "60s", "retries": 10}
    db["deploy"]["labels"]["overswarm.sticky"] = "true"
    key = directory / f"{stack}-{version}.key"
    key.write_text(str(version))
    back = {"ipam": {"config": [{"subnet": SUBNETS[f"{stack}_back"]}]}}
    content = {
        "version": "3.8",
        "services": {"web": web, "db": db},
        "networks": {"front": {"external": True}, "back": back},
        "secrets": {"key": {"file": str(key), "labels": {"overswarm.updatable": "true"}}},
    }
    path = directory / f"{stack}-{version}.yml"
    path.write_text(json.dumps(content, indent=1))
    return docker("stack", "deploy", "--resolve-image=never", "-c", str(path), stack)


def prepare_application(application: Stack) -> None:
    application.log_in()
    (application.operator.home / _PASSWORD_FILE).write_text(secrets.token_hex())
    # An update that a fault pauses would wait for the operator.
    persistent = {"failure_action": "continue"}
    at_once = {"parallelism": 0}  # for shorter rounds
    # A backup that is not sticky must go on when its node fails.
    labels = {"overswarm.schedule": "*/30 * * * * *", "overswarm.sticky": "false"}
    application.override(
        web={"deploy": {"update_config": at_once, "rollback_config": at_once | persistent}},
        db={"deploy": {"update_config": persistent}},
        backup={"deploy": {"labels": labels | {"overswarm.schedule.timeout": "2m"}}},
    )


def missing(application: Stack, now: Snapshot) -> Iterator[Command]:
    """Yield the commands that create any missing parts of the permanent workload."""
    if "front" not in now.networks:
        yield create_network("front")
    if "guarded" not in now.networks:
        yield create_network("guarded", "--label=overswarm.policy=enforce")
    for name, flags in {
        "everywhere": (
            "--network=front",
            "--mode=global",
            f"-p={PUBLISHED['everywhere']}:{PORT}",
            "--label=overswarm.privileged=true",
        ),
        "vault": (
            "--network=guarded",
            "--label",
            allow_label(HOSTS[:2]),
            f"--label=overswarm.devices=/dev/zero:{DEVICE}",
            f"--env=DEVICE={DEVICE}",
        ),
    }.items():
        if name not in now.services:
            yield docker(
                "service", "create", "-d", "--no-resolve-image", f"--name={name}", *flags,
                "--label=overswarm.grace=1", "--restart-delay=1s",
                "--update-monitor=1s", "--update-failure-action=continue",
                "--rollback-monitor=1s", "--rollback-failure-action=continue",
                IMAGE, *SERVER,
            )  # fmt: skip
    if SECRET not in now.secrets:
        yield docker("secret", "create", SECRET, _PASSWORD_FILE)
    if APPLICATION - now.services.keys() - now.jobs.keys():
        yield docker(*application.prepare("1"))
    for host in HOSTS:
        name = probe(host)
        container = now.container(name)
        if not container:
            yield docker(
                "create", f"--name={name}", f"--hostname={name}", "--restart=always",
                "--network=front",
                IMAGE, *SERVER, host=host,
            )  # fmt: skip
        if not container or not container.process:
            yield docker("start", name, host=host)
        if not container or "guarded" not in container.addresses:
            yield docker("network", "connect", "guarded", name, host=host)


def can_spare(now: Snapshot, *hosts: str) -> bool:
    """Return whether etcd keeps its quorum without these hosts."""
    return sum(task.host not in hosts for task in now.running(ETCD)) >= ETCD_QUORUM


def strays(now: Snapshot) -> Iterator[Command]:
    """Yield the commands that remove what an interrupted ``docker run --rm`` has left."""
    for container in now.containers:
        if container.name == VISITOR:
            yield docker("rm", "-f", container.id, host=container.host)


def removals(now: Snapshot) -> Iterator[Command]:
    """Yield the commands that remove everything, and make all nodes active."""
    for container in now.containers:
        if not container.task:
            yield docker("rm", "-f", container.id, host=container.host)
    networks = now.networks.keys() - {"ingress"}
    for kind, names in (
        ("service", now.services | now.jobs),
        ("secret", now.secrets),
        ("config", now.configs),
        ("network", networks),
    ):
        if names:
            yield docker(kind, "rm", *sorted(names))
    for host in HOSTS:
        if host not in now.active:
            yield docker("node", "update", "--availability=active", host)
