"""The person who runs ``docker``: an ordinary user in the group ``docker``."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Self

from support.application.images import EXAMPLE
from swarm.errors import HostError
from swarmctl.lab.processes import TIMEOUT_FACTOR

NOBODY = 65534


class Operator:
    """Has a home directory with a copy of the example, during a ``with`` block.

    Attributes:
        socket: where ``docker`` connects by default.
        root: run as root, for a socket that only root can reach.
        variables: the environment of ``docker``.
    """

    def __init__(self, socket: Path, *, root: bool = False) -> None:
        self.socket, self.root = socket, root

    def __enter__(self) -> Self:
        self.home = Path(tempfile.mkdtemp(prefix="operator-", dir="/tmp"))
        self.variables = {"HOME": str(self.home), "PATH": str(self.home)}
        shutil.copytree(EXAMPLE, self.home, dirs_exist_ok=True)
        shutil.copy(shutil.which("docker"), self.home)  # it may be in root's home
        self._hand_over()
        return self

    def __exit__(self, *_) -> None:
        shutil.rmtree(self.home)

    def attempt(
        self, *words: str, stdin: str = "", socket: Path | None = None, seconds: float = 300
    ) -> subprocess.CompletedProcess[str]:
        user = {} if self.root else {"user": NOBODY, "group": NOBODY, "extra_groups": ["docker"]}
        result = subprocess.run(
            [self.home / "docker", "-H", f"unix://{socket or self.socket}", *words],
            cwd=self.home,
            env=self.variables,
            input=stdin,
            text=True,
            capture_output=True,
            timeout=seconds * TIMEOUT_FACTOR,
            check=False,
            **user,
        )
        if words[0] == "login":
            self._hand_over()
        return result

    def docker(self, *words: str, **options) -> str:
        """Run a command that must succeed, and return its output."""
        result = self.attempt(*words, **options)
        if result.returncode:
            output = (result.stdout[-500:] + result.stderr).strip()
            raise HostError(f"'docker {' '.join(words)}' failed: {output}")
        return result.stdout.strip()

    def _hand_over(self) -> None:
        for path in (self.home, *self.home.rglob("*")):
            os.chown(path, NOBODY, NOBODY)
