"""A manager and a worker on which histories run, and the steps that affect a whole host."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path

from support.docker.mixed import engine_lab

from conformance import api, swarms
from conformance.container_histories.model import (
    CLOSED_NETWORK,
    ENGINE,
    HOSTS,
    MANAGER,
    PRUNES,
    SWARM,
    Action,
    Step,
)
from conformance.histories.cluster import form
from swarmctl.lab.processes import wait_until

OUTSIDE = "outside"
"""The name of a host that is not in the swarm, and the page that it serves."""
RECOVERY_SECONDS = 90


class Testbed:
    """A swarm of ours or of Docker's.

    Attributes:
        folder: a temporary directory that containers can mount.
        sockets: the paths of each host's two sockets, which are the same on Docker.
    """

    def __init__(self, hosts: swarms.Hosts, folder: Path) -> None:
        self.folder = folder
        self.is_docker = hosts.is_reference
        self.engines = dict(zip(HOSTS, hosts.engines.values(), strict=True))
        self.addresses = {host: engine.address for host, engine in self.engines.items()}
        self.addresses[OUTSIDE] = hosts.lab.state.require(OUTSIDE).address
        self.outside = hosts.lab.state.netns(OUTSIDE)
        self.sockets: dict[tuple[str, str], str] = {}
        for host, engine in self.engines.items():
            url = hosts.lab.argv(engine.host, ())[1]["DOCKER_HOST"]
            self.sockets[host, SWARM] = url.removeprefix("unix://")
            self.sockets[host, ENGINE] = str(engine.socket)
        self._machines = hosts.machines

    def carry_out(self, step: Step) -> None:
        """Prune or restart a host."""
        machines, name = self._machines, self.engines[step.host].host
        if step.action in PRUNES:
            path = self.sockets[step.host, step.socket]
            if step.action is Action.SYSTEM_PRUNE:
                api.request(path, "POST", "containers/prune")
            api.request(path, "POST", "networks/prune")
        elif step.action is Action.RESTART_ENGINE:
            machines.stop_engine(name)
            machines.start_engine(name)
        elif step.action is Action.REBOOT:
            machines.power_off(name)
            machines.power_on(name)
        elif not self.is_docker:  # Our daemon's restart must be as harmless as doing nothing.
            machines.stop_daemon(name)
            machines.start_daemon(name)
        wait_until(self._is_ready, seconds=RECOVERY_SECONDS, what="the swarm does not recover")

    def _is_ready(self) -> bool:
        """Return whether both nodes are ready, and run their task."""
        tasks = 'containers/json?filters={"label":["com.docker.swarm.task"]}'
        try:
            nodes = api.get(self.sockets[MANAGER, SWARM], "nodes")
            has_tasks = all(api.get(self.sockets[host, SWARM], tasks) for host in HOSTS)
        except OSError:
            return False
        return has_tasks and all(node["Status"]["State"] == "ready" for node in nodes)


@contextlib.contextmanager
def start_testbeds(count: int, *, docker: bool) -> Iterator[list[Testbed]]:
    """Provide separate swarms in one lab, with a web server outside them."""
    pairs = [
        [f"{kind}{number + 1}" for kind in ("de" if docker else "mw")] for number in range(count)
    ]
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        lab = stack.enter_context(engine_lab("cont"))
        if docker:
            lab.build(["m1"])  # A lab cannot be empty.
            lab.kill("m1")
        else:
            lab.build([name for pair in pairs for name in pair])
        lab.add_bare(OUTSIDE)
        (folder / "hostname").write_text(OUTSIDE)
        lab.run(OUTSIDE, "busybox", "httpd", "-h", str(folder)).check_returncode()
        started = [stack.enter_context(swarms.hosts_in(lab, pair, docker=docker)) for pair in pairs]
        yield [_prepare(hosts, folder / hosts.names[0]) for hosts in started]


def _prepare(hosts: swarms.Hosts, folder: Path) -> Testbed:
    cluster = form(hosts, folder)
    cluster.add_image("localhost/box")
    cluster.docker("network", "create", "--driver=overlay", CLOSED_NETWORK)
    service = (
        f"service create --detach --no-resolve-image --mode global --network {CLOSED_NETWORK}"
        " --endpoint-mode dnsrr --restart-delay 1s --stop-signal KILL localhost/box httpd -f"
    )
    cluster.docker(*service.split())
    return Testbed(hosts, folder)
