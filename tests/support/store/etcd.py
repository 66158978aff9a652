"""Real etcd clusters: Debian's ``etcd-server``."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from support.harness.ports import free_port
from swarmctl.lab.cluster import Lab

START_SECONDS = 30.0

TEST_LEASE_SECONDS = 60
"""A longer lease for in-process managers, which garbage collection and blocking calls can stall."""


Wrap = Callable[[Sequence[str]], tuple[list[str], dict[str, str]]]
"""Returns the arguments and the environment that run a command somewhere else."""


@dataclass(slots=True, eq=False, kw_only=True)
class Member:
    """One process of etcd."""

    name: str
    directory: Path
    client: str
    peer: str
    wrap: Wrap = lambda argv: (list(argv), dict(os.environ))
    options: list[str] = field(default_factory=list)
    process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start it, without waiting until it serves."""
        data = ("--name", self.name, "--data-dir", str(self.directory / self.name))
        argv, environment = self.wrap(["etcd", *data, *self.options])
        with (self.directory / f"{self.name}.log").open("ab") as log:
            self.process = subprocess.Popen(argv, env=environment, stdout=log, stderr=log)

    def stop(self) -> None:
        """Kill it with SIGKILL, and wait for its end."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None


@dataclass(slots=True)
class Etcd:
    """A cluster of etcd."""

    members: list[Member]

    @property
    def url(self) -> str:
        """The address of a log in it."""
        return f"etcd://{','.join(each.client for each in self.members)}/test"

    def ctl(self, *arguments: str, only: Member | None = None) -> str:
        """Run etcdctl, and return what it prints."""
        endpoints = ",".join(each.client for each in ([only] if only else self.members))
        return subprocess.run(
            ["etcdctl", "--endpoints", endpoints, *arguments],
            env={**os.environ, "ETCDCTL_API": "3"},
            check=True,
            capture_output=True,
            text=True,
        ).stdout

    def leads(self, member: Member) -> bool:
        """Return whether a member is etcd's own leader."""
        (status,) = json.loads(self.ctl("endpoint", "status", "-w", "json", only=member))
        found = status["Status"]
        return bool(found["leader"] == found["header"]["member_id"])

    def await_ready(self) -> None:
        """Wait until all running members serve, which they do once there is a majority."""
        deadline = time.monotonic() + START_SECONDS
        for member in self.members:
            while member.process is not None and not _serves(member.client):
                if member.process.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError((member.directory / f"{member.name}.log").read_text())
                time.sleep(0.02)


@contextlib.contextmanager
def running_etcd(
    count: int = 1, *options: str, durable: bool = False, scheme: str = "http"
) -> Iterator[Etcd]:
    """Run an etcd cluster on loopback while the block runs.

    It only syncs its writes if it is ``durable``.
    """
    with _directory() as directory:
        members = [
            Member(
                name=f"m{number}",
                directory=directory,
                client=f"127.0.0.1:{free_port()}",
                peer=f"127.0.0.1:{free_port()}",
            )
            for number in range(count)
        ]
        unsafe = () if durable else ("--unsafe-no-fsync",)
        with _running(members, *options, *unsafe, scheme=scheme) as etcd:
            etcd.await_ready()
            yield etcd


@contextlib.contextmanager
def lab_etcd(lab: Lab, hosts: Sequence[str]) -> Iterator[Etcd]:
    """Run an etcd cluster on hosts of a lab while the block runs."""
    with _directory() as directory:
        members = []
        for host in hosts:
            address = lab.state.require(host).address
            members.append(
                Member(
                    name=host,
                    directory=directory,
                    client=f"{address}:2379",
                    peer=f"{address}:2380",
                    wrap=partial(lab.argv, host),
                )
            )
        with _running(members) as etcd:
            yield etcd


@contextlib.contextmanager
def _directory() -> Iterator[Path]:
    if shutil.which("etcd") is None:
        raise RuntimeError("etcd is missing: run deploy/packages.sh test")
    directory = Path(tempfile.mkdtemp(prefix="oe"))
    try:
        yield directory
    finally:
        shutil.rmtree(directory)


@contextlib.contextmanager
def _running(members: list[Member], *options: str, scheme: str = "http") -> Iterator[Etcd]:
    cluster = ",".join(f"{each.name}=http://{each.peer}" for each in members)
    try:
        for member in members:
            client, peer = f"{scheme}://{member.client}", f"http://{member.peer}"
            member.options = [
                *("--listen-client-urls", client, "--advertise-client-urls", client),
                *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
                *("--initial-cluster", cluster, "--logger", "zap", "--log-level", "warn"),
                *options,
            ]
            member.start()
        yield Etcd(members)
    finally:
        for member in members:
            member.stop()


def _serves(address: str) -> bool:
    host, port = address.split(":")
    try:
        with socket.create_connection((host, int(port)), 1):
            return True
    except OSError:
        return False
