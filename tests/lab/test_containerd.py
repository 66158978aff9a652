"""containerd's containers on our networks, by its command ``ctr``."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from support.cluster import Cluster
from support.labs import clean_lab

from swarmctl.lab import podman
from swarmctl.lab.engine import IMAGE
from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.lab, pytest.mark.long]

START = """
mount --bind "$1/etc/cni/net.d" /etc/cni/net.d
mount --bind "$1/usr/lib/cni" /usr/lib/cni
mount -t tmpfs none /opt
mkdir /opt/cni
ln -s /usr/lib/cni /opt/cni/bin
exec containerd --config "$2/config.toml"
"""
"""ctr cannot be told where networks and plugins are, so they are put where it looks."""

CONFIG = """
version = 2
root = "{folder}/root"
state = "{folder}/state"
disabled_plugins = ["io.containerd.grpc.v1.cri"]
[grpc]
address = "{folder}/c.sock"
"""


@dataclass(frozen=True, slots=True)
class Containerd:
    """containerd on w1, in a mount namespace of its own."""

    cluster: Cluster
    folder: Path
    pid: int

    def ctr(self, *words: str) -> str:
        """Run a command that must succeed; return its output."""
        address = f"--address={self.folder}/c.sock"
        enter = ("nsenter", f"--target={self.pid}", "--mount")
        result = self.cluster.lab.run("w1", *enter, "ctr", address, *words)
        assert result.returncode == 0, f"ctr {' '.join(words)}: {result.stderr}"
        return result.stdout


@contextmanager
def containerd(cluster: Cluster, folder: Path) -> Iterator[Containerd]:
    (folder / "config.toml").write_text(CONFIG.format(folder=folder))
    runtimes = cluster.lab.state.run_dir("w1") / "runtimes"
    command = ("unshare", "--mount", "sh", "-ec", START, "sh", str(runtimes), str(folder))
    argv, environment = cluster.lab.argv("w1", command)
    log = folder / "log"
    with (
        log.open("wb") as output,
        subprocess.Popen(argv, env=environment, stderr=output) as running,
    ):
        try:
            wait_until((folder / "c.sock").exists, seconds=30, what=lambda: log.read_text()[-500:])
            yield Containerd(cluster, folder, running.pid)
        finally:
            running.terminate()


def test_containers_of_ctr_find_ours_and_are_found(tmp_path: Path) -> None:
    with clean_lab("ctr") as lab:
        lab.build(["m1", "w1"])
        lab.form(["m1", "w1"])
        cluster = Cluster(lab)
        cluster.network("blue")
        cluster.serve("m1", "ours", "blue")
        # Podman writes an image in the format that containerd reads.
        podman.load_image(lab.state, "w1")
        archive = str(tmp_path / "image.tar")
        assert lab.run("w1", "podman", "save", "-o", archive, IMAGE).returncode == 0
        with containerd(cluster, tmp_path) as engine:
            engine.ctr("images", "import", archive)
            image = engine.ctr("images", "ls", "-q").split()[0]
            resolver = "type=bind,src=/etc/resolv.conf,dst=/etc/resolv.conf,options=rbind:ro"
            run = ("run", "--cni", "--mount", resolver)
            page = engine.ctr(*run, "--rm", image, "client", "wget", "-qO-", "http://ours:8080/")
            assert page.startswith("hello from")
            engine.ctr(*run, "-d", image, "theirs", "httpd", "-f", "-p", "8080", "-h", "/www")
            try:
                cluster.eventually_fetches("m1", "blue", "http://theirs:8080/")
            finally:
                engine.ctr("task", "rm", "--force", "theirs")
                engine.ctr("container", "rm", "theirs")
