"""The habits of a random swarm, and the everyday operations that show whether they still work.

The same steps run on Docker Swarm and after a migration. Only the announcements excuse a failure.
"""

from __future__ import annotations

import json
import re
import signal
from dataclasses import dataclass, field
from ipaddress import ip_network
from pathlib import Path

from support.docker.docker_swarm import SECONDS, SERVER, DockerSwarm
from support.docker.random_swarm import Design
from support.waiting import eventually
from swarmctl.lab.engine import IMAGE, installed_version
from swarmctl.migrate.docker import Docker

PAGE = "hello from docker\n"
POOL = "172.20.0.0/16"
TCP_PORT = "tcp://127.0.0.1:2375"
STOPPED = {"always": ("bridge", "always"), "retries": ("net0", "on-failure:3")}
"""The network and the restart policy of the containers that a user has stopped."""
UPDATE = ("service", "update", "-d", "--no-resolve-image")


def dockerd_flags(design: Design) -> list[str]:
    flags = {
        "pools": [f"--default-address-pool=base={POOL},size=24"],
        "TCP port": ["-H", TCP_PORT, "--tls=false"],
    }
    return [flag for habit in design.habits for flag in flags.get(habit, ())]


@dataclass
class Life:
    """A swarm's habits. The panel is on the manager, and everything else on the last host.

    Attributes:
        announced: what the migrations have printed before they changed anything.
        guests: host and name of the standalone containers on the first network.
    """

    swarm: DockerSwarm
    design: Design
    folder: Path
    announced: str = ""
    guests: list[tuple[str, str]] = field(default_factory=list)

    def begin(self) -> None:
        """Add the standalone containers and the unfinished work to Docker's swarm."""
        swarm = self.swarm
        habits = self.design.habits
        pinned = f"--constraint=node.hostname=={self.design.hosts[-1]}"
        if "nightly job" in habits:
            swarm.service(
                "nightly", pinned, f"--mode={self.design.nightly_mode}", "--restart-delay=24h",
                f"--mount=type=bind,src={self.folder},dst=/out",
                command=["sh", "-c", "echo ran >>/out/nightly"],
            )  # fmt: skip
        if "stuck update" in habits:
            port = "--publish=mode=host,published=8002,target=8080"
            swarm.service(
                "stuck", pinned, port, "--update-order=start-first", "--update-monitor=1s"
            )
        for host in self.design.hosts:
            flags = (f"--network-alias=visitor-{host}", "--restart=unless-stopped")
            swarm.mixed.serve(host, f"guest-{host}", "net0", flags)
            self.guests.append((host, f"guest-{host}"))
        if "network IDs" in habits:
            network_id = swarm["m1"].docker("network", "inspect", "-f{{.Id}}", "net0").strip()
            self._add_guest("by-id", network_id, "run", "-d")
            self._add_guest("by-prefix", network_id[:12], "create")
        if not self.design.obstacle:
            host = self.design.hosts[-1]
            for name, (network, policy) in STOPPED.items():
                flags = (f"--name={name}", f"--network={network}", f"--restart={policy}")
                command = ("run", "-d", "--stop-timeout=0", *flags, IMAGE, *SERVER)
                swarm.mixed.attach(host, *command, undo=("rm", "-f", name))
            swarm[host].docker("stop", *STOPPED)
        if "panel" in habits:
            run = ("run", "-d", "--stop-timeout=0", "--name")
            mount = f"--volume={swarm['m1'].socket}:/docker.sock"
            swarm["m1"].docker(*run, "panel", mount, IMAGE, *SERVER)
            swarm["m1"].docker(*run, "panel-helper", "--net=container:panel", IMAGE, "sleep", "1d")
        if "nightly job" in habits:
            self._await_task("nightly", "Ready")
        if "stuck update" in habits:
            swarm.await_tasks(stuck=1)
            swarm["m1"].docker(*UPDATE, "--force", "stuck")
            self._await_task("stuck", "port already in use")

    def _add_guest(self, name: str, network: str, *command: str) -> None:
        host = self.design.hosts[-1]
        flags = ("--stop-timeout=0", "--restart=always", f"--name={name}", f"--network={network}")
        self.swarm.mixed.attach(host, *command, *flags, IMAGE, *SERVER, undo=("rm", "-f", name))
        if (host, name) not in self.guests:
            self.guests.append((host, name))

    def _await_task(self, service: str, text: str) -> None:
        command = ("service", "ps", "--no-trunc", "--format={{.CurrentState}} {{.Error}}", service)
        eventually(lambda: self.swarm.ours(*command), lambda seen: text in seen, seconds=SECONDS)

    def follow_advice(self) -> None:
        """Do as the check says about the habits that a migration cannot keep."""
        swarm = self.swarm
        is_stuck = "stuck update" in self.design.habits
        drain = ["--drain", "--force"] * self.design.drains
        if not is_stuck and not (drain and "network IDs" in self.design.habits):
            return
        report = json.loads(swarm.migrate("m1", "check", "-fjson", *drain, status=2 * is_stuck))
        advice = {finding["Name"]: finding["Advice"] for finding in report["Findings"]}
        for host, name in self.guests:
            if name in advice:
                swarm[host].docker("rm", "-f", name)
                self._add_guest(name, advice[name].partition("--network ")[2], "run", "-d")
        if is_stuck:
            old = set(swarm.running("stuck"))
            commands = re.findall(r"run 'docker (service [^']+)'", advice["stuck"])
            # Without usable advice, remove the service, so that the other steps can run.
            swarm["m1"].docker(*(commands or ["service rm stuck"])[0].split(), timeout=SECONDS)
            assert commands, advice["stuck"]
            state = ("service", "inspect", "-f{{json .UpdateStatus}}", "stuck")
            eventually(
                lambda: swarm["m1"].docker(*state),
                lambda seen: "completed" in seen,
                seconds=SECONDS,
            )
            eventually(lambda: len(set(swarm.running("stuck")) - old), 1, seconds=SECONDS)
            swarm.await_tasks(stuck=1)

    def steps(self):
        """Return the operations in their order. Restarting the engine cures much, so it is late."""
        return (
            self.start_stopped,
            self.ask_tcp_port,
            self.ask_panel,
            self.create_networks,
            self.restart_containers,
            self.replace_tasks,
            self.reload_engine,
            self.restart_engine,
            self.count_nightly_runs,
        )

    def start_stopped(self) -> None:
        host = self.design.hosts[-1]
        engine = self.swarm[host]
        for name, (_, policy) in STOPPED.items():
            (container,) = json.loads(engine.docker("inspect", name))
            assert (container["State"]["Status"], container["State"]["Error"]) == ("exited", "")
            kept = container["HostConfig"]["RestartPolicy"]
            assert f"{kept['Name']}:{kept['MaximumRetryCount']}".removesuffix(":0") == policy
        self.swarm.mixed.attach(host, "start", "retries")
        self._await_page(host, "retries", "visitor-m1")
        engine.docker("rm", "-f", *STOPPED)

    def ask_tcp_port(self) -> None:
        if "TCP port" in self.design.habits:
            self._ask(TCP_PORT, excuse=TCP_PORT)

    def ask_panel(self) -> None:
        if "panel" in self.design.habits:
            root = self.swarm["m1"].process_directory("panel") / "root"
            self._ask(f"unix://{root}/docker.sock", excuse="container panel: it mounts")
            self._await_page("m1", "panel-helper", "127.0.0.1")

    def _ask(self, address: str, *, excuse: str) -> None:
        """Check that a client reaches the engine, and the swarm unless that was announced."""
        command = ("docker", "-H", address, "info", "-f{{.Swarm.ControlAvailable}}")
        result = self.swarm.mixed.cluster.lab.run("m1", *command)
        assert result.returncode == 0, result.stderr
        assert json.loads(result.stdout) == (excuse not in self.announced), self.announced

    def create_networks(self) -> None:
        self.swarm.ours("network", "create", "-d", "overlay", "later")
        self._create_bridge("later-bridge")
        pools = Docker(str(self.swarm["m1"].socket)).call("GET", "/info").get("DefaultAddressPools")
        assert [pool["Base"] for pool in pools or ()] == [POOL] * ("pools" in self.design.habits)

    def _create_bridge(self, name: str) -> None:
        has_ipv6_pool = int(installed_version().partition(".")[0]) >= 27
        self.swarm.ours("network", "create", f"--ipv6={has_ipv6_pool}", name)
        if "pools" in self.design.habits:
            subnet = self.swarm.ours(
                "network", "inspect", "-f{{(index .IPAM.Config 0).Subnet}}", name
            )
            assert ip_network(subnet.strip()).overlaps(ip_network(POOL))

    def restart_containers(self) -> None:
        for host, name in self.guests:
            self.swarm.mixed.attach(host, "restart", "-t0", name)
        self._await_guests()

    def replace_tasks(self) -> None:
        old = set(self.swarm.running("web"))
        for service in self.design.services:
            self.swarm.ours(*UPDATE, "--force", service.name)
        self._await_new_tasks(old)

    def reload_engine(self) -> None:
        """Reload as an operator might. That hides the pools, but networks can still be created."""
        if "pools" in self.design.habits:
            engine = self.swarm["m1"]
            engine.signal(signal.SIGHUP)
            events = ("events", "--since=1", "--until=0s", "--filter=event=reload")
            eventually(lambda: engine.docker(*events), bool, seconds=SECONDS)
            self._create_bridge("after-reload")

    def restart_engine(self) -> None:
        host = self.design.hosts[-1]
        old = {task for task in self.swarm.running("web") if task[0] == host}
        self.swarm[host].stop()
        self.swarm[host].start(*dockerd_flags(self.design))
        self._await_new_tasks(old)
        self._await_guests()

    def count_nightly_runs(self) -> None:
        if "nightly job" in self.design.habits:
            self._await_task("nightly", "Ready")
            assert (self.folder / "nightly").read_text() == "ran\n"

    def _await_new_tasks(self, old: set[tuple[str, str]]) -> None:
        swarm = self.swarm
        eventually(lambda: old & set(swarm.running("web")), set(), seconds=SECONDS)
        swarm.await_running(**{service.name: service.tasks for service in self.design.services})
        if "host-gateway" in self.design.habits:
            for host, name in swarm.running("web"):
                hosts = (swarm[host].process_directory(name) / "root/etc/hosts").read_text()
                assert re.search(r"\d\shost.docker.internal", hosts), hosts

    def _await_guests(self) -> None:
        eventually(lambda: set(self.guests) - set(self.swarm.running("")), set(), seconds=SECONDS)
        for host, name in self.guests:
            self._await_page(host, name, "visitor-m1")

    def _await_page(self, host: str, container: str, server: str) -> None:
        url = f"http://{server}:8080/"
        eventually(lambda: self.swarm.mixed.page(host, container, url), PAGE, seconds=SECONDS)
