"""Writes the files of a Docker manager, for cases that a real one produces rarely or slowly.

``tests/interop/test_migrate.py`` reads those of a real engine.
"""

from __future__ import annotations

import base64
import os
from collections.abc import Iterable
from datetime import UTC, datetime
from pathlib import Path

import google_crc32c
from cryptography.fernet import Fernet
from nacl.secret import SecretBox

from manager.cluster.cluster import new_cluster
from manager.config import ManagerConfig
from manager.migrate import wal
from manager.migrate.docker_state import LOG_DIR, SNAPSHOT_DIR, DockerState
from swarm.api import codec
from swarm.api.docker.swarmkit import objects_pb2, types_pb2
from swarm.api.overswarm.dockerd import raft_pb2
from swarm.contract import VNI_OPTION
from swarm.identity.authority import new_key_and_csr, new_root
from swarm.identity.certs import Role

ROOT = new_root(datetime.now(UTC))
DATA_KEY = bytes(range(32))
CREATE, UPDATE, REMOVE = 1, 2, 3
RUNNING = types_pb2.TASK_STATE_RUNNING


def seal(data: bytes, key: bytes | None = DATA_KEY, *, fips: bool = False) -> bytes:
    if key is None:
        record = raft_pb2.SealedRecord(data=data)
    elif fips:
        token = Fernet(base64.urlsafe_b64encode(key)).encrypt(data)
        record = raft_pb2.SealedRecord(algorithm=2, data=token)
    else:
        box = SecretBox(key).encrypt(data)
        record = raft_pb2.SealedRecord(algorithm=1, data=box.ciphertext, nonce=box.nonce)
    return record.SerializeToString()


def key_file(unlock_key: bytes | None = None, *, fips: bool = False, **keys: bytes) -> bytes:
    """Return a key file; ``keys`` are further headers, such as ``raft_dek_pending``."""
    headers = b"".join(
        name.replace("_", "-").encode()
        + b": "
        + base64.b64encode(seal(key, unlock_key, fips=fips))
        + b"\n"
        for name, key in {"raft_dek": DATA_KEY, **keys}.items()
    )
    return b"-----BEGIN PRIVATE KEY-----\n" + headers + b"\nAAAA\n-----END PRIVATE KEY-----\n"


def request(*items, action: int = CREATE) -> bytes:
    actions = [
        raft_pb2.Action(type=action, **{kind_of(item): item.SerializeToString()}) for item in items
    ]
    return raft_pb2.Request(actions=actions).SerializeToString()


def kind_of(item) -> str:
    return item.DESCRIPTOR.name.lower()


class Log:
    """A log in memory; ``files`` has the content of each file by name."""

    def __init__(self, key: bytes | None = DATA_KEY) -> None:
        self.files: dict[str, bytearray] = {}
        self.key = key
        self.fips = False
        self.index = 0
        self._crc = 0
        self.cut()

    @property
    def tail(self) -> bytearray:
        return self.files[max(self.files)]

    def cut(self) -> None:
        """Begin the next file."""
        self.files[f"{len(self.files):016x}-{self.index and self.index + 1:016x}.wal"] = bytearray()
        self.record(wal.CHECKSUM, b"")
        self.record(wal.METADATA, b"metadata")

    def record(self, kind: int, data: bytes) -> None:
        self._crc = google_crc32c.extend(self._crc, data)
        record = raft_pb2.WalRecord(type=kind, crc=self._crc, data=data).SerializeToString()
        padding = -len(record) % 8
        header = len(record) | (padding and (0x80 | padding) << 56)
        self.tail.extend(header.to_bytes(8, "little") + record + bytes(padding))

    def entry(self, data: bytes, *, kind: int = 0, commit: bool = True) -> None:
        self.index += 1
        entry = raft_pb2.Entry(
            type=kind, index=self.index, data=seal(data, self.key, fips=self.fips)
        )
        self.record(wal.ENTRY, entry.SerializeToString())
        if commit:
            self.record(wal.HARD_STATE, raft_pb2.HardState(commit=self.index).SerializeToString())

    def add(self, *items, action: int = CREATE, commit: bool = True) -> None:
        self.entry(request(*items, action=action), commit=commit)

    def member(self, raft_id: int, node_id: str = "", *, change: int = 0) -> None:
        member = raft_pb2.Member(raft_id=raft_id, node_id=node_id, addr=f"192.0.2.{raft_id}:2377")
        data = raft_pb2.MemberChange(type=change, raft_id=raft_id, member=member)
        self.entry(data.SerializeToString(), kind=1)


def snapshot_file(index: int, items: Iterable, key: bytes | None = DATA_KEY) -> bytes:
    snapshot = raft_pb2.Snapshot()
    snapshot.membership.members.add(raft_id=1, node_id="m1", addr="192.0.2.1:2377")
    for item in items:
        getattr(snapshot.store, kind_of(item)).append(item.SerializeToString())
    sealed = raft_pb2.RaftSnapshot(
        data=seal(snapshot.SerializeToString(), key), metadata={"index": index}
    ).SerializeToString()
    return raft_pb2.SnapshotFile(crc=google_crc32c.value(sealed), data=sealed).SerializeToString()


def write(
    directory: Path, log: Log, *, key: bytes = b"", snapshots: dict[int, bytes] | None = None
) -> Path:
    """Write the directory of the manager m1. Its last log file gets some preallocated space."""
    _, csr = new_key_and_csr()
    certificate = ROOT.issue(
        csr, node_id="m1", cluster_id="c", role=Role.MANAGER, now=datetime.now(UTC)
    )
    files = {
        "certificates/swarm-node.key": key or key_file(),
        "certificates/swarm-node.crt": certificate,
        f"{LOG_DIR}/0.tmp": b"preallocated",
        **{f"{LOG_DIR}/{name}": data for name, data in log.files.items()},
        f"{LOG_DIR}/{max(log.files)}": log.tail + bytes(4096),
        **{f"{SNAPSHOT_DIR}/{1:016x}-{i:016x}.snap": data for i, data in (snapshots or {}).items()},
    }
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)
    return directory


def state_of(*items) -> DockerState:
    """Return a swarm with a cluster, the manager m1, the worker w1, and these objects."""
    state = DockerState(node_id="m1", index=100)
    for item in (*basics(), *items):
        state.objects[kind_of(item)][item.id] = item.SerializeToString()
    return state


# Objects as Docker stores them


def basics() -> list:
    return [cluster(), node("m1", types_pb2.NODE_ROLE_MANAGER), node("w1")]


def cluster() -> objects_pb2.Cluster:
    config = ManagerConfig(advertise_addr="192.0.2.1:2377")
    return codec.encode(new_cluster(config, cluster_id="c", root=ROOT, entropy=os.urandom))


def node(name: str, role: int = types_pb2.NODE_ROLE_WORKER) -> objects_pb2.Node:
    return objects_pb2.Node(
        id=name,
        role=role,
        spec={"desired_role": role},
        description={"hostname": name},
        status={"state": types_pb2.NODE_STATE_READY},
    )


def network(name: str, number: int = 1, **spec) -> objects_pb2.Network:
    subnet = {"family": 4, "subnet": f"10.{number}.0.0/16", "gateway": f"10.{number}.0.1"}
    return objects_pb2.Network(
        id=name,
        spec={"annotations": {"name": name}, **spec},
        driver_state={"name": "overlay", "options": {VNI_OPTION: str(4096 + number)}},
        ipam={"configs": [subnet]},
    )


def secret(name: str, data: bytes = b"data", **spec) -> objects_pb2.Secret:
    return objects_pb2.Secret(id=name, spec={"annotations": {"name": name}, "data": data, **spec})


def service(name: str, *networks: str, **mode) -> objects_pb2.Service:
    task = {"container": {"image": "nginx"}, "networks": [{"target": each} for each in networks]}
    mode = mode or {"replicated": {"replicas": 1}}
    return objects_pb2.Service(
        id=name,
        spec={"annotations": {"name": name}, "task": task, **mode},
        spec_version={"index": 7},
        job_status={"job_iteration": {"index": 7}} if "replicated_job" in mode else None,
    )


def task(
    of: objects_pb2.Service,
    slot: int = 1,
    *,
    node_id: str = "w1",
    state: int = RUNNING,
    desired: int = RUNNING,
    on: tuple[objects_pb2.Network, str] | None = None,
) -> objects_pb2.Task:
    return objects_pb2.Task(
        id=f"{of.id}-{slot}",
        meta={"version": {"index": 9}, "created_at": {"seconds": 1_700_000_000}},
        service_id=of.id,
        service_annotations=of.spec.annotations,
        spec=of.spec.task,
        spec_version=of.spec_version,
        job_iteration=of.job_status.job_iteration if of.HasField("job_status") else None,
        slot=slot,
        node_id=node_id,
        status={"state": state},
        desired_state=desired,
        networks=[{"network": on[0], "addresses": [on[1]]}] if on else [],
    )
