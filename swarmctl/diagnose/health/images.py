"""Checks that every manager has the swarm images that services use."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from swarm.api.overswarm.v1.images_pb2 import ListImagesRequest, ListImagesResponse
from swarm.client import Client
from swarm.errors import SwarmError
from swarm.images.reference import is_swarm_image, parse
from swarm.model import NodeRole, Service
from swarm.specs import container_of
from swarmctl.diagnose.check import Check, failed, note, passed, unknown, warning
from swarmctl.diagnose.health.cluster_facts import ClusterFacts


def check_images(client: Client, facts: ClusterFacts) -> Iterator[Check]:
    """Ask the managers for their copies and judge them, if any service uses a swarm image."""
    services = facts.services.values()
    if not any(is_swarm_image(image) for service in services for image in _images(service)):
        return
    try:
        listing = client.images.ListImages(ListImagesRequest())
    except SwarmError as error:
        yield unknown("images", f"the managers have not listed their images: {error}")
    else:
        yield from judge_images(listing, facts)


def judge_images(listing: ListImagesResponse, facts: ClusterFacts) -> Iterator[Check]:
    """Report the images in use that some or all of the managers lack."""
    current = {container_of(service.spec.task).image for service in facts.services.values()}
    leaving = set()
    for node in facts.nodes.values():
        if node.spec.desired_role is NodeRole.WORKER:
            leaving.add(node.hostname or node.id)
    is_complete = True
    for image in listing.images:
        if not image.services or len(image.managers) >= listing.manager_count:
            continue
        is_complete = False
        reference = parse(image.reference)
        subject = f"image {reference.name} ({reference.digest[:12]}) of {', '.join(image.services)}"
        holders = ", ".join(image.managers)
        if not image.managers:
            yield _missing(subject, reference.local_tag, is_current=image.reference in current)
        elif leaving.issuperset(image.managers):
            demote = f"swarm node demote --force {' '.join(image.managers)}"
            yield warning(
                "images",
                f"the demotion of {holders} waits until another manager has a copy of {subject}",
                "if the copy does not finish, see 'journalctl -u swarm' on the leader;"
                f" '{demote}' gives up the image",
            ).with_commands(demote)
        else:
            count = f"{len(image.managers)} of {listing.manager_count} managers ({holders})"
            yield warning(
                "images",
                "; ".join([f"{subject} is on only {count}", *listing.warnings]),
                "a manager that is running catches up within a minute, plus the time for the copy;"
                " otherwise, check its free disk space and 'journalctl -u swarm'",
            )
    if is_complete:
        yield passed("images", "every manager has the images that services use")


def _missing(subject: str, tag: str, *, is_current: bool) -> Check:
    text = f"no reachable manager has {subject}"
    save = f"docker save {tag}"
    fix = (
        "start the manager that has it, or push it again with 'swarm image push'; on a node that"
        f" has run it, '{save}' exports it"
    )
    if is_current:
        return failed(
            "images", f"{text}, so its tasks cannot start on other nodes", fix
        ).with_commands(save)
    return note("images", f"{text}, which a rollback would need", fix).with_commands(save)


def _images(service: Service) -> Iterable[str]:
    specs = filter(None, (service.spec, service.previous_spec))
    return [container_of(spec.task).image for spec in specs]
