"""A stock Docker swarm to migrate, on lab hosts of which some have an idle daemon of ours.

``SWARM_TEST_DOCKERD`` names another ``dockerd`` than the installed one.
"""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from support.application.client import Client
from support.application.installation import Installation
from support.application.operator import Operator
from support.application.registry import Registry
from support.application.stack import PROXY_PORT, WITHOUT_IPVS, Stack
from support.docker.mixed import Mixed, engine_lab
from support.lab.cluster import Cluster
from swarmctl.lab.cluster import Lab
from swarmctl.lab.engine import IMAGE, DockerEngine, destroy_engines, start_engines
from swarmctl.lab.processes import wait_until
from swarmctl.migrate.docker import Docker
from swarmctl.migrate.inventory import docker_tasks

SECONDS = 120
SERVER = ("httpd", "-f", "-p", "8080", "-h", "/www")

STACK = f"""
version: "3.8"
x-task: &task
  image: {IMAGE}
  command: {json.dumps(SERVER)}
  stop_grace_period: 1s
  networks: [blue]
services:
  web:
    <<: *task
    secrets: [password]
    configs: [motd]
    healthcheck: {{test: [CMD, echo], interval: 5s}}
    deploy: {{replicas: 2, endpoint_mode: dnsrr, update_config: {{parallelism: 0, monitor: 1s}}}}
  db:
    <<: *task
    volumes: ["data:/data"]
    ports: [{{target: 8080, published: 5432, mode: host}}]
    deploy: {{endpoint_mode: dnsrr}}
  proxy:
    <<: *task
    volumes: [{{type: bind, source: "SOCKET", target: /docker.sock}}, {{type: volume, target: /cache}}]
    ports: [{{target: 8080, published: 80, mode: host}}]
    deploy:
      mode: global
      endpoint_mode: dnsrr
      restart_policy: {{condition: none}}
      placement: {{constraints: [node.role==manager]}}
networks:
  blue: {{attachable: true}}
volumes:
  data: {{}}
secrets:
  password: {{file: ./password}}
configs:
  motd: {{file: ./motd}}
"""  # noqa: E501
"""A typical stack: a database on a volume, and a proxy on the managers that mounts ``SOCKET``."""

COMPOSE = f"""
services:
  tool:
    image: {IMAGE}
    command: {json.dumps(SERVER)}
    stop_grace_period: 1s
    restart: always
    networks: [default, shop_blue]
networks:
  shop_blue: {{external: true}}
"""


FIREWALL = """
iptables -w -A INPUT -i lo -j ACCEPT
iptables -w -A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
iptables -w -A INPUT -s $0 -p tcp -m multiport --dports 2377,7946 -j ACCEPT
iptables -w -A INPUT -s $0 -p udp -m multiport --dports 4789,7946 -j ACCEPT
iptables -w -P INPUT DROP
iptables -w -P FORWARD DROP
"""
"""Admits only the swarm's own ports, and only from the nodes in ``$0``."""


def stack_files(socket: str) -> dict[str, str]:
    """Return the files of the stack and of a Compose project by name."""
    stack = STACK.replace("SOCKET", socket)
    return {"stack.yml": stack, "compose.yml": COMPOSE, "password": "hunter2", "motd": "welcome"}


@dataclass(slots=True)
class DockerSwarm:
    """The first host is the manager that takes over."""

    mixed: Mixed
    unlock_key: str = ""

    def __getitem__(self, host: str) -> DockerEngine:
        return self.mixed[host]

    def swarm(self, host: str, *words: str) -> subprocess.CompletedProcess[str]:
        return self.mixed.cluster.lab.run(
            host, "swarm", *words, stdin=self.unlock_key, timeout=4 * SECONDS
        )

    def migrate(self, host: str, *words: str, status: int = 0) -> str:
        """Run ``swarm migrate`` with the unlock key; return all that it has printed."""
        if "check" not in words and "--timeout" not in words:
            words += ("--timeout", str(SECONDS))  # so that it says what it is waiting for
        if "check" not in words:
            self.mixed.has_dockers_managers = False
        result = self.swarm(host, "migrate", *words, "--unlock-key-file", "-")
        log = self.mixed.cluster.lab.state.log(host)
        assert result.returncode == status, result.stdout + result.stderr + log.read_text()[-6000:]
        return result.stderr + result.stdout

    def ours(self, *words: str) -> str:
        """Run ``docker`` against our daemon on m1."""
        result = self.mixed.cluster.lab.run("m1", "docker", *words, timeout=SECONDS)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def service(self, name: str, *flags: str, command: Sequence[str] = SERVER) -> None:
        """Create a service in Docker's swarm. Virtual addresses would need IPVS."""
        self["m1"].docker(
            "service", "create", "--detach", "--no-resolve-image", "--name", name,
            "--stop-grace-period", "1s", "--endpoint-mode", "dnsrr", *flags, IMAGE, *command,
        )  # fmt: skip

    def containers(self) -> dict[str, tuple[str, ...]]:
        """Return host, name, state and start time of all containers by id."""
        found = {}
        for host, engine in self.mixed.engines.items():
            if ids := engine.docker("ps", "-aq").split():
                for each in json.loads(engine.attempt("inspect", *ids).stdout):
                    state = each["State"]
                    found[each["Id"]] = host, each["Name"][1:], state["Status"], state["StartedAt"]
        return found

    def running(self, prefix: str) -> list[tuple[str, str]]:
        """Return host and name of the running containers whose name begins with a prefix."""
        return sorted(
            (host, name)
            for host, engine in self.mixed.engines.items()
            for each in Docker(str(engine.socket)).call("GET", "/containers/json")
            if (name := each["Names"][0][1:]).startswith(prefix) and each["State"] == "running"
        )

    def await_running(self, **counts: int) -> None:
        seen = {}

        def reached() -> bool:
            names = [name for _, name in self.running("")]
            seen.update({each: sum(n.startswith(f"{each}.") for n in names) for each in counts})
            return seen == counts

        wait_until(reached, seconds=SECONDS, what=lambda: f"running: {seen}")

    def await_tasks(self, **counts: int) -> None:
        """Wait until Docker's manager knows that these tasks run."""
        docker = Docker(str(self["m1"].socket))
        wait_until(
            lambda: counts.items() <= docker_tasks(docker, "")[0].items(),
            seconds=SECONDS,
            what=lambda: f"running: {docker_tasks(docker, '')[0]}",
        )

    def await_ready_to_migrate(self, **counts: int) -> None:
        """Wait until these tasks run, and the check passes."""
        self.await_tasks(**counts)
        results = []

        def passes() -> bool:
            results.append(self.swarm("m1", "migrate", "check"))
            return results[-1].returncode == 0

        wait_until(passes, seconds=SECONDS, what=lambda: str(results[-1]))

    def raise_firewalls(self) -> None:
        nodes = ",".join(engine.address for engine in self.mixed.engines.values())
        for host in self.mixed.engines:
            result = self.mixed.cluster.lab.run(host, "sh", "-ec", FIREWALL, nodes)
            assert result.returncode == 0, result.stderr

    @contextmanager
    def application(self) -> Iterator[Installation]:
        """Deploy the example on Docker. All hosts are managers, and the client uses each proxy."""
        lab = self.mixed.cluster.lab
        proxies = [f"{engine.address}:{PROXY_PORT}" for engine in self.mixed.engines.values()]
        socket = str(self["m1"].socket).replace("/m1/", "/{{.Node.Hostname}}/")
        mount = {"type": "bind", "source": socket, "target": "/var/run/docker.sock"}
        with Registry(lab.state) as registry, Operator(self["m1"].socket, root=True) as operator:
            stack = Stack(operator, registry, proxy={"volumes": [mount]}, **WITHOUT_IPVS)
            site = Installation(
                lab, stack, Client(lab.state.underlay_netns, proxies, pause=0.5, timeout=10)
            )
            site.install()
            yield site

    def digests(self, directory: str) -> dict[Path, str]:
        """Return a digest of each file in a directory below m1's data directory."""
        root = self["m1"].folder / "data" / directory
        return {
            path.relative_to(root): hashlib.sha256(path.read_bytes()).hexdigest()
            for path in root.rglob("*")
            if path.is_file()
        }


@contextmanager
def docker_swarm(
    purpose: str,
    *,
    managers: Sequence[str],
    workers: Sequence[str] = (),
    daemons: Sequence[str] = ("m1",),
    init: Sequence[str] = (),
    dockerd: Sequence[str] = (),
    mtu: int = 1500,
    configure: Callable[[Lab, str], str] = lambda lab, host: lab.state.require(host).address,
) -> Iterator[DockerSwarm]:
    """Provide a swarm; ``init`` are flags of ``docker swarm init``, and ``dockerd`` of the engines.

    ``configure`` prepares a host before its engine starts, and returns the address to advertise.
    """
    with engine_lab(purpose) as lab:
        lab.build(daemons, mtu=mtu)
        hosts = [*managers, *workers]
        for host in hosts:
            if host not in daemons:
                lab.add_bare(host)
        addresses = {host: configure(lab, host) for host in hosts}
        engines = start_engines(
            lab, hosts, *dockerd, program=os.environ.get("SWARM_TEST_DOCKERD", "dockerd")
        )
        try:
            first = engines[hosts[0]]
            first.docker("swarm", "init", "--advertise-addr", addresses[hosts[0]], *init)
            for host in hosts[1:]:
                role = "manager" if host in managers else "worker"
                token = first.docker("swarm", "join-token", "-q", role).strip()
                engines[host].docker(
                    "swarm", "join", "--token", token, f"{addresses[hosts[0]]}:2377"
                )
            key = first.docker("swarm", "unlock-key", "-q") if "--autolock" in init else ""
            yield DockerSwarm(Mixed(Cluster(lab), engines, has_dockers_managers=True), key)
        finally:
            destroy_engines(engines.values())
