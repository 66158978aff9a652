"""Checks whether nodes support the feature that a setting needs.

An unsupported setting is refused, so that it is never applied on only some nodes.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from swarm.contract import AGENT_VERSION_LABEL
from swarm.errors import PreconditionError
from swarm.features import FEATURES_LABEL, Feature
from swarm.model import Node, NodeDescription

MAX_NAMED: Final = 3
"""Maximum number of nodes listed in an error message."""


def is_docker_node(description: NodeDescription | None) -> bool:
    """Return whether a node has registered as a Docker Swarm node."""
    engine = description.engine if description else None
    return engine is not None and AGENT_VERSION_LABEL not in engine.labels


def lacks(description: NodeDescription | None, feature: Feature) -> str | None:
    """Return why a node lacks a feature, such as ``runs a Docker engine``, or None if it has it.

    A node that has never registered is not known to lack anything. Check it when it registers.
    """
    if description is None or description.engine is None:
        return None
    if is_docker_node(description):
        return "runs a Docker engine"
    labels = description.engine.labels
    if feature in labels.get(FEATURES_LABEL, "").split(","):
        return None
    return f"runs Overswarm {labels[AGENT_VERSION_LABEL][:40]}"


def require_feature(nodes: Iterable[Node], feature: Feature, setting: str) -> None:
    """Raise PreconditionError unless all ``nodes`` support a feature, even if they are down.

    The error names the nodes that lack the feature, and the ``setting`` that requires it.
    """
    reasons = []
    for node in nodes:
        reason = lacks(node.description, feature)
        if reason and node.description:
            reasons.append(f"{node.description.hostname or node.id} {reason}")
    reasons.sort()
    if not reasons:
        return
    more = f", and {len(reasons) - MAX_NAMED} more" if len(reasons) > MAX_NAMED else ""
    raise PreconditionError(
        f"{setting} is not supported by every node ({', '.join(reasons[:MAX_NAMED])}{more}): "
        "migrate these nodes to the current Overswarm, or remove them from the swarm"
    )
