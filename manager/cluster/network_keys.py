"""The keys that encrypt gossip and, on encrypted networks, the traffic between nodes.

Each subsystem has three keys. Engines decrypt with all of them and encrypt with the middle one, so
a new key reaches every node before it is used.

Source: SwarmKit ``manager/keymanager``.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Final

from manager.store import Transaction
from swarm.contract import EXHAUSTED_KEY_LABEL, IPSEC_KEYS, KEY_SUBSYSTEMS, KEYS_PER_SUBSYSTEM
from swarm.model import Cluster, EncryptionKey, Node

KEY_BYTES: Final = 16
EXHAUSTED_KEY_PERIOD: Final = timedelta(minutes=5)
"""The key rotation period while a node reports that the IPsec key is exhausted.

No link carries 2^32 packets in this time.
"""
GENERATION_PAUSE: Final = timedelta(seconds=10)
"""Minimum time between two key rotations, so that every node gets a key before it is used."""


def with_first_keys(cluster: Cluster, entropy: Callable[[int], bytes]) -> Cluster:
    """Return a copy of a new cluster with its initial gossip and IPsec keys.

    The keys' Lamport clock starts at a random number below 65536.
    """
    cluster = replace(cluster, encryption_key_lamport_clock=int.from_bytes(entropy(2), "big"))
    for subsystem in KEY_SUBSYSTEMS:
        for _ in range(KEYS_PER_SUBSYSTEM):
            cluster = _with_new_key(cluster, subsystem, entropy)
    return cluster


def with_rotated_keys(cluster: Cluster, entropy: Callable[[int], bytes]) -> Cluster:
    """Replace the oldest key of each subsystem by a new one."""
    for subsystem in KEY_SUBSYSTEMS:
        keys = [key for key in cluster.network_bootstrap_keys if key.subsystem == subsystem]
        keys.sort(key=lambda key: key.lamport_time, reverse=True)
        expired = keys[KEYS_PER_SUBSYSTEM - 1 :]
        kept = tuple(key for key in cluster.network_bootstrap_keys if key not in expired)
        cluster = replace(cluster, network_bootstrap_keys=kept)
        cluster = _with_new_key(cluster, subsystem, entropy)
    return cluster


def has_exposed_keys(cluster: Cluster) -> bool:
    """Return whether a removed node holds network keys that some nodes still accept.

    Our nodes accept the oldest key until the rotation after the one that replaces it.
    """
    oldest = min((key.lamport_time for key in cluster.network_bootstrap_keys), default=0)
    exposed = cluster.exposed_key_clock
    return exposed > 0 and oldest < exposed + len(KEY_SUBSYSTEMS)


def has_exhausted_key(cluster: Cluster, nodes: Iterable[Node]) -> bool:
    """Return whether any node reports that the active IPsec key is nearly exhausted."""
    keys = cluster.network_bootstrap_keys
    times = sorted(key.lamport_time for key in keys if key.subsystem == IPSEC_KEYS)
    if len(times) < 2:
        return False
    active_key = str(times[1])  # nodes encrypt with the middle one of the three keys
    for node in nodes:
        engine = node.description.engine if node.description else None
        if engine is not None and engine.labels.get(EXHAUSTED_KEY_LABEL) == active_key:
            return True
    return False


def next_keys(
    known: Sequence[EncryptionKey], wanted: Sequence[EncryptionKey]
) -> tuple[EncryptionKey, ...]:
    """Return the next key set for a Docker engine that has ``known`` and needs ``wanted``.

    An engine replaces one key of each subsystem at a time. If it gets two new ones, it cannot send
    gossip.
    """
    if not known:
        return tuple(wanted)
    result: list[EncryptionKey] = []
    for subsystem in KEY_SUBSYSTEMS:
        old = _oldest_first(known, subsystem)
        new = _oldest_first(wanted, subsystem)
        missing = [key for key in new if key not in old]
        if len(missing) > 1:
            # Replace only the engine's oldest key, by the oldest one that it lacks.
            result += old[1:]
            result.append(missing[0])
        else:
            result += new
    return tuple(result)


def _oldest_first(keys: Iterable[EncryptionKey], subsystem: str) -> list[EncryptionKey]:
    selected = [key for key in keys if key.subsystem == subsystem]
    return sorted(selected, key=lambda key: key.lamport_time)


def rotate_network_keys(tx: Transaction, clock: int) -> None:
    """Rotate the network keys if their Lamport clock still equals ``clock``.

    This condition makes the call safe to retry.
    """
    cluster = tx.clusters.only()
    if cluster.encryption_key_lamport_clock == clock:
        tx.update(with_rotated_keys(cluster, secrets.token_bytes))


def _with_new_key(cluster: Cluster, subsystem: str, entropy: Callable[[int], bytes]) -> Cluster:
    clock = cluster.encryption_key_lamport_clock
    key = EncryptionKey(subsystem=subsystem, key=entropy(KEY_BYTES), lamport_time=clock)
    return replace(
        cluster,
        network_bootstrap_keys=(*cluster.network_bootstrap_keys, key),
        encryption_key_lamport_clock=clock + 1,
    )
