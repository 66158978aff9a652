"""Reports the managers' objections to a move of sticky or pinned replicas."""

from __future__ import annotations

from collections.abc import Sequence

from swarm.errors import PreconditionError
from swarmctl.cli.printing.output import print_warning


def refuse_or_warn(objections: Sequence[str], advice: str, *, force: bool) -> None:
    """Raise PreconditionError if there are objections to a move. With ``force``, only warn."""
    if objections and not force:
        text = "; ".join(objections)
        raise PreconditionError(f"{text}, so nothing was moved: {advice}, or use --force")
    for objection in objections:
        print_warning(objection)
