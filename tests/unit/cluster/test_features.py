"""Nodes report their features, and managers refuse settings that a node cannot honour."""

import pytest

from manager.cluster.features import lacks, require_feature
from swarm.contract import AGENT_VERSION_LABEL
from swarm.errors import PreconditionError
from swarm.features import FEATURES_LABEL, SUPPORTED, Feature
from swarm.model import EngineDescription, Node, NodeDescription

CURRENT = {AGENT_VERSION_LABEL: "2.5.0", FEATURES_LABEL: SUPPORTED}
OLD = {AGENT_VERSION_LABEL: "2.4.0"}


def node(name, labels):
    engine = EngineDescription(labels=labels)
    return Node(id=f"id-{name}", description=NodeDescription(hostname=name, engine=engine))


@pytest.mark.parametrize(
    ("labels", "reason"),
    [
        (CURRENT, None),
        ({**CURRENT, FEATURES_LABEL: "from-the-future,policy"}, None),
        ({**CURRENT, FEATURES_LABEL: "multicast,policy2"}, "runs Overswarm 2.5.0"),
        (OLD, "runs Overswarm 2.4.0"),
        ({}, "runs a Docker engine"),
        ({FEATURES_LABEL: SUPPORTED}, "runs a Docker engine"),
    ],
)
def test_why_a_node_lacks_a_feature(labels, reason):
    assert lacks(node("a", labels).description, Feature.POLICY) == reason


@pytest.mark.parametrize("feature", Feature)
def test_this_release_has_every_feature(feature):
    assert lacks(node("a", CURRENT).description, feature) is None


def test_the_refusal_names_three_nodes_and_counts_the_rest():
    nodes = [node("a", CURRENT), Node(id="joining"), node("b", OLD)]
    nodes += [node(name, {}) for name in "cdef"]
    require_feature(nodes[:2], Feature.MULTICAST, "multicast")
    with pytest.raises(PreconditionError) as refusal:
        require_feature(nodes, Feature.MULTICAST, "multicast")
    assert (
        "(b runs Overswarm 2.4.0, c runs a Docker engine, d runs a Docker engine, "
        "and 2 more): migrate"
    ) in str(refusal.value)
