"""Runs the etcd example with a writer. Its data lasts for the whole run."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator

from support.application.etcd import STACK_FILE, EtcdClient, etcd_image

from endurance.snapshot import Snapshot
from endurance.testbed import COMMAND_SECONDS, Testbed
from endurance.workload import ETCD, ETCD_PORT, Command, docker

_IMAGE = "localhost/etcd"
_OVERRIDES = {
    "image": _IMAGE,
    "ports": [f"{ETCD_PORT}:2379"],
    # A busy test machine must not cause an election, which would fail writes.
    "environment": {"ETCD_HEARTBEAT_INTERVAL": "500", "ETCD_ELECTION_TIMEOUT": "5000"},
    "stop_grace_period": "2s",
    "deploy": {"restart_policy": {"delay": "1s"}, "labels": {"overswarm.grace": "1"}},
}


class Etcd:
    """Three sticky members, which the client reaches through every host's routing mesh."""

    def __init__(self, bed: Testbed) -> None:
        self._bed = bed
        self.client = EtcdClient(bed.lab.state.underlay_netns, (), pause=0.5, timeout=30)

    def prepare(self) -> None:
        image = etcd_image()
        for engine in self._bed.engines.values():
            command = ["docker", "-H", f"unix://{engine.socket}", "import", "-", _IMAGE]
            subprocess.run(
                command, input=image, capture_output=True, check=True, timeout=COMMAND_SECONDS
            )
        home = self._bed.site.stack.operator.home
        shutil.copy(STACK_FILE, home / "etcd.yml")
        overrides = {"version": "3.8", "services": {"etcd": _OVERRIDES}}
        (home / "etcd-test.yml").write_text(json.dumps(overrides))

    def missing(self, now: Snapshot) -> Iterator[Command]:
        if ETCD not in now.services:
            files = ("-c", "etcd.yml", "-c", "etcd-test.yml")
            yield docker("stack", "deploy", "--resolve-image=never", *files, "kv")

    def entrances(self, now: Snapshot) -> list[str]:
        hosts = self._bed.lab.state.hosts
        return [f"{hosts[host].address}:{ETCD_PORT}" for host in now.hosts]

    def keys(self, _: Testbed, now: Snapshot) -> Iterator[str]:
        """Every host accepts writes, and no acknowledged key is lost."""
        members = now.running(ETCD)
        if not members:  # ``reports`` checks that they were removed
            return
        targets = self.entrances(now)
        for request in map(self.client.write, targets * len(members)):
            if request.error:
                yield f"etcd: {request}"
                return
        if lost := self.client.lost(targets[0]):
            yield f"etcd has lost {len(lost)} acknowledged keys, such as {sorted(lost)[:10]}"
