"""Records a release and its outcome, and reads earlier ones."""

from __future__ import annotations

import contextlib
import re
import subprocess
import time
from collections.abc import Callable, Iterator
from typing import Final, TypeVar

import click

from swarm.api.overswarm.v1 import releases_pb2 as pb
from swarm.client import Client
from swarm.errors import (
    ExhaustedError,
    NotFoundError,
    SwarmError,
)
from swarm.ssh.session import SshError
from swarmctl.cli.deploy.lock import ProjectLock
from swarmctl.cli.deploy.rollout import TRANSIENT
from swarmctl.cli.printing.output import print_warning

RETRY_SECONDS: Final = 30.0
"""How long a release's record waits for a daemon that restarts, or for a new leader."""

GIT_SECONDS: Final = 10.0

T = TypeVar("T")


def list_releases(client: Client, project: str) -> list[pb.Release]:
    """Return a project's releases, the oldest first.

    Raises:
        NotFoundError: the project is not deployed.
    """
    response = client.releases.ListReleases(pb.ListReleasesRequest(project=project))
    if not response.releases:
        raise NotFoundError(
            f"project {project} is not deployed: run 'swarm deploy', or name another one with -p"
        )
    return list(response.releases)


def read_content(client: Client, project: str, number: int) -> pb.ReleaseContent:
    request = pb.GetReleaseRequest(project=project, number=number)
    content: pb.ReleaseContent = client.releases.GetRelease(request)
    return content


def last_content(client: Client, lock: ProjectLock) -> pb.ReleaseContent:
    """Return the content of a project's last release, which is empty if there is none."""
    if not lock.releases:
        return pb.ReleaseContent()
    return read_content(client, lock.project, lock.releases[-1].number)


@contextlib.contextmanager
def recording(client: Client, lock: ProjectLock, request: pb.BeginReleaseRequest) -> Iterator[None]:
    """Record the changes in the block as a release, and how the block ends as its outcome."""
    request.project = lock.project
    request.token = lock.token
    request.user = client.user
    reason = lock.why_unrecorded
    if not reason:
        try:
            lock.releases = _retry(lambda: client.releases.BeginRelease(request)).releases
        except ExhaustedError as error:
            reason = str(error)
    if reason:
        print_warning(f"this deployment is not recorded as a release, because {reason}")
        yield
        return
    click.echo(f"{lock.project}: release {lock.releases[-1].number}", err=True)
    try:
        yield
    except Exception:  # After Ctrl-C, releasing the lock records the outcome.
        _end(client, lock, pb.RELEASE_OUTCOME_FAILED)
        raise
    _end(client, lock, pb.RELEASE_OUTCOME_SUCCEEDED)


def git_commit(directory: str) -> str:
    """Return the Git commit of a directory, if it has one, with ``-dirty`` if files differ."""
    status = ["status", "--porcelain=v2", "--branch", "--untracked-files=no"]
    command = ["git", "--no-optional-locks", "-C", directory, *status]
    try:
        done = subprocess.run(command, capture_output=True, timeout=GIT_SECONDS, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return ""
    commit = re.search(rb"^# branch\.oid ([0-9a-f]+)$", done.stdout, re.MULTILINE)
    if commit is None:
        return ""
    is_dirty = any(not line.startswith(b"#") for line in done.stdout.splitlines())
    return commit[1].decode() + ("-dirty" if is_dirty else "")


def _end(client: Client, lock: ProjectLock, outcome: pb.ReleaseOutcome.ValueType) -> None:
    request = pb.EndReleaseRequest(project=lock.project, token=lock.token, outcome=outcome)
    try:
        lock.releases = _retry(lambda: client.releases.EndRelease(request)).releases
    except SwarmError as error:
        is_reported = isinstance(error, SshError) and outcome == pb.RELEASE_OUTCOME_FAILED
        cause = "" if is_reported else f": {error}"
        print_warning(f"release {lock.releases[-1].number} is listed as interrupted{cause}")


def _retry(call: Callable[[], T]) -> T:
    deadline = time.monotonic() + RETRY_SECONDS
    while True:
        try:
            return call()
        except TRANSIENT:
            if time.monotonic() >= deadline:
                raise
        time.sleep(0.5)
