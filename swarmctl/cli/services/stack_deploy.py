"""``swarm stack deploy``: runs ``docker stack deploy``, and adds what that leaves out."""

from __future__ import annotations

import csv
import re
import signal
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import click

from swarm.contract import STACK_LABEL
from swarmctl.cli.api import Api, path
from swarmctl.cli.networking.policy_check import warn_before_deploying
from swarmctl.cli.services.wait import wait_until_converged
from swarmctl.stack_files.files import StackFiles

_FILE: Final = re.compile(r"--compose-file(?:=(?P<long>.*))?|-(?P<flags>[dq]*)c=?(?P<short>.+)?")
_DETACH: Final = re.compile(r"(?:--detach|-[dq]*d)(?:=(.*))?")
_WITH_VALUE: Final = frozenset({"--resolve-image", "--orchestrator", "--kubeconfig", "--namespace"})
_FALSE: Final = frozenset({"0", "f", "false"})


@dataclass(slots=True)
class Arguments:
    """The arguments of ``docker stack``. ``names`` are the command's, and then the stack's."""

    files: list[str] = field(default_factory=list)
    options: list[str] = field(default_factory=list)
    names: list[str] = field(default_factory=list)
    waits: bool = False


def parse(words: Sequence[str]) -> Arguments:
    """Sort the words after ``stack``. The docker command reports those that are wrong."""
    arguments = Arguments()
    rest = iter(words)
    for word in rest:
        if match := _FILE.fullmatch(word):
            arguments.files += next(csv.reader([match["long"] or match["short"] or next(rest, "")]))
            arguments.options += [f"-{flag}" for flag in match["flags"] or ""]
        elif word == "--":
            arguments.names += rest
        elif word in _WITH_VALUE:
            arguments.options.append(f"{word}={next(rest, '')}")
        else:
            (arguments.options if word.startswith("-") else arguments.names).append(word)
    for match in filter(None, map(_DETACH.fullmatch, arguments.options)):
        arguments.waits = (match[1] or "").lower() in _FALSE
    return arguments


def deploy(api: Api, docker: str, arguments: Arguments, environment: Mapping[str, str]) -> int:
    """Deploy one stack, and return the docker command's exit status.

    Raises:
        SwarmError: the files are refused, or an update that was waited for has failed.
    """
    _, stack = arguments.names
    files = StackFiles(docker, arguments.files, environment)
    services = warn_before_deploying(api.host, files, stack)
    before = _versions(api, stack) if arguments.waits else {}
    # As an exception, the signal also ends the docker command.
    signal.signal(signal.SIGTERM, lambda number, _: click.get_current_context().exit(128 + number))
    with files.passed(environment) as (words, options):
        command = [docker, "stack", "deploy", *words, *arguments.options, "--", stack]
        status = subprocess.run(command, check=False, **options).returncode
    if status or not arguments.waits:
        return status if status >= 0 else 128 - status
    # For the docker command, a service has also converged if it was rolled back.
    for name, version in _versions(api, stack).items():
        if services is None or name in services:
            wait_until_converged(api, name, quiet=True, is_rollback=version == before.get(name))
    return 0


def _versions(api: Api, stack: str) -> dict[str, object]:
    """Return for each service a value that every update changes, even one that is rolled back."""
    services = api.get(path("services", filters={"label": [f"{STACK_LABEL}={stack}"]}))
    return {
        item["Spec"]["Name"]: (item["Spec"], item.get("UpdateStatus", {}).get("StartedAt"))
        for item in services
    }
