"""Measures how gossip scales per node: CPU time per 1000 events and memory per 10,000 entries."""

from __future__ import annotations

import gc
import random
import time
import tracemalloc

from support.gossip.simulation import PORT, TABLE, key_set

from agent.gossip import GossipConfig, MemberState
from agent.gossip.networkdb.broadcast import split_events
from agent.gossip.networkdb.wire import (
    BulkSync,
    NetworkEvent,
    NetworkPushPull,
    TableAction,
    TableEvent,
    compound,
    encode,
)
from agent.gossip.node import GossipNode
from agent.gossip.swim import wire
from agent.gossip.swim.members import VSN
from agent.gossip.swim.security import NONCE_SIZE, GossipKeyring
from bench.table import Row
from swarm.api.networkdb import networkdb_pb2 as pb

NETWORK = "n" * 25
VALUE = bytes(150)  # an endpoint record has 100 to 200
ROOM = 1300


def node_among(size: int) -> tuple[GossipNode, list[str]]:
    """Return a node that knows ``size`` others, all on its network, and their names."""
    rng = random.Random(1)
    node = GossipNode(
        GossipConfig(advertise_host="10.255.0.1"),
        keys=key_set(0),
        rng=rng,
        make_nonce=lambda: rng.randbytes(NONCE_SIZE),
        now=0.0,
    )
    names = [f"{index:012x}" for index in range(size)]
    networks = tuple(
        NetworkEvent(joining=True, time=1, node=name, network=NETWORK) for name in names
    )
    nodes = tuple(
        wire.PushNodeState(
            name=name,
            addr=(0x0A000000 + index).to_bytes(4, "big"),
            port=PORT,
            meta=b"",
            incarnation=1,
            state=MemberState.ALIVE,
            vsn=VSN,
        )
        for index, name in enumerate(names)
    )
    user_state = encode(NetworkPushPull(time=2, node=names[0], networks=networks))
    node.db.join_network(NETWORK)
    node.swim._merge(wire.PushPull(join=False, nodes=nodes, user_state=user_state))
    node.db.state.networks[NETWORK].in_sync = True
    node.take_outputs()
    return node, names


def events(names: list[str], count: int, start: int = 0) -> list[bytes]:
    """Return encoded entries of many owners."""
    return [
        encode(
            TableEvent(
                action=TableAction.CREATE,
                time=10 + index,
                owner=names[index % len(names)],
                network=NETWORK,
                table=TABLE,
                key=f"{index:064x}",
                value=VALUE,
            )
        )
        for index in range(start, start + count)
    ]


def datagrams(parts: list[bytes], seed: int = 2) -> list[bytes]:
    """Return entries as encrypted datagrams, which are different for each seed."""
    keyring, rng = GossipKeyring(key_set(0)), random.Random(seed)
    return [
        keyring.encrypt(
            wire.with_crc(bytes((wire.Kind.USER,)) + compound(group)), rng.randbytes(NONCE_SIZE)
        )
        for group in split_events(parts, ROOM)
    ]


def feed(node: GossipNode, packets: list[bytes]) -> float:
    """Return the processor seconds a node takes for datagrams."""
    start = time.process_time()
    for packet in packets:
        node.receive_packet(packet, "10.0.0.1", PORT, 0.0)
        while node.work(0.0):
            pass
    return time.process_time() - start


def parse_only(packets: list[bytes]) -> float:
    """Return the processor seconds for decryption and parsing alone, with C libraries."""
    keyring = GossipKeyring(key_set(0))
    start = time.process_time()
    for packet in packets:
        plain = keyring.decrypt_untrusted(packet)
        outer = pb.GossipMessage.FromString(plain[wire.CRC_SIZE + 1 :])
        for part in pb.CompoundMessage.FromString(outer.data).messages:
            pb.TableEvent.FromString(pb.GossipMessage.FromString(part.payload).data)
    return time.process_time() - start


def undecryptable(node: GossipNode, count: int) -> float:
    """Return the processor seconds a node takes for datagrams with an unknown key."""
    rng = random.Random(4)
    packets = [b"\x01" + rng.randbytes(ROOM) for _ in range(count)]
    return feed(node, packets)


def bulk(node: GossipNode, names: list[str], parts: list[bytes]) -> float:
    """Return the processor seconds a node takes for a bulk sync of entries."""
    message = BulkSync(
        time=1 << 20, unsolicited=False, node=names[0], networks=(NETWORK,), payload=compound(parts)
    )
    start = time.process_time()
    node.db.notify_message(encode(message))
    while node.work(0.0):
        pass
    return time.process_time() - start


def memory(size: int, count: int) -> float:
    """Return the bytes that ``count`` entries take in a node."""
    node, names = node_among(size)
    gc.collect()
    tracemalloc.start()
    before = tracemalloc.get_traced_memory()[0]
    bulk(node, names, events(names, count))
    node.take_changes()
    queue = node.db.state.networks[NETWORK].relayed_events
    while queue.take(room=1 << 30, overhead=0, limit=1, count=1 << 20):
        pass
    gc.collect()
    used = tracemalloc.get_traced_memory()[0] - before
    tracemalloc.stop()
    assert node.db.state.tables.size == count
    return float(used)


def run() -> list[Row]:
    """Measure."""
    rows = []
    for size in (10, 100, 1000):
        node, names = node_among(size)
        fresh = datagrams(events(names, 1000))
        again = datagrams(events(names, 1000), seed=3)
        floor = parse_only(fresh) * 1000
        rows += [
            Row(
                what=f"{size} nodes known: 1000 new events by gossip",
                value=feed(node, fresh) * 1000,
                unit="ms CPU",
                floor=floor,
                floor_name="decrypt and parse",
            ),
            Row(
                what=f"{size} nodes known: the same 1000 again",
                value=feed(node, again) * 1000,
                unit="ms CPU",
                floor=floor,
                floor_name="decrypt and parse",
            ),
        ]
    node, names = node_among(100)
    rows.append(
        Row(
            what="1000 undecryptable datagrams",
            value=undecryptable(node, 10_000) / 10 * 1000,
            unit="ms CPU",
        )
    )
    for known in (1000, 10_000, 100_000):
        held = node.db.state.tables.size
        took = bulk(node, names, events(names, known - held, held))
        rows.append(
            Row(
                what=f"bulk sync of {known - held} new entries, per 1000",
                value=took / (known - held) * 1e6,
                unit="ms CPU",
            )
        )
        took = bulk(node, names, events(names, known))
        rows.append(
            Row(
                what=f"bulk sync of {known} known entries, per 1000",
                value=took / known * 1e6,
                unit="ms CPU",
            )
        )
    for count in (1000, 10_000, 20_000):
        raw = sum(map(len, events(["x" * 12], count)))
        rows.append(
            Row(
                what=f"memory of {count} entries, per 10,000",
                value=memory(100, count) / count * 1e4 / 1e6,
                unit="MB",
                floor=raw / count * 1e4 / 1e6,
                floor_name="the events as sent",
            )
        )
    return rows
