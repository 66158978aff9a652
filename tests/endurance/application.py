"""Checks the example application by what its client sees. Its data lasts for the whole run."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from support.application import dumps
from support.application.client import Request, failures

from endurance.journal import Journal
from endurance.snapshot import Snapshot, release_of
from endurance.testbed import Testbed
from endurance.workload import BACKUP, DATABASE, PROXY, WEB


def entrances(bed: Testbed, now: Snapshot) -> list[str]:
    """Return a target for each host: its proxy if it has one, or else the routing mesh."""
    proxies = {task.host for task in now.running(PROXY)}
    return [bed.site.proxy(host) if host in proxies else bed.site.mesh(host) for host in now.hosts]


def rows(bed: Testbed, now: Snapshot) -> Iterator[str]:
    """Every host accepts rows, with the current release, and no acknowledged row is lost."""
    if not now.running(DATABASE):  # ``reports`` checks that it has a reason
        return
    client, release = bed.site.client, release_of(now.services[WEB])
    targets = entrances(bed, now)
    for request in map(client.write, targets * len(now.running(WEB))):
        if request.error or request.release != release:
            yield f"{request}; the release is {request.release!r}, and should be {release!r}"
            return
    if lost := client.lost(targets[0]):
        yield f"{len(lost)} acknowledged rows are lost, such as {sorted(lost)[:10]}"


def count(journal: Journal, kind: str, requests: Sequence[Request], *, must_succeed: bool) -> None:
    group = f"{kind} in rounds that {'must fail none' if must_succeed else 'may fail some'}"
    failed = len(failures(requests))
    journal.count(group, "acknowledged", len(requests) - failed)
    journal.count(group, "failed", failed)
    journal.step(f"{failed} of {len(requests)} {kind} have failed")


class Backups:
    """Remembers the complete tasks of the backup job, which the managers soon forget."""

    def __init__(self) -> None:
        self._complete: set[str] = set()
        self.restored = 0

    def observe(self, now: Snapshot) -> None:
        self._complete.update(
            task.id for task in now.job_tasks if task.service == BACKUP and task.state == "complete"
        )

    def restore(self, bed: Testbed, _: Snapshot) -> list[str]:
        restored = bed.site.restore_dumps()
        self.restored = len(restored)
        return dumps.problems(restored, self._complete, bed.site.client)
