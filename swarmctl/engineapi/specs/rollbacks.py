"""Explains a rollback that has changed nothing, or has gone further than Docker's."""

from __future__ import annotations

from typing import Final

from swarm.api.docker.swarmkit import objects_pb2 as pb
from swarm.contract import USER_AGENT
from swarmctl.engineapi.request import Call

_UNCHANGED: Final = (pb.ROLLBACK_TARGET_REPEATED, pb.ROLLBACK_TARGET_SUPERSEDED)


def rollback_warnings(call: Call, before: pb.Service, after: pb.Service) -> list[str]:
    """Warn if a rollback has undone an unfinished update together with a later change.

    The ``swarm`` command also learns why a rollback has changed nothing. Docker does not say that.
    """
    name = before.spec.annotations.name
    if after.spec == before.spec:
        is_superseded = before.rollback_target in _UNCHANGED
        if is_superseded and call.exchange.head.header("User-Agent") == USER_AGENT:
            cause = "the last update or deployment did not change it"
            return [f"{name} keeps its spec, because {cause}: deploy the version that you want"]
    elif before.rollback_target == pb.ROLLBACK_TARGET_JOINED:
        difference = (
            f"{name} was last changed during an unfinished update, so this rollback undoes that"
            " update, where Docker Swarm would undo only the last change"
        )
        return [f"{difference}; if you did not want that, roll back again"]
    return []
