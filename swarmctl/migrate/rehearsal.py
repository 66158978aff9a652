"""Runs :mod:`agent.rehearsal` in a subprocess, to learn what our agent would refuse here."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from typing import Any, Final

from swarm.api.docker.swarmkit import dispatcher_pb2, objects_pb2
from swarm.api.overswarm.v1.migration_pb2 import NodeWorkload
from swarm.errors import DeadlineError, HostError, UnavailableError, UnimplementedError
from swarmctl.migrate import drain
from swarmctl.migrate.docker import Docker, manager_addresses
from swarmctl.migrate.host import new_record
from swarmctl.migrate.journal import Journal

BASE_SECONDS: Final = 300.0
"""The rehearsal's timeout without any objects. It is generous, for emulated or overloaded hosts."""
SECONDS_PER_OBJECT: Final = 5.0
"""Time that is added to the rehearsal's timeout for each network, task, secret and config."""


@dataclass(frozen=True, slots=True)
class Rehearsal:
    """Tries workloads on this host. ``state_dir`` is our daemon's, or empty if none is running."""

    docker: Docker
    state_dir: str = ""

    def run(self, workload: NodeWorkload) -> list[dict[str, str]]:
        """Return the agent's findings about a workload.

        Raises:
            DeadlineError: the rehearsal took too long.
            HostError: it could not run.
        """
        info = self.docker.call("GET", "/info")
        record = new_record(Journal(self.docker.root()), info["Swarm"])
        options = [
            f"--engine={self.docker.path}",
            f"--hostname={info['Name']}",
            f"--listen-addr={record.listen_addr}",
            f"--advertise-addr={record.advertise_addr}",
            f"--data-path-addr={record.data_path_addr}",
        ]
        if self.state_dir:
            options.append(f"--state-dir={self.state_dir}")
        return run_agent(workload, options)

    def worker_workload(self) -> NodeWorkload | None:
        """Fetch the workload that the managers have for this worker.

        Return None if they cannot describe it, as Docker's cannot.
        """
        credentials = drain.worker_credentials(Journal(self.docker.root()).swarm_dir)
        try:
            return drain.workload(manager_addresses(self.docker.swarm()), credentials)
        except (UnimplementedError, UnavailableError):
            return None


def run_agent(workload: NodeWorkload, options: list[str]) -> list[dict[str, str]]:
    """Run the rehearsal's process with the given command-line options."""
    objects = len(workload.networks.networks) + len(workload.assignments.changes)
    seconds = BASE_SECONDS + SECONDS_PER_OBJECT * objects
    with tempfile.TemporaryDirectory(prefix="swarm-") as scratch:
        try:
            result = subprocess.run(
                [sys.executable, "-P", "-m", "agent.rehearsal", *options, "--", scratch],
                input=workload.SerializeToString(),  # it has secrets, so it goes through a pipe
                capture_output=True,
                timeout=seconds,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise DeadlineError(f"the rehearsal did not finish in {seconds:.0f} s") from error
    if result.returncode:
        lines = result.stderr.decode(errors="replace").splitlines()
        reasons = [text for line in lines if (text := line.strip("+-| "))]
        last = reasons[-1] if reasons else "it printed nothing"
        raise HostError(f"the rehearsal exited with status {result.returncode}: {last}")
    findings: list[dict[str, str]] = json.loads(result.stdout)
    return findings


def engine_workload(docker: Docker) -> NodeWorkload:
    """Describe the overlay networks that a worker's engine uses. It knows no others."""
    workload = NodeWorkload()
    workload.session.session_id = "rehearsal"
    workload.session.node.id = docker.swarm()["NodeID"]
    workload.assignments.type = dispatcher_pb2.AssignmentsMessage.COMPLETE
    for network in docker.call("GET", "/networks"):
        if network["Driver"] == "overlay":
            workload.networks.networks.append(_network(network))
            workload.used_network_ids.append(network["Id"])
    return workload


def _network(listed: dict[str, Any]) -> objects_pb2.Network:
    network = objects_pb2.Network(id=listed["Id"])
    network.spec.annotations.name = listed["Name"]
    network.spec.annotations.labels.update(listed["Labels"] or {})
    network.spec.internal = listed["Internal"]
    network.spec.ingress = listed["Ingress"]
    network.driver_state.name = listed["Driver"]
    network.driver_state.options.update(listed["Options"] or {})
    for config in listed["IPAM"]["Config"] or ():
        network.ipam.configs.add(subnet=config["Subnet"], gateway=config.get("Gateway", ""))
    return network
