"""Copies the images in use off a manager that is demoted or leaves, if no other manager has them.

A manager that is dead has nothing to offer, so it is demoted without this.
"""

from __future__ import annotations

from collections.abc import Sequence

import structlog

from manager.images.replicator import Replicator
from manager.images.retention import Needs
from swarm.api.overswarm.v1.images_pb2 import ImageRecord
from swarm.errors import InvariantError, PreconditionError, SwarmError, UnavailableError
from swarm.images.reference import parse
from swarm.model import NodeRole, Reachability

log = structlog.get_logger(__name__)


class ImageLossError(PreconditionError):
    """No remaining manager can store an image that only a departing one has."""


async def evacuate(replicator: Replicator, node_id: str) -> None:
    """Return once every image in use that a manager has is also on a manager that stays.

    A copy that is cancelled resumes with the next call. The images that only releases keep are
    copied too, but a failure to do so is only logged.

    Raises:
        ImageLossError: an image cannot be copied.
        UnavailableError: the manager is alive, but has not listed its images.
    """
    staying = _staying(replicator, node_id)
    needs = Needs.of(replicator.store.view)
    doubtful = sorted(needs.references())
    if replicator.node_id in staying:
        doubtful = [
            reference for reference in doubtful if not await replicator.storage.has(reference)
        ]
    if not doubtful or not staying:  # the last manager cannot be demoted anyway
        return
    inventory = await replicator.exchange()
    copies = inventory.copies()
    name = replicator.name_of(node_id)
    for reference in doubtful:
        records = copies.get(reference, {})
        if records.keys() & staying:
            continue
        users = needs.services.get(reference)
        if users and node_id in inventory.failures and _should_answer(replicator, node_id):
            reason = inventory.failures[node_id]
            raise UnavailableError(f"manager {name} has not listed its images: {reason}")
        if node_id not in records:
            continue
        failures = await _copy_to_one(replicator, records[node_id], node_id, staying)
        if failures and users:
            raise ImageLossError(
                f"manager {name} has the only copy of image {parse(reference).name}, which"
                f" {', '.join(sorted(users))} may need, and no other manager can store"
                f" it ({'; '.join(failures)}): correct that, or give up the image with"
                f" 'swarm node demote --force {name}'"
            )
        if failures:
            log.warning("image.not_copied", image=reference, reason="; ".join(failures))


def _staying(replicator: Replicator, leaving_id: str) -> list[str]:
    """Return the IDs of the managers that are not being demoted, beginning with this one."""
    staying = []
    for node_id in replicator.managers():
        node = replicator.store.view.nodes.get(node_id)
        if node_id != leaving_id and node and node.spec.desired_role is NodeRole.MANAGER:
            staying.append(node_id)
    return sorted(staying, key=lambda node_id: node_id != replicator.node_id)


def _should_answer(replicator: Replicator, node_id: str) -> bool:
    """Return whether a manager is alive."""
    status = replicator.managers().get(node_id)
    return status is not None and status.reachability is Reachability.REACHABLE


async def _copy_to_one(
    replicator: Replicator, record: ImageRecord, source_id: str, targets: Sequence[str]
) -> list[str]:
    """Copy an image to the first manager that takes it. If none does, return their reasons."""
    failures = []
    for target in targets:
        try:
            await _copy(replicator, record, source_id, target)
        except InvariantError:
            raise
        except SwarmError as error:
            failures.append(f"{replicator.name_of(target)}: {error}")
        else:
            return []
    return failures


async def _copy(replicator: Replicator, record: ImageRecord, source_id: str, target: str) -> None:
    if target == replicator.node_id:
        await replicator.copy(record, source_id, lambda _done, _total: None)
        return
    failures = await replicator.distribute(record, lambda _done, _total: None, only={target})
    if target in failures or target not in replicator.managers():
        raise UnavailableError(failures.get(target, "it is no longer a manager"))
