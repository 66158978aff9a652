"""Reads the files of a stack once, and passes them to the docker command."""

from __future__ import annotations

import contextlib
import json
import os
import sys
import tempfile
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO

from swarm.docker import compose_yaml
from swarm.errors import InvalidArgumentError
from swarmctl.policy.dry_run import read_stack
from swarmctl.stack_files.addresses import with_labels
from swarmctl.warnings.policy import Specs


class StackFiles:
    """The files of a stack, in which the host addresses of ports have become labels.

    Raises:
        SwarmError: a file cannot be read, or its addresses cannot be kept.
    """

    def __init__(self, docker: str, names: Sequence[str], environment: Mapping[str, str]) -> None:
        self._docker = docker
        self._names = names
        self._environment = environment
        self._contents = list(map(_read, names))
        originals = list(map(_load, names, self._contents))
        self._is_on_disk = all(map(_can_be_read_again, names))
        for index, document in enumerate(with_labels(originals, self._interpolate)):
            if document is not originals[index]:
                self._contents[index] = compose_yaml.dump(document)
                self._is_on_disk = False

    def specs(self, stack: str) -> Specs:
        """Return what a deployment would create in an empty swarm. Raises SwarmError."""
        with self.passed(self._environment) as (words, options):
            return read_stack(self._docker, [*words, "--", stack], **options)

    @contextlib.contextmanager
    def passed(self, environment: Mapping[str, str]) -> Iterator[tuple[list[str], dict[str, Any]]]:
        """Yield the docker command's options for the files, and those of ``subprocess.run``."""
        if self._is_on_disk:
            yield list(map(_option, self._names)), {"env": environment}
            return
        # Relative paths start at the first file's directory, and for "-" at the working directory.
        directory = os.path.dirname(os.path.normpath(_working_directory() / self._names[0]))  # noqa: PTH120
        if not any(b"PWD" in content for content in self._contents):
            environment = {**environment, "PWD": directory}  # It keeps symbolic links unresolved.
        first, *others = self._contents
        with contextlib.ExitStack() as copies:
            descriptors = [copies.enter_context(_copy(content)).fileno() for content in others]
            words = list(map(_option, ["-", *(f"/dev/fd/{number}" for number in descriptors)]))
            options = {"input": first, "cwd": directory, "pass_fds": descriptors}
            yield words, {"env": environment, **options}

    def _interpolate(self, texts: Collection[str]) -> dict[str, str]:
        """Have the docker command replace variables, by passing the texts as a service's labels."""
        labels = {f"text{index}": text for index, text in enumerate(texts)}
        service = {"image": "unused", "deploy": {"labels": labels}}
        file = json.dumps({"version": "3.8", "services": {"ports": service}}).encode()
        specs = read_stack(self._docker, [_option("-"), "probe"], self._environment, input=file)
        values = specs.services["probe_ports"].annotations.labels
        return {text: values[key] for key, text in labels.items()}


def _option(name: str) -> str:
    """Return the option for one file. The docker command reads its value as CSV."""
    quoted = name.replace('"', '""')
    return f'--compose-file="{quoted}"'


def _working_directory() -> Path:
    """Return the working directory by the name that the shell has for it."""
    named = Path(os.environ.get("PWD", ""))
    return named if named.is_absolute() and named.exists() and named.samefile(".") else Path.cwd()


def _read(name: str) -> bytes:
    try:
        return sys.stdin.buffer.read() if name == "-" else Path(name).read_bytes()
    except OSError as error:
        raise InvalidArgumentError(f"cannot read {name}: {error.strerror}") from error


def _load(name: str, content: bytes) -> Any:
    try:
        return compose_yaml.load(content)
    except InvalidArgumentError as error:
        raise InvalidArgumentError(f"{name} is not valid YAML: {error}") from error


def _can_be_read_again(name: str) -> bool:
    return name != "-" and not name.startswith("/dev/") and Path(name).is_file()


def _copy(content: bytes) -> BinaryIO:
    """Return a file without a name. On Linux, it is in memory, as its content may be secret."""
    file: BinaryIO
    if sys.platform == "linux":
        from swarm.linux import libc

        file = os.fdopen(libc.memfd_create("stack"), "w+b")
    else:
        file = tempfile.TemporaryFile()  # noqa: SIM115
    file.write(content)
    file.seek(0)
    return file
