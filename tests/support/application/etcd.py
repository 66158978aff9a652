"""An image and a client for the etcd example."""

from __future__ import annotations

import io
import re
import shutil
import subprocess
import tarfile
from base64 import b64decode, b64encode
from pathlib import Path

from support.application.client import Client
from swarmctl.lab.image import busybox_image

STACK_FILE = Path(__file__).parents[3] / "deploy/examples/etcd/stack.yml"


def etcd_image() -> bytes:
    """Return the lab's image with this machine's etcd and its libraries."""
    programs = [shutil.which(name) or name for name in ("etcd", "etcdctl")]
    linked = subprocess.run(["ldd", *programs], capture_output=True, text=True, check=False).stdout
    content = io.BytesIO(busybox_image(""))
    with tarfile.open(fileobj=content, mode="a", dereference=True) as archive:
        for program in programs:
            archive.add(program, f"bin/{Path(program).name}")
        for library in set(re.findall(r"(/\S+) \(0x", linked)):
            archive.add(library)
    return content.getvalue()


class EtcdClient(Client):
    """Writes numbered keys through etcd's JSON gateway."""

    def _put(self, target: str, number: int) -> dict[str, str]:
        self.call(target, "POST", "/v3/kv/put", {"key": _encoded(str(number))})
        return {}

    def _stored(self, target: str) -> set[int]:
        everything = {"key": _encoded("\0"), "range_end": _encoded("\0")}
        answer = self.call(target, "POST", "/v3/kv/range", everything)
        return {int(b64decode(entry["key"])) for entry in answer.get("kvs", ())}


def _encoded(key: str) -> str:
    return b64encode(key.encode()).decode()
