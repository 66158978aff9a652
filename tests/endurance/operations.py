"""What users do.

Each kind of operation is a function that chooses one for the cluster's present state, or returns
None if there is nothing that it could do. An operation may fail while a fault lasts; it is then
repeated, and must succeed.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from random import Random

from support.application.stack import Stack

from endurance import workload
from endurance.snapshot import Json, Snapshot, environment_of, release_of
from endurance.testbed import HOSTS, MANAGERS, SURVIVOR
from endurance.workload import (
    DATABASE,
    PERMANENT,
    PROXY,
    STACK,
    VISITOR,
    WEB,
    Command,
    docker,
    probe,
)
from swarmctl.lab.engine import IMAGE


@dataclass(frozen=True)
class Operation:
    """Commands that belong together.

    Attributes:
        subjects: the names of what it changes. Tasks of these services and on these hosts may be
            replaced, and no other operation of the round has one of them.
        is_done: whether a snapshot shows its effect; None if it has none that can be seen.
        fails_requests: it may fail requests to the web application.
    """

    commands: Sequence[Command]
    subjects: Collection[str] = ()
    is_done: Callable[[Snapshot], bool] | None = None
    fails_requests: bool = False


@dataclass(frozen=True)
class Choice:
    """What an operation is chosen from. ``hosts`` excludes one that is about to have an outage."""

    now: Snapshot
    hosts: Sequence[str]
    rng: Random
    application: Stack

    def version(self) -> int:
        return self.rng.randrange(1_000_000)

    def service(self) -> str:
        """Return a service that may be changed."""
        return self.rng.choice(sorted(self.now.services.keys() - PERMANENT))

    def active_host(self) -> str:
        return self.rng.choice([host for host in self.hosts if host in self.now.active])


def release(choice: Choice) -> Operation:
    """Deploy a new image of the web application. A fault may make it roll back."""
    version, before = str(choice.version()), choice.now.services[WEB].get("UpdateStatus")

    def is_done(now: Snapshot) -> bool:
        status = now.services[WEB].get("UpdateStatus")
        rolls_back = status and status != before and status["State"].startswith("rollback")
        return bool(rolls_back) or release_of(now.services[WEB]) == version

    return Operation([_deploy_application(choice, version)], [WEB], is_done)


def configure_database(choice: Choice) -> Operation:
    setting = f"cluster_name = 'v{choice.version()}'\n"

    def is_done(now: Snapshot) -> bool:
        files = [db.process / "root/etc/postgresql.conf" for db in now.backends(DATABASE)]
        return any(setting in file.read_text() for file in files)

    command = _deploy_application(choice, release_of(choice.now.services[WEB]), setting)
    return Operation([command], [WEB, DATABASE], is_done)


def deploy_stack(choice: Choice) -> Operation:
    version = choice.version()
    services = (f"{STACK}_web", f"{STACK}_db")
    return Operation(
        [workload.deploy(STACK, version, choice.rng, choice.application.operator.home)],
        services,
        lambda now: all(_has_version(now, name, version) for name in services),
    )


def remove_stack(choice: Choice) -> Operation | None:
    if f"{STACK}_web" not in choice.now.services:
        return None
    return Operation(
        [docker("stack", "rm", STACK)],
        (f"{STACK}_web", f"{STACK}_db"),
        lambda now: (
            not any(name.startswith(STACK) for name in now.services | now.networks | now.secrets)
        ),
    )


def scale(choice: Choice) -> Operation:
    name, replicas = choice.service(), choice.rng.randint(0, 3)
    return Operation(
        [docker("service", "scale", "-d", f"{name}={replicas}")],
        [name],
        lambda now: now.services[name]["Spec"]["Mode"]["Replicated"]["Replicas"] == replicas,
    )


def update(choice: Choice) -> Operation:
    name, version = choice.service(), choice.version()
    return Operation(
        [_update(name, f"--env-add=VERSION={version}")],
        [name],
        lambda now: _has_version(now, name, version),
    )


def rebalance(choice: Choice) -> Operation:
    name = choice.rng.choice(sorted(choice.now.services.keys() - PERMANENT - choice.now.sticky))
    return Operation([Command(("swarm", "service", "rebalance", name))], [name])


def roll_back(choice: Choice) -> Operation | None:
    def essence(spec: Json) -> object:
        return environment_of(spec), spec["Mode"], spec["Labels"]

    services = choice.now.services
    changed = sorted(
        name for name in services.keys() - PERMANENT if services[name].get("PreviousSpec")
    )
    if not changed:
        return None
    name = choice.rng.choice(changed)
    return Operation(
        [docker("service", "rollback", "-d", name)],
        [name],
        lambda now: essence(now.services[name]["Spec"]) == essence(services[name]["PreviousSpec"]),
    )


def remove_container(choice: Choice) -> Operation | None:
    """Remove the container of a task behind the agent's back."""
    tasks = [task for task in choice.now.running() if task.host in choice.hosts]
    if not tasks:
        return None
    task = choice.rng.choice(sorted(tasks, key=str))
    (container,) = (each for each in choice.now.containers if each.task == task.id)
    return Operation(
        [docker("rm", "-f", container.name, host=task.host)],
        [task.service],
        lambda now: not now.container(container.name),
        fails_requests=task.service == WEB,
    )


def run_container(choice: Choice) -> Operation:
    host, seconds = choice.active_host(), choice.rng.choice("025")
    words = ("run", "--rm", f"--name={VISITOR}", "--network=front", IMAGE, "sleep", seconds)
    return Operation([docker(*words, host=host)], [VISITOR, f"availability of {host}"])


def change_network(choice: Choice) -> Operation:
    """Take the network ``spare`` one step through its life: create, connect, disconnect, remove."""
    users = [each for each in choice.now.containers if "spare" in each.addresses]
    if "spare" not in choice.now.networks:
        command = workload.create_network("spare")
        return Operation([command], ["spare"], lambda now: "spare" in now.networks)
    if not users and choice.rng.random() < 0.4:
        command = docker("network", "rm", "spare")
        return Operation([command], ["spare"], lambda now: "spare" not in now.networks)
    host = next((each.host for each in users if each.host in choice.hosts), choice.active_host())
    connects = all(each.host != host for each in users)
    return Operation(
        [
            docker(
                "network", "connect" if connects else "disconnect", "spare", probe(host), host=host
            )
        ],
        ["spare", f"availability of {host}"],
        lambda now: ("spare" in now.container(probe(host)).addresses) == connects,
    )


def change_availability(choice: Choice) -> Operation | None:
    """Drain a node, or end the drain."""
    drained = [host for host in HOSTS if host not in choice.now.active]
    host = drained[0] if drained else choice.active_host()
    if host not in choice.hosts or any(task.host == host for task in choice.now.running(DATABASE)):
        return None
    if not workload.can_spare(choice.now, host, *set(HOSTS).difference(choice.hosts)):
        return None
    subjects = (host, f"availability of {host}")
    if not drained:
        command = docker("node", "update", "--availability=drain", host)
        return Operation([command], subjects, lambda now: host not in now.active)
    return Operation(
        [
            docker("node", "update", "--availability=active", host),
            docker("start", probe(host), host=host),  # it cannot restart on a drained node
        ],
        subjects,
        lambda now: host in now.active and bool(now.container(probe(host)).process),
    )


def change_role(choice: Choice) -> Operation:
    """Promote the worker, or demote a manager if there is none."""
    managers = choice.now.managers
    if len(managers) == len(MANAGERS):
        (host,) = set(HOSTS) - set(managers)
        command = docker("node", "promote", host)
        return Operation([command], ["roles"], lambda now: host in now.managers)
    host = choice.rng.choice([each for each in choice.hosts if each != SURVIVOR])
    command = docker("node", "demote", host)
    return Operation([command], ["roles", PROXY], lambda now: host not in now.managers)


def change_policy(choice: Choice) -> Operation:
    mode = choice.rng.choice(["open", "audit", "enforce", "enforce"])
    return Operation(
        [Command(("swarm", "network", "update", f"--policy={mode}", "guarded"))],
        ["guarded"],
        lambda now: now.networks["guarded"]["Labels"].get("overswarm.policy", "open") == mode,
    )


def change_rule(choice: Choice) -> Operation:
    label = workload.allow_label(choice.rng.sample(HOSTS, 2))
    key, _, rule = label.partition("=")
    return Operation(
        [_update("vault", "--label-add", label)],
        ["vault"],
        lambda now: now.services["vault"]["Spec"]["Labels"][key] == rule,
    )


def rotate_ca(choice: Choice) -> Operation:
    root = choice.now.swarm["TLSInfo"]["TrustRoot"]
    return Operation(
        [docker("swarm", "ca", "--rotate", "-d")],
        ["swarm"],
        lambda now: (
            now.swarm["RootRotationInProgress"] or now.swarm["TLSInfo"]["TrustRoot"] != root
        ),
    )


def rotate_keys(choice: Choice) -> Operation:
    return Operation([Command(("swarm", "rotate-keys"))], ["swarm"])


def read_logs(choice: Choice) -> Operation:
    name = choice.rng.choice(sorted(choice.now.services.keys() - {"everywhere"}))
    return Operation([docker("service", "logs", name)], [name])


def run_in_task(choice: Choice) -> Operation:
    """Run a command that fails unless it finds the task's server. A drain would remove the task."""
    host = choice.active_host()
    test = f"echo ping | busybox nc 127.0.0.1 {workload.PORT} | grep -q $HOSTNAME"
    words = ("swarm", "service", "exec", f"everywhere.{host}", "sh", "-c", test)
    return Operation([Command(words)], [f"availability of {host}"])


def _deploy_application(choice: Choice, version: str, setting: str = "") -> Command:
    current = base64.b64decode(choice.now.configs["shop_postgresql"]["Spec"]["Data"])
    file = choice.application.operator.home / f"postgresql-{choice.version()}.conf"
    file.write_bytes(current + setting.encode())
    config = {"file": str(file), "labels": {"overswarm.updatable": "true"}}
    return docker(*choice.application.prepare(version, configs={"postgresql": config}))


def _update(service: str, *flags: str) -> Command:
    return docker("service", "update", "-d", "--no-resolve-image", *flags, service)


def _has_version(now: Snapshot, name: str, version: int) -> bool:
    service = now.services.get(name)
    return bool(service) and f"VERSION={version}" in environment_of(service["Spec"])


OPERATIONS: dict[str, tuple[Callable[[Choice], Operation | None], int]] = {
    "release": (release, 2),
    "configure-database": (configure_database, 1),
    "deploy-stack": (deploy_stack, 2),
    "remove-stack": (remove_stack, 1),
    "scale": (scale, 2),
    "update": (update, 2),
    "rebalance": (rebalance, 2),
    "roll-back": (roll_back, 1),
    "remove-container": (remove_container, 1),
    "run-container": (run_container, 3),
    "change-network": (change_network, 3),
    "change-availability": (change_availability, 1),
    "change-role": (change_role, 1),
    "change-policy": (change_policy, 1),
    "change-rule": (change_rule, 1),
    "rotate-ca": (rotate_ca, 1),
    "rotate-keys": (rotate_keys, 1),
    "read-logs": (read_logs, 1),
    "run-in-task": (run_in_task, 2),
}
"""Each kind with its relative frequency."""
