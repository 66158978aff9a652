"""A removed node's keys are replaced, and engines can follow."""

from __future__ import annotations

import itertools
import os
from dataclasses import replace

from manager.cluster.network_keys import (
    has_exhausted_key,
    has_exposed_keys,
    next_keys,
    with_first_keys,
    with_rotated_keys,
)
from swarm.contract import EXHAUSTED_KEY_LABEL, IPSEC_KEYS, KEY_SUBSYSTEMS
from swarm.model import Cluster, EncryptionKey, EngineDescription, Node, NodeDescription


def by_subsystem(keys: tuple[EncryptionKey, ...]) -> list[set[int]]:
    return [{k.lamport_time for k in keys if k.subsystem == each} for each in KEY_SUBSYSTEMS]


def test_four_rotations_replace_the_keys_of_a_removed_node() -> None:
    """The fourth one, because our nodes accept a replaced key until the next rotation."""
    cluster = with_first_keys(Cluster(), bytes)
    assert not has_exposed_keys(cluster)
    cluster = replace(cluster, exposed_key_clock=cluster.encryption_key_lamport_clock)
    known = {key.lamport_time for key in cluster.network_bootstrap_keys}
    for _ in range(4):
        assert has_exposed_keys(cluster)
        cluster = with_rotated_keys(cluster, os.urandom)
    assert not has_exposed_keys(cluster)
    assert known.isdisjoint(key.lamport_time for key in cluster.network_bootstrap_keys)


def test_an_engine_gets_one_new_key_at_a_time() -> None:
    """However many rotations it has missed; a new engine gets the current ones."""
    cluster = with_first_keys(Cluster(), os.urandom)
    for missed in range(6):
        known = cluster.network_bootstrap_keys
        for _ in range(missed):
            cluster = with_rotated_keys(cluster, os.urandom)
        wanted = cluster.network_bootstrap_keys
        assert next_keys((), wanted) == wanted
        sent = [known]
        while set(sent[-1]) != set(wanted):
            sent.append(next_keys(sent[-1], wanted))
        assert len(sent) == 1 + min(missed, 3)
        for before, after in itertools.pairwise(map(by_subsystem, sent)):
            for old, new in zip(before, after, strict=True):
                assert len(new) == 3
                assert old - new == {min(old)}


def test_a_report_of_an_exhausted_key_causes_one_rotation() -> None:
    cluster = with_first_keys(Cluster(id="c"), os.urandom)
    _, in_use, _ = (key for key in cluster.network_bootstrap_keys if key.subsystem == IPSEC_KEYS)
    engine = EngineDescription(labels={EXHAUSTED_KEY_LABEL: str(in_use.lamport_time)})
    nodes = [Node(id="a"), Node(id="b", description=NodeDescription(engine=engine))]
    assert not has_exhausted_key(cluster, nodes[:1])
    assert has_exhausted_key(cluster, nodes)
    assert not has_exhausted_key(with_rotated_keys(cluster, os.urandom), nodes)
