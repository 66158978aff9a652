"""Stores the records of projects and the contents of their releases.

Each is the data of a retired secret, which no list shows and no node receives.
"""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from manager.store import Transaction, View
from swarm.api.overswarm.v1 import releases_pb2 as pb
from swarm.errors import ExhaustedError
from swarm.model import Annotations, Secret, SecretSpec, Service
from swarm.reports.releases import LOCK_SECONDS, kept_images
from swarm.settings.policy import STACK_LABEL
from swarm.util.durations import SECOND

MAX_CONTENT_KIB: Final = 768
"""Maximum size of a release's compressed specs. They must fit into one transaction."""

_PROJECT: Final = "project/"
_CONTENT: Final = "release/"


def is_record(object_id: str) -> bool:
    """Return whether an ID belongs to one of these records, and not to a user's object."""
    return object_id.startswith((_PROJECT, _CONTENT))


def read(view: View, project: str) -> pb.ProjectRecord:
    """Return a copy of a project's record, which is empty if there is none."""
    secret = view.secrets.get(_project_id(project))
    if secret is None:
        return pb.ProjectRecord(name=project)
    return pb.ProjectRecord.FromString(secret.spec.data)


def write(tx: Transaction, record: pb.ProjectRecord) -> None:
    data = record.SerializeToString(deterministic=True)
    _put(tx, _project_id(record.name), _PROJECT + record.name, data)


def read_content(view: View, project: str, number: int) -> pb.ReleaseContent:
    secret = view.secrets.require(_content_id(project, number))
    return pb.ReleaseContent.FromString(zlib.decompress(secret.spec.data))


def write_content(tx: Transaction, project: str, number: int, content: pb.ReleaseContent) -> None:
    """Store the specs of a release, or raise ExhaustedError if they are too large."""
    data = zlib.compress(content.SerializeToString(deterministic=True))
    if len(data) > MAX_CONTENT_KIB * 1024:
        raise ExhaustedError(f"its compressed specs are larger than {MAX_CONTENT_KIB} KiB")
    _put(tx, _content_id(project, number), f"{_CONTENT}{project}/{number}", data)


def delete_content(tx: Transaction, project: str, number: int) -> None:
    if secret := tx.secrets.get(_content_id(project, number)):
        tx.delete(secret)


def services_of(view: View, project: str) -> list[Service]:
    """Return the services of a project, or of any other stack."""
    return [service for service in view.services if _stack_of(service) == project]


def is_locked(record: pb.ProjectRecord, now: int) -> bool:
    """Return whether a deployment has a project's lock, and has renewed it in time."""
    # A renewal far in the future means that the clock was set back.
    return bool(record.lock.token) and abs(now - record.lock.renewed_at) < LOCK_SECONDS * SECOND


def abandoned(view: View, now: int) -> list[pb.ProjectRecord]:
    """Return the records of the projects that have neither a service nor a deployment at work."""
    unlocked = [record for record in _all(view) if not is_locked(record, now)]
    stacks = set(map(_stack_of, view.services)) if unlocked else set()
    return [record for record in unlocked if record.name not in stacks]


def delete_abandoned(tx: Transaction) -> None:
    """Forget the releases of the projects that have been removed."""
    for record in abandoned(tx, tx.now):
        for release in record.releases:
            delete_content(tx, record.name, release.number)
        tx.delete(tx.secrets.require(_project_id(record.name)))


def images_of_releases(view: View) -> dict[str, set[str]]:
    """Map the references of swarm images to the projects that keep them for a rollback."""
    projects: dict[str, set[str]] = {}
    for record in _all(view):
        for image in kept_images(record.releases):
            projects.setdefault(image, set()).add(record.name)
    return projects


def _all(view: View) -> Iterator[pb.ProjectRecord]:
    for secret in view.secrets.retired():
        if secret.id.startswith(_PROJECT):
            yield pb.ProjectRecord.FromString(secret.spec.data)


def _stack_of(service: Service) -> str:
    return service.spec.annotations.labels.get(STACK_LABEL, "")


def _put(tx: Transaction, secret_id: str, name: str, data: bytes) -> None:
    spec = SecretSpec(annotations=Annotations(name=name), data=data)
    if stored := tx.secrets.get(secret_id):
        tx.update(replace(stored, spec=spec))
    else:
        tx.create(Secret(id=secret_id, spec=spec, retired=True))


def _project_id(project: str) -> str:
    return _PROJECT + _digest(project)


def _content_id(project: str, number: int) -> str:
    return f"{_CONTENT}{_digest(project)}/{number}"


def _digest(project: str) -> str:
    """Return a short stand-in for a project's name, which may be too long for an ID."""
    return hashlib.sha256(project.encode()).hexdigest()[:32]
