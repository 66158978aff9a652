"""Holds a project's lock, so that one command at a time changes the project."""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import Iterator, Sequence
from secrets import token_hex
from threading import Event, Thread
from typing import Final

import click

from swarm.api.overswarm.v1 import releases_pb2 as pb
from swarm.client import Client
from swarm.errors import ExhaustedError, PreconditionError, SwarmError
from swarm.reports.releases import LOCK_SECONDS
from swarmctl.text import printable

RENEW_SECONDS: Final = LOCK_SECONDS / 5
POLL_SECONDS: Final = 0.5
UNLOCK_SECONDS: Final = 3.0


class ProjectLock:
    """A project's lock, and its releases.

    Attributes:
        releases: the project's releases, the oldest first.
        why_unrecorded: why the managers keep neither a lock nor releases, if they do not.
    """

    def __init__(self, client: Client, project: str, action: str) -> None:
        self.project = project
        self.token = token_hex(16)
        self.releases: Sequence[pb.Release] = ()
        self.why_unrecorded = ""
        self._client = client
        self._holder = f"{action} by {client.user} on {socket.gethostname()} (PID {os.getpid()})"
        self._renewed_at = 0.0  # on the wall clock, which goes on while this host is suspended

    def acquire(self, timeout: float) -> None:
        """Wait for the lock, for up to ``timeout`` seconds unless that is 0."""
        deadline = time.monotonic() + timeout
        shown = ""
        while (response := self._request(renew=False)).HasField("other"):
            since = time.strftime("%X", time.localtime(response.other.acquired_at / 1e9))
            other = f"{response.other.holder}, which began at {since}"
            if timeout and time.monotonic() >= deadline:
                raise PreconditionError(
                    f"project {self.project} is still being changed by {other}: try again later"
                )
            if other != shown:
                shown = other
                click.echo(printable(f"{self.project}: waiting for {other}"), err=True)
            time.sleep(POLL_SECONDS)
        self.releases = response.releases

    def check(self) -> None:
        """Raise SwarmError unless the lock is still held. Call this before each change."""
        is_recent = abs(time.time() - self._renewed_at) < 2 * RENEW_SECONDS
        if not (is_recent or self.why_unrecorded):
            self._request(renew=True)

    def is_overtaken(self) -> bool:
        """Return whether another command is known to have taken the lock."""
        try:
            self.check()
        except SwarmError as error:
            return isinstance(error, PreconditionError)
        return False

    def renew_until(self, done: Event) -> None:
        while not done.wait(RENEW_SECONDS):
            with contextlib.suppress(SwarmError):  # The next check reports it.
                self._request(renew=True)

    def release(self) -> None:
        request = pb.UnlockProjectRequest(project=self.project, token=self.token)
        with contextlib.suppress(SwarmError):  # The lock expires by itself.
            self._client.releases.UnlockProject(request, timeout=UNLOCK_SECONDS)

    def _request(self, *, renew: bool) -> pb.LockProjectResponse:
        sent_at = time.time()
        request = pb.LockProjectRequest(
            project=self.project, token=self.token, holder=self._holder, renew=renew
        )
        response: pb.LockProjectResponse = self._client.releases.LockProject(request)
        self._renewed_at = sent_at
        return response


@contextlib.contextmanager
def lock_project(
    client: Client, project: str, action: str, timeout: float, *, dry_run: bool = False
) -> Iterator[ProjectLock]:
    """Hold a project's lock, except in a dry run. ``action`` is what others are told to wait for.

    Raises:
        PreconditionError: another command has had it for ``timeout`` seconds.
    """
    lock = ProjectLock(client, project, action)
    try:
        if not dry_run:
            lock.acquire(timeout)
    except ExhaustedError as error:
        lock.why_unrecorded = str(error)
    if dry_run or lock.why_unrecorded:
        yield lock
        return
    done = Event()
    Thread(target=lock.renew_until, args=(done,), daemon=True).start()
    try:
        yield lock
    finally:
        done.set()
        lock.release()
