"""Debian's ``docker-registry`` on the gateway of a lab, with a password, and its faults.

It has no TLS. The lab's engines accept that; others need ``ADDRESS`` in ``insecure-registries``.
"""

from __future__ import annotations

import json
import re
import signal
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Self

from support.application import images
from support.application.images import Blob, Image
from swarm.linux.netns import in_netns
from swarm.linux.nftables import Nftables
from swarmctl.lab.processes import HOST_VARIABLE, wait_until
from swarmctl.lab.state import GATEWAY, SUBNET, LabState

HOST, PORT = str(SUBNET[GATEWAY]), 5000
ADDRESS = f"{HOST}:{PORT}"
USER, PASSWORD = "operator", "lab-password"

_BCRYPT = "$2b$04$tH9Sy1sLbuToknne3HExi.wgkRJbABxDtrcD8FNRePu4wtdtS.Xr6"
_OCI = "application/vnd.oci.image"


class Registry:
    """Runs during a ``with`` block. Its files are removed with the lab.

    A ``public`` registry asks for no password.
    """

    def __init__(self, lab: LabState, *, public: bool = False) -> None:
        self._lab = lab
        self._public = public
        self._directory = lab.state_root / "image-registry"
        self._storage = self._directory / "docker/registry/v2"
        self._log = self._directory / "log"

    def __enter__(self) -> Self:
        self._storage.mkdir(parents=True, exist_ok=True)
        self._admit(USER)
        config = {
            "version": "0.1",
            "log": {"level": "error"},
            "http": {"addr": ADDRESS},
            "auth": {"htpasswd": {"realm": "lab", "path": str(self._directory / "htpasswd")}},
            "storage": {"filesystem": {"rootdirectory": str(self._directory)}},
        }
        if self._public:
            del config["auth"]
        (self._directory / "config.yml").write_text(json.dumps(config))
        command = [
            "setpriv", "--pdeathsig=KILL", "nsenter", f"--net={self._lab.underlay_netns}",
            images.cache() / "docker-registry", "serve", self._directory / "config.yml",
        ]  # fmt: skip
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                command, env={HOST_VARIABLE: self._lab.name}, stdout=log, stderr=log
            )
        try:
            wait_until(self._listens, seconds=60, what=self._log.read_text)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_) -> None:
        self._process.kill()
        self._process.wait()

    def publish(self, name: str, image: Image) -> str:
        """Offer an image as ``REPOSITORY:TAG``, and return its full name.

        Unlike a push, this links the layers into the storage and copies nothing.
        """
        repository, tag = name.split(":")

        def describe(kind: str, blob: Blob) -> dict[str, object]:
            digest = self._store(blob, f"{repository}/_layers/sha256/{blob.digest}")
            return {"mediaType": f"{_OCI}.{kind}", "digest": digest, "size": blob.size}

        layers = [describe("layer.v1.tar", layer) for layer in image.layers]
        rootfs = {"type": "layers", "diff_ids": [layer["digest"] for layer in layers]}
        config = _json(architecture="amd64", os="linux", config=image.config, rootfs=rootfs)
        manifest = _json(
            schemaVersion=2,
            mediaType=f"{_OCI}.manifest.v1+json",
            config=describe("config.v1+json", config),
            layers=layers,
        )
        self._store(manifest, f"{repository}/_manifests/revisions/sha256/{manifest.digest}")
        self._store(manifest, f"{repository}/_manifests/tags/{tag}/current")
        return f"{ADDRESS}/{name}"

    def requests(self) -> list[tuple[str, str, int]]:
        """Return the client's address, the path and the status of each request so far."""
        entries = re.findall(r'(?m)^(\S+) - .*? "[A-Z]+ (\S+) \S+" (\d+)', self._log.read_text())
        return [(client, path, int(status)) for client, path, status in entries]

    # Faults, each for the length of a ``with`` block

    @contextmanager
    def slow(self, seconds: float = 1) -> Iterator[None]:
        """Stall for ``seconds`` at a time, with only a moment of work in between."""
        ended = threading.Event()

        def stall() -> None:
            while not ended.wait(0.02):
                self._process.send_signal(signal.SIGSTOP)
                ended.wait(seconds)
                self._process.send_signal(signal.SIGCONT)

        thread = threading.Thread(target=stall, daemon=True)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()

    @contextmanager
    def refusing(self) -> Iterator[None]:
        """Answer 401, as if the password had expired."""
        self._admit("somebody-else")
        try:
            yield
        finally:
            self._admit(USER)

    def closed(self) -> AbstractContextManager[None]:
        """Refuse connections."""
        return self._filtered("closed", "reject with tcp reset")

    def absent(self) -> AbstractContextManager[None]:
        """Answer no packet."""
        return self._filtered("absent", "drop")

    @contextmanager
    def _filtered(self, name: str, verdict: str) -> Iterator[None]:
        chain = f"type filter hook input priority 0; tcp dport {PORT} {verdict};"
        self._nft(f"table ip registry_{name} {{ chain input {{ {chain} }}; }}")
        try:
            yield
        finally:
            self._nft(f"delete table ip registry_{name}")

    def _nft(self, commands: str) -> None:
        with in_netns(self._lab.underlay_netns), Nftables() as nft:
            nft.run(commands)

    def _admit(self, user: str) -> None:
        draft = self._directory / "htpasswd.new"
        draft.write_text(f"{user}:{_BCRYPT}\n")
        draft.replace(self._directory / "htpasswd")

    def _listens(self) -> bool:
        with in_netns(self._lab.underlay_netns), socket.socket() as probe:
            return probe.connect_ex((HOST, PORT)) == 0

    def _store(self, blob: Blob, reference: str) -> str:
        data = self._storage / "blobs/sha256" / blob.digest[:2] / blob.digest / "data"
        if not data.exists():
            data.parent.mkdir(parents=True)
            if isinstance(blob.content, bytes):
                data.write_bytes(blob.content)
            else:
                data.symlink_to(blob.content)
        digest = f"sha256:{blob.digest}"
        directory = self._storage / "repositories" / reference
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "link.new").write_text(digest)
        (directory / "link.new").replace(directory / "link")
        return digest


def _json(**fields: object) -> Blob:
    return Blob.of(json.dumps(fields).encode())
