"""Services with volumes under a random history, on two hosts with real engines.

Each of the three clients gets a service with a named, an anonymous and an image's volume. A seed
chooses their settings, and the order of updates, rollbacks, crashes, drains and reboots. After each
step, every replica must have the lines that it has written, and the engines' records must show that
no two containers have had a volume at the same time.
"""

from __future__ import annotations

import itertools
import json
import random
from contextlib import closing
from dataclasses import dataclass, field
from datetime import UTC, datetime

from docker import APIClient
from docker.errors import NotFound

from support.docker.shell import Shell
from support.waiting import eventually

HOSTS = ("m1", "w1")
CLIENTS = ("deploy", "stack", "create")
KINDS = ("named", "anonymous", "image")
STEPS = ("update", "rollback", "crash", "drain", "reboot")


@dataclass
class Service:
    client: str
    kind: str
    replicas: int
    order: str
    version: int = 1
    previous: int = 0
    lines: dict[int, list[str]] = field(default_factory=dict)
    hosts: dict[int, str] = field(default_factory=dict)

    @property
    def name(self):
        return f"{self.client}_{self.kind}"

    @property
    def fails_over(self):
        return self.client != "deploy" and self.kind != "named"

    @property
    def image(self):
        """Every second version has another image, which leaves the directory empty too."""
        return f"{'declares' if self.kind == 'image' else 'plain'}:{self.version // 2 % 2}"

    @property
    def volume(self):
        return f"{self.name}_{{{{.Task.Slot}}}}"

    def in_file(self):
        mounts = {"named": ["data:/data"], "anonymous": ["/data"], "image": []}[self.kind]
        update = {"order": self.order, "monitor": "100ms", "parallelism": 0}
        deploy = {"replicas": self.replicas, "restart_policy": {"delay": "100ms"}}
        return {
            "image": self.image,
            "command": "sleep 9999",
            "stop_signal": "KILL",
            "environment": {"VERSION": str(self.version)},
            "volumes": mounts,
            "deploy": deploy | {"update_config": update, "rollback_config": update},
        }


class History:
    """Plays one seed on a :class:`~support.docker.docker_clients.DockerLab`."""

    def __init__(self, hosts, directory, seed, reboot):
        self._hosts = hosts
        self._sh = Shell(hosts, directory)
        self._rng = random.Random(seed)
        self._reboot_hosts = reboot
        self._versions = itertools.count(2)
        self._rows = itertools.count()
        self._services = [self._draw(client, kind) for client in CLIENTS for kind in KINDS]

    def _draw(self, client, kind):
        # With start-first, other clients' tasks share a named volume, because their spec says so.
        may_overlap = kind == "named" and client != "deploy"
        orders = ["stop-first"] if may_overlap else ["stop-first", "start-first"]
        return Service(client, kind, self._rng.choice((1, 1, 2)), self._rng.choice(orders))

    def play(self, rounds):
        """Apply every kind of step ``rounds`` times."""
        self._make_images()
        self._submit(is_new=True)
        self._check()
        steps = list(STEPS * rounds)
        self._rng.shuffle(steps)
        for step in steps:
            print(f"step: {step}")  # noqa: T201
            getattr(self, f"_{step}")()
            self._check(may_move=step in {"drain", "reboot"})

    def remove(self):
        """Remove the services. Only the volumes that outlive them may remain."""
        self._sh("swarm compose -p deploy down && swarm stack rm stack")
        self._sh(f"docker service rm {' '.join(f'create_{kind}' for kind in KINDS)}")
        lasting = [service for service in self._services if not service.fails_over]
        eventually(lambda: len(self._volumes()), sum(service.replicas for service in lasting))
        self._sh("swarm compose -p deploy down -v --yes")
        assert all(name.startswith(("stack_named", "create_named")) for name in self._volumes())

    def _volumes(self):
        engines = self._hosts.engines.values()
        return [name for engine in engines for name in engine.docker("volume", "ls", "-q").split()]

    def _make_images(self):
        for engine in self._hosts.engines.values():
            container = engine.docker("create", "busybox", "true").strip()
            for tag in range(2):
                change = f"--change=LABEL tag={tag}"
                engine.docker("commit", change, container, f"plain:{tag}")
                engine.docker("commit", change, "-c", "VOLUME /data", container, f"declares:{tag}")
            engine.docker("rm", container)

    def _of(self, client):
        return [service for service in self._services if service.client == client]

    def _submit(self, *, is_new=False):
        for client in "stack", "deploy":
            services = {service.kind: service.in_file() for service in self._of(client)}
            if client == "deploy":
                services = {key: it | {"pull_policy": "never"} for key, it in services.items()}
            volumes = {"data": {"name": self._of(client)[0].volume}}
            content = json.dumps({"services": services, "volumes": volumes})
            (self._sh.directory / f"{client}.yaml").write_text(content)
        for service in self._of("create"):
            settings = f"--detach --no-resolve-image {service.name}"
            command = (
                f"update --image {service.image} --env-add VERSION={service.version} {settings}"
            )
            if is_new:
                source = f"src={service.volume}," if service.kind == "named" else ""
                mount = "" if service.kind == "image" else f"--mount '{source}dst=/data'"
                command = (
                    f"create {mount} --env VERSION=1 --replicas {service.replicas}"
                    f" --update-order {service.order} --rollback-order {service.order}"
                    " --update-monitor 100ms --rollback-monitor 100ms --restart-delay 100ms"
                    f" --stop-signal KILL -d --no-resolve-image --name {service.name}"
                    f" {service.image} sleep 9999"
                )
            self._sh(f"docker service {command}")
        self._sh("docker stack deploy --detach --resolve-image never -c stack.yaml stack")
        self._sh("swarm deploy -p deploy -f deploy.yaml")

    def _update(self):
        version = next(self._versions)
        for service in self._services:
            service.previous, service.version = service.version, version
        self._submit()

    def _rollback(self):
        if not self._services[0].previous:
            self._update()
            self._check()
        for service in self._services:
            service.previous, service.version = 0, service.previous
            if service.client != "deploy":
                self._sh(f"docker service rollback --detach {service.name}")
        self._sh("swarm compose -p deploy rollback")

    def _crash(self):
        for host, engine in self._hosts.engines.items():
            running = sorted(it["Id"] for it in self._containers(host) if it["State"]["Running"])
            if running:
                engine.docker("kill", *self._rng.sample(running, (len(running) + 1) // 2))

    def _drain(self):
        host = self._rng.choice(HOSTS)
        self._sh(f"docker node update --availability drain {host}")
        eventually(lambda: self._hosts.engines[host].docker("ps", "-q").split(), [], seconds=120)
        self._sh(f"docker node update --availability active {host}")

    def _reboot(self):
        self._reboot_hosts()

    def _containers(self, host):
        socket = self._hosts.lab.state.engine_socket(host)
        inspected = []
        with closing(APIClient(f"unix://{socket}")) as client:
            for listed in client.containers(all=True):
                try:
                    inspected.append(client.inspect_container(listed["Id"]))
                except NotFound:
                    continue
        return inspected

    def _replicas(self):
        """Return the host, ID and version of the running containers, by service name and slot."""
        replicas = {}
        for host in HOSTS:
            for container in self._containers(host):
                if container["State"]["Running"]:
                    name, slot, _ = container["Name"].removeprefix("/").split(".")
                    variables = dict(text.split("=", 1) for text in container["Config"]["Env"])
                    found = host, container["Id"], int(variables["VERSION"])
                    replicas.setdefault((name, int(slot)), []).append(found)
        return replicas

    def _check(self, *, may_move=False):
        slots = [(it, slot) for it in self._services for slot in range(1, it.replicas + 1)]
        wanted = {(service.name, slot): [service.version] for service, slot in slots}

        def is_settled(replicas):
            return {key: [it[2] for it in found] for key, found in replicas.items()} == wanted

        replicas = eventually(self._replicas, is_settled, seconds=180)
        for service, slot in slots:
            ((host, container, _),) = replicas[service.name, slot]
            owner = f"{service.name}.{slot}"
            script = f"echo {owner}:{next(self._rows)} >>/data/rows; cat /data/rows"
            *found, new = (
                self._hosts.engines[host].docker("exec", container, "sh", "-c", script).split()
            )
            assert all(line.startswith(f"{owner}:") for line in found), (owner, found)
            has_failed_over = may_move and service.fails_over and host != service.hosts[slot]
            assert has_failed_over or found == service.lines.get(slot, []), (service, slot, found)
            service.lines[slot], service.hosts[slot] = [*found, new], host
        for host in HOSTS:
            assert not _overlaps(self._containers(host))


def _overlaps(containers):
    """Return the pairs of containers that have run with one volume at the same time."""
    runs = {}
    for container in containers:
        state = container["State"]
        start = datetime.fromisoformat(state["StartedAt"])
        end = datetime.now(UTC) if state["Running"] else datetime.fromisoformat(state["FinishedAt"])
        for mount in container["Mounts"] if start.year > 1 else ():
            runs.setdefault(mount["Name"], []).append((start, end, container["Name"]))
    pairs = (pair for uses in runs.values() for pair in itertools.pairwise(sorted(uses)))
    return [(first[2], second[2]) for first, second in pairs if second[0] < first[1]]
