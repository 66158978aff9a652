"""Updates the content of secrets and configs by creating new versions of them.

The content that belongs to an id never changes, so running tasks see no change, whatever their node
runs. New content gets a new id and takes over the name, and services are updated to that id. The
old version is *retired*: it stays, hidden, for as long as a task or a rollback may need it.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Any

from manager.cluster.annotations import check_labels
from manager.cluster.secrets import File, FileSpec, check_file
from manager.cluster.services import switch_files
from manager.store import ObjectTable, Transaction, View, name_of
from swarm.contract import UPDATABLE_LABEL
from swarm.errors import InvalidArgumentError, PreconditionError
from swarm.model import Secret, TaskState
from swarm.settings.label_values import is_on
from swarm.settings.labels import Place, check_values
from swarm.settings.policy import STACK_LABEL


def update_file(
    tx: Transaction, item: File, spec: FileSpec, *, new_id: str, deploying: bool = False
) -> None:
    """Update the labels of a secret or config, and its content if it is labelled updatable.

    ``deploying`` is true during a stack deployment, which always sends the content.
    """
    table: ObjectTable[Any] = tx.secrets if isinstance(item, Secret) else tx.configs
    current = item.spec
    labels = spec.annotations.labels
    if item.retired:
        raise PreconditionError(
            f"{item.id} is an earlier version of {table.id.noun} {name_of(item)}: update it by name"
        )
    check_labels(labels)
    check_values(labels, Place.FILE, current.annotations.labels)
    if deploying and not spec.data and is_on(labels, UPDATABLE_LABEL):
        raise InvalidArgumentError(
            f"the file of {name_of(item)} is empty, which a {table.id.noun} cannot be, so it keeps"
            " its old content: put at least a line break into the file, and deploy again"
        )
    if not spec.data:  # clients may omit the data, and cannot read a secret's data
        spec = replace(spec, data=current.data)
    if spec.annotations != replace(current.annotations, labels=labels):
        raise InvalidArgumentError("only updates to Labels are allowed")
    if _content(spec) == _content(current):
        _write(tx, item, spec=spec)
        return
    if not is_on(labels, UPDATABLE_LABEL):
        raise InvalidArgumentError(
            f"only updates to Labels are allowed, unless the {table.id.noun} has the label"
            f" {UPDATABLE_LABEL}=true"
        )
    check_file(spec)
    versions = table.named([name_of(item)])
    if unused(tx, {item.id}):
        tx.delete(item)
    else:
        _write(tx, item, retired=True)
    # Restored content gets its old ID back, so services that were rolled back to it need no update.
    earlier = next((old for old in versions if _content(old.spec) == _content(spec)), None)
    if earlier is None:
        created: Any = type(item)(id=new_id)
        tx.create(replace(created, spec=spec))
    else:
        _write(tx, earlier, spec=spec, retired=False)
    target = earlier.id if earlier else new_id
    ids = {version.id: target for version in versions if version.id != target}
    for service in tx.services.using_files(ids):
        stack = labels.get(STACK_LABEL, "") if deploying else ""
        switch_files(tx, service, ids, stack)


def retired_files(view: View) -> set[str]:
    """Return the IDs of all superseded versions of secrets and configs."""
    files: tuple[File, ...] = (*view.secrets.retired(), *view.configs.retired())
    return {file.id for file in files}


def unused_by_services(view: View, ids: Collection[str]) -> set[str]:
    """Return the secret and config IDs that are in no service's current or previous spec."""
    return {file_id for file_id in ids if not view.services.needs_file(file_id)}


def unused(view: View, ids: Collection[str]) -> set[str]:
    """Return the secret and config IDs that neither a service nor a live task needs."""
    unused_ids = set()
    for file_id in unused_by_services(view, ids):
        tasks = view.tasks.using_file(file_id)
        if all(task.status.state > TaskState.RUNNING for task in tasks):
            unused_ids.add(file_id)
    return unused_ids


def delete_if_unused(tx: Transaction, file_id: str) -> None:
    """Delete a superseded version of a secret or config, unless it is needed again."""
    file = tx.secrets.get(file_id) or tx.configs.get(file_id)
    if file is not None and file.retired and unused(tx, {file_id}):
        tx.delete(file)


def _content(spec: FileSpec) -> object:
    return spec.data, spec.templating, getattr(spec, "driver", None)


def _write(tx: Transaction, item: Any, **fields: Any) -> None:
    tx.update(replace(item, **fields))
