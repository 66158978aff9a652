"""The Docker engines that run generated projects, and their images."""

from __future__ import annotations

import io
import subprocess
import tarfile
import threading
from collections import Counter, defaultdict
from pathlib import Path

import docker

from swarmctl.lab.engine import DockerEngine, busybox_image

_WHO = '#!/bin/sh\nprintf "Content-Type: text/plain\\r\\n\\r\\nanswer=$SERVICE from $REMOTE_ADDR"\n'
_FILES = (
    # path, mode, owner, and the text unless it is a directory
    ("bin/probe", 0o755, 0, Path(__file__).with_name("probe.sh").read_text()),
    ("bin/peer", 0o755, 0, Path(__file__).with_name("peer.sh").read_text()),
    ("www/cgi-bin", 0o755, 0, None),
    ("www/cgi-bin/who", 0o755, 0, _WHO),
    ("etc", 0o755, 0, None),
    ("etc/passwd", 0o644, 0, "root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/home/app:/bin/sh\n"),
    ("etc/group", 0o644, 0, "root:x:0:\nstaff:x:50:app\napp:x:1000:\n"),
    ("scratch", 0o1777, 0, None),  # or a tmpfs there changes its mode when a container restarts
    ("crashes", 0o777, 0, None),
    ("mnt", 0o755, 0, None),
    ("mnt/open", 0o777, 0, None),
    ("mnt/seeded", 0o775, 1000, None),
    ("mnt/owned", 0o755, 1000, None),
    ("mnt/owned/initial", 0o640, 1000, "from the image"),
    ("mnt/shipped", 0o777, 1000, None),
    ("mnt/shipped/index", 0o644, 1000, "from the image"),
)
_COMMON = ('ENTRYPOINT ["/bin/probe"]', 'CMD ["serve"]', "ENV FROM_IMAGE=yes")
_TAGS = {"latest": (), "user": ("USER app", "WORKDIR /mnt"), "volume": ("VOLUME /mnt/seeded",)}


def connect(socket: Path) -> docker.APIClient:
    return docker.APIClient(f"unix://{socket}", version="1.41", timeout=300)


class Engine:
    """An engine's API, which costs far less CPU time than the ``docker`` command.

    Containers have their project's name in ``project_label``, and their service's in
    ``service_label``.

    Attributes:
        starts: how often containers have started, by the values of these labels.
    """

    def __init__(self, engine: DockerEngine, project_label: str, service_label: str) -> None:
        self.project_label = project_label
        self._service_label = service_label
        self._engine = engine
        self.host = engine.host
        self.starts = defaultdict[str, Counter[str]](Counter)
        self._connect()

    def restart(self, *flags: str) -> None:
        """Start the engine after its host has lost power. It must have been closed before that."""
        self._engine.start(*flags)
        self._connect()

    def _connect(self) -> None:
        engine = self._engine
        self.proc = engine.proc
        self.api = connect(engine.socket)
        self.run("ln", "-s", str(engine.socket), "/run/docker.sock")
        filters = {"event": "start", "label": self.project_label}
        self._events = self.api.events(filters=filters, decode=True)
        self._counter = threading.Thread(target=self._count)
        self._counter.start()

    def close(self) -> None:
        self._events.close()
        self._counter.join()
        self.api.close()

    def run(self, *command: str) -> None:
        """Run a command in the engine's mount namespace."""
        subprocess.run(self._engine.within(command), check=True)

    def import_images(self) -> None:
        content = io.BytesIO(busybox_image(""))
        with tarfile.open(fileobj=content, mode="a") as archive:
            for path, mode, owner, text in _FILES:
                entry = tarfile.TarInfo(path)
                entry.type = tarfile.DIRTYPE if text is None else tarfile.REGTYPE
                entry.mode, entry.uid, entry.gid = mode, owner, owner
                data = (text or "").encode()
                entry.size = len(data)
                archive.addfile(entry, io.BytesIO(data))
        for tag, changes in _TAGS.items():
            self.api.import_image_from_data(content.getvalue(), "probe", tag, [*_COMMON, *changes])

    def containers(self, project: str) -> list[dict]:
        return self.api.containers(all=True, filters={"label": f"{self.project_label}={project}"})

    def _count(self) -> None:
        for event in self._events:
            labels = event["Actor"]["Attributes"]
            self.starts[labels[self.project_label]][labels[self._service_label]] += 1
