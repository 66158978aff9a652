"""Makes a release store what it can, and reads that back through the managers' gRPC API."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path

from agent.member.backup import unseal
from manager.process.from_backup import parse_backup
from manager.store import Store
from support.lab import releases
from support.lab.cluster import Cluster
from support.lab.releases import Release
from support.waiting import eventually
from swarm.api.docker.swarmkit import control_pb2, specs_pb2
from swarm.api.overswarm.v1 import scheduler_pb2
from swarm.util.durations import SECOND

LOG_FORMATS = {
    releases.V0_1_INITIAL: 0,
    releases.V0_1: 0,
    releases.V0_2: 1,
    releases.V0_3: 2,
    releases.V0_4: 3,
    releases.V0_5: 4,
    releases.V0_6: 4,
    releases.V0_7: 5,
    releases.V0_8: 5,
    releases.V0_9: 5,
    releases.V0_10: 5,
    releases.V0_11: 6,
    releases.V0_12: 6,
    releases.V0_13: 6,
}
"""The highest log format that each release can write."""

SERVER = ("--", "/usr/bin/python3", "-m", "http.server", "-d", "/etc", "8000")
SECRET = "p\N{LATIN SMALL LETTER A WITH DIAERESIS}ssword\n".encode()
PASSPHRASE = "correct horse battery"
_LEASE = scheduler_pb2.AcquireLeaseRequest(name="own", holder="first", duration_ns=600 * SECOND)


class StoredObjects:
    """The objects that a release stores on the manager ``m1``, in its highest log format."""

    def __init__(self, release: Release, lab, node: str, directory: Path) -> None:
        self._lab = lab
        self._directory = directory
        self._node = node
        self._format = LOG_FORMATS[release.commit]
        self._has_secrets = release.commit != releases.V0_1_INITIAL
        self._old = partial(release.swarm, lab, "m1")
        self._new = partial(Cluster(lab).swarm, "m1")

    def create(self, *, replicas: int) -> None:
        old = self._old
        old("network", "create", "--attachable", "--ipv6", "--label", "a=b", "blue")
        old("node", "update", "--label-add", "zone=a", self._node)
        options = ["--name=web", f"--replicas={replicas}", "--network=blue", "-p8000", "-lx=y"]
        if self._format >= 1:
            old("network", "update", "--policy", "audit", "blue")
            options.append("--allow=8000 from any")
        if self._format >= 3:
            options.append("--label=overswarm.clients=192.0.2.0/24")
        if self._format >= 4:
            options += ["-p7000-7001:7000-7001", "-loverswarm.clients.7000-7001=192.0.2.0/25"]
        old("service", "create", *options, *SERVER)
        if self._format >= 2:
            self._create_scheduled(self._directory / "config")
        else:  # These labels meant nothing yet, so their values were not checked.
            labels = ("-l", "overswarm.sticky=perhaps", "-l", "overswarm.schedule=never")
            old("service", "create", "--name", "db", "--replicas", "0", *labels, "sleep", "600")
        if self._format >= 6:
            old("network", "create", "-ocom.docker.network.driver.overlay.vxlanid_list=77", "low")
        with self._lab.client("m1") as client:
            if self._has_secrets:
                spec = specs_pb2.SecretSpec(annotations={"name": "key"}, data=SECRET)
                client.control.CreateSecret(control_pb2.CreateSecretRequest(spec=spec))
            if self._format >= 5:
                self._lease = client.scheduler.AcquireLease(_LEASE).lease

    def _create_scheduled(self, file: Path) -> None:
        """Store a schedule, a retired config and a replica's home."""
        old = self._old
        file.write_text("first")
        old("config", "create", "--updatable", "conf", str(file))
        job = ("--mode", "replicated-job", "--schedule", "0 3 29 2 *", "--config", "conf")
        old("service", "create", "--name", "job", *job, "--image", "absent")
        file.write_text("second")
        old("config", "update", "conf", str(file))
        on_node = ("--constraint", f"node.hostname=={self._node}")
        old("service", "create", "--name", "db", "--sticky", *on_node, "--", "sleep", "600")
        state = ("service", "ps", "--format={{.CurrentState}}", "db")
        eventually(lambda: old(*state), lambda text: text.startswith("Running"))

    def backup_arguments(self, name: str) -> tuple[str, ...]:
        """Return the arguments of ``swarm backup`` and ``swarm restore`` for a file."""
        passphrase = self._directory / "passphrase"
        passphrase.write_text(f"{PASSPHRASE}\n")
        return str(self._directory / name), "--passphrase-file", str(passphrase)

    def open_backup(self, name: str) -> Store:
        """Return a store with the content of a backup, and remove the file."""
        state = self.backup_state(name)
        store = Store(clock_ns=lambda: 0)
        store.restore(state.index, state.snapshot)
        (self._directory / name).unlink()
        return store

    def backup_state(self, name: str):
        return parse_backup(unseal((self._directory / name).read_bytes(), PASSPHRASE))

    def read(self) -> dict:
        """Return the objects' messages by ID, without the parts that change by themselves."""
        found = {}
        with self._lab.client("m1") as client:
            control = client.control
            (cluster,) = control.ListClusters(control_pb2.ListClustersRequest()).clusters
            found[cluster.id] = cluster.spec, cluster.root_ca.ca_cert, cluster.root_ca.join_tokens
            for it in control.ListNodes(control_pb2.ListNodesRequest()).nodes:
                found[it.id] = it.spec.annotations, it.spec.availability
            for it in control.ListNetworks(control_pb2.ListNetworksRequest()).networks:
                found[it.id] = it.spec, it.driver_state, it.ipam
            for it in control.ListServices(control_pb2.ListServicesRequest()).services:
                found[it.id] = it.spec, it.previous_spec, it.endpoint
            if self._has_secrets:
                for it in control.ListSecrets(control_pb2.ListSecretsRequest()).secrets:
                    found[it.id] = it.spec
                for it in control.ListConfigs(control_pb2.ListConfigsRequest()).configs:
                    found[it.id] = it.spec
        return found

    def check_in_use(self) -> None:
        """Check what no list shows, with the current release."""
        new = self._new
        if self._has_secrets:
            # The API does not return a secret's content.
            new("backup", *self.backup_arguments("current"))
            secrets = self.open_backup("current").view.secrets
            assert [it.spec.data for it in secrets if it.spec.annotations.name == "key"] == [SECRET]
        if self._format < 2:
            new("service", "scale", "--detach", "db=1")
            new("service", "scale", "--detach", "db=0")
            return
        (job,) = json.loads(new("service", "inspect", "job"))
        assert job["JobStatus"]["NextExecution"].endswith("-02-29T03:00:00Z")
        for spec, content in ((job["PreviousSpec"], "first"), (job["Spec"], "second")):
            (config,) = spec["TaskTemplate"]["ContainerSpec"]["Configs"]
            assert content in new("config", "inspect", "--pretty", config["ConfigID"])
        assert self._node in new("service", "homes", "db")

    def check_lease(self) -> None:
        """Check that the scheduler's lease, if the release has those, can be renewed."""
        if self._format >= 5:
            with self._lab.client("m1") as client:
                assert not client.scheduler.AcquireLease(_LEASE).HasField("lease")
                client.scheduler.RenewLease(scheduler_pb2.RenewLeaseRequest(lease=self._lease))
