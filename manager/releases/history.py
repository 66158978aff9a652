"""Locks projects, and numbers and records their releases."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from manager.cluster.runtime_spec import files_of
from manager.cluster.services import ACTIVE, PAUSED, UpdateKind
from manager.releases import records
from manager.store import Transaction, View
from swarm.api import codec
from swarm.api.overswarm.v1 import releases_pb2 as pb
from swarm.errors import InvalidArgumentError, NotFoundError, PreconditionError
from swarm.images.reference import match
from swarm.model import Service, ServiceSpec
from swarm.reports.releases import MAX_RELEASES, is_good, origin_of
from swarm.settings.policy import STACK_LABEL

MAX_TEXT: Final = 256
"""Maximum length of a project's name, a token, a holder, a user and a commit, in characters."""

_ENDS: Final = (
    pb.RELEASE_OUTCOME_SUCCEEDED,
    pb.RELEASE_OUTCOME_FAILED,
    pb.RELEASE_OUTCOME_INTERRUPTED,
)


def list_releases(view: View, project: str, now: int) -> list[pb.Release]:
    """Return a project's releases. Without recorded ones, its running state is the first."""
    return list(_current(view, project, now)[0].releases)


def get_release(view: View, project: str, number: int, now: int) -> pb.ReleaseContent:
    """Return the specs of a release, or raise NotFoundError."""
    record, adopted = _current(view, project, now)
    if not any(release.number == number for release in record.releases):
        raise NotFoundError(f"project {project} has no release {number}")
    return records.read_content(view, project, number) if adopted is None else adopted


def lock_project(tx: Transaction, request: pb.LockProjectRequest) -> pb.LockProjectResponse:
    """Take or renew a project's lock, or return the lock of another deployment.

    A lock that has expired stays its holder's until another deployment takes it. So a deployment
    outlasts an outage of the managers, and learns if it has been overtaken.
    """
    _check_texts(request.project, request.token, request.holder)
    stored = records.read(tx, request.project)
    if stored.lock.token == request.token:
        stored.lock.renewed_at = tx.now
        records.write(tx, stored)
        return pb.LockProjectResponse(releases=stored.releases)
    if request.renew:
        raise _overtaken(stored)
    if records.is_locked(stored, tx.now):
        stored.lock.ClearField("token")
        return pb.LockProjectResponse(other=stored.lock)
    records.delete_abandoned(tx)
    record, adopted = _current(tx, request.project, tx.now)
    if adopted is not None:
        records.write_content(tx, record.name, 1, adopted)
    lock = pb.ProjectLock(
        token=request.token, holder=request.holder, acquired_at=tx.now, renewed_at=tx.now
    )
    record.lock.CopyFrom(lock)
    records.write(tx, record)
    return pb.LockProjectResponse(releases=record.releases)


def begin_release(tx: Transaction, request: pb.BeginReleaseRequest) -> list[pb.Release]:
    """Record a new release, unless the lock's holder has one in progress. Return all releases."""
    _check_texts(request.project, request.token, optional=(request.user, request.commit))
    record = _locked(tx, request.project, request.token)
    releases = record.releases
    if _in_progress(record) is None:
        release = _summary(request.content, releases[-1].number + 1 if releases else 1, tx.now)
        release.user = request.user
        release.commit = request.commit
        release.restores = request.restores
        if releases:
            _add_finished(releases[-1], request.finished_services)
        for earlier in releases:
            if origin_of(earlier) == request.restores:
                _add_finished(release, earlier.finished_services)
        releases.append(release)
        records.write_content(tx, record.name, release.number, request.content)
        _drop_oldest(tx, record)
        records.write(tx, record)
    return list(releases)


def end_release(tx: Transaction, request: pb.EndReleaseRequest) -> list[pb.Release]:
    """Record the outcome of the release that the lock's holder has begun. Return all releases."""
    if request.outcome not in _ENDS:
        raise InvalidArgumentError("a release ends as succeeded, failed or interrupted")
    record = _locked(tx, request.project, request.token)
    if release := _in_progress(record):
        release.outcome = request.outcome
        records.write(tx, record)
    return list(record.releases)


def unlock_project(tx: Transaction, project: str, token: str) -> None:
    """Release a project's lock, unless another deployment has it."""
    record = records.read(tx, project)
    if token and record.lock.token == token:
        _end_lock(record)
        records.write(tx, record)
        records.delete_abandoned(tx)


def _current(
    view: View, project: str, now: int
) -> tuple[pb.ProjectRecord, pb.ReleaseContent | None]:
    """Return a project's record as it stands, and the content of a first release not yet stored."""
    record = records.read(view, project)
    if records.is_locked(record, now):
        return record, None
    _end_lock(record)
    services = records.services_of(view, project)
    if not services:
        return pb.ProjectRecord(name=project), None
    if record.releases:
        return record, None
    content = _running_state(view, project, services)
    changed_at = max(_edit_time(service) for service in services)
    release = _summary(content, 1, changed_at)
    release.outcome = pb.RELEASE_OUTCOME_ADOPTED
    record.releases.append(release)
    return record, content


def _end_lock(record: pb.ProjectRecord) -> None:
    if release := _in_progress(record):
        release.outcome = pb.RELEASE_OUTCOME_INTERRUPTED
    record.ClearField("lock")


def _in_progress(record: pb.ProjectRecord) -> pb.Release | None:
    if record.releases and record.releases[-1].outcome == pb.RELEASE_OUTCOME_IN_PROGRESS:
        return record.releases[-1]
    return None


def _locked(tx: Transaction, project: str, token: str) -> pb.ProjectRecord:
    """Return the record of a project whose lock the caller has, and renew that lock."""
    record = records.read(tx, project)
    if not token or record.lock.token != token:
        raise _overtaken(record)
    record.lock.renewed_at = tx.now
    return record


def _overtaken(record: pb.ProjectRecord) -> PreconditionError:
    other = record.lock.holder or "another command"
    return PreconditionError(
        f"this command was out of touch with the managers for too long, and {other} has taken"
        f" over project {record.name}: check 'swarm compose releases', and repeat it if need be"
    )


def _add_finished(release: pb.Release, services: Iterable[str]) -> None:
    release.finished_services[:] = sorted({*release.finished_services, *services})


def _drop_oldest(tx: Transaction, record: pb.ProjectRecord) -> None:
    """Forget the oldest release if there are too many, but never the last good one."""
    releases = record.releases
    if len(releases) > MAX_RELEASES:
        is_last_good = is_good(releases[0]) and not any(map(is_good, releases[1:]))
        dropped = releases.pop(1 if is_last_good else 0)
        records.delete_content(tx, record.name, dropped.number)


def _summary(content: pb.ReleaseContent, number: int, time: int) -> pb.Release:
    images = set()
    files: dict[str, set[str]] = {"secret": set(), "config": set()}
    for service in content.services:
        if image := match(service.spec.task.container.image):
            images.add(str(image))
        for file in files_of(codec.decode(ServiceSpec, service.spec).task):
            files[file.kind].add(file.name)
    return pb.Release(
        number=number,
        time=time,
        images=sorted(images),
        secrets=sorted(files["secret"]),
        configs=sorted(files["config"]),
    )


def _running_state(view: View, project: str, services: list[Service]) -> pb.ReleaseContent:
    content = pb.ReleaseContent()
    for service in services:
        spec = content.services.add(spec=codec.encode(_working_spec(service))).spec
        if spec.task.HasField("container"):
            spec.task.container.ClearField("pull_options")
        for attachment in (*spec.task.networks, *spec.networks):
            if network := view.networks.get(attachment.target):
                attachment.target = network.spec.annotations.name
    for network in view.networks:
        if network.spec.annotations.labels.get(STACK_LABEL) == project:
            content.networks.append(codec.encode(network.spec))
    return content


def _working_spec(service: Service) -> ServiceSpec:
    """Return a service's spec, or its previous one if the update to it has not succeeded."""
    status = service.update_status
    is_unfinished = status is not None and status.state in ACTIVE | PAUSED
    is_update = service.job_status is None and UpdateKind.of(service) is UpdateKind.UPDATE
    if is_unfinished and is_update and service.previous_spec is not None:
        return service.previous_spec
    return service.spec


def _edit_time(service: Service) -> int:
    edit = service.last_edit
    return (edit and edit.time) or service.meta.updated_at or 0


def _check_texts(*required: str, optional: tuple[str, ...] = ()) -> None:
    if not all(required):
        raise InvalidArgumentError("the project, the token and the holder must be provided")
    if any(len(text) > MAX_TEXT for text in (*required, *optional)):
        raise InvalidArgumentError(f"a text of the request is longer than {MAX_TEXT} characters")
