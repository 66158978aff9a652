"""Asks the managers whether sticky or pinned replicas may move, before any of them does."""

from __future__ import annotations

from collections.abc import Sequence

from swarm.api.overswarm.v1.slots_pb2 import CheckMoveRequest, CheckMoveResponse
from swarm.client import Client
from swarm.errors import PreconditionError, UnimplementedError
from swarmctl.cli.printing.output import print_warning


def check_move(client: Client, request: CheckMoveRequest) -> CheckMoveResponse:
    """Return the managers' objections to a move, and the node for each slot."""
    try:
        answer: CheckMoveResponse = client.slots.CheckMove(request)
    except UnimplementedError:  # Compatibility with 0.12 and earlier
        print_warning(
            "the managers cannot check whether the new node is suitable, or whether another replica"
            " uses the same volumes there: upgrade them to Overswarm 0.13"
        )
        return CheckMoveResponse(node_ids=[request.node_id] * len(request.slots))
    return answer


def refuse_or_warn(objections: Sequence[str], advice: str, *, force: bool) -> None:
    """Raise PreconditionError if there are objections to a move. With ``force``, only warn."""
    if objections and not force:
        text = "; ".join(objections)
        raise PreconditionError(f"{text}, so nothing was moved: {advice}, or use --force")
    for objection in objections:
        print_warning(objection)
