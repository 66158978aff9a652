"""Gossip settings."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from swarm.util.ip import MAX_CONTROL_PACKET

_IPV6_UDP_HEADERS: Final = 48


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """Gossip timing, in seconds. Members may use different values.

    Attributes:
        probe_interval: the interval between probes, each of one member. The time to detect a
            failure scales with it.
        probe_timeout: how long to wait for a direct ack before sending indirect pings. It should be
            at least the network's 99th percentile round-trip time.
        indirect_checks: the number of members that are asked to send an indirect ping.
        suspicion_mult: minimum suspicion timeout = mult * max(1, log10 n) * probe_interval.
        suspicion_max_mult: maximum suspicion timeout = this * the minimum.
        awareness_max: upper limit (exclusive) of the health score; 1 disables longer probe
            intervals.
        gossip_interval: the interval between rounds of membership gossip.
        gossip_nodes: the number of members that receive gossip in each round.
        gossip_to_dead: how long dead members still get gossip and stay in the member list.
        retransmit_mult: a broadcast is sent mult * ceil(log10(n + 1)) times, or more often in small
            clusters.
        push_pull_interval: the interval between push/pulls. It grows above 32 members.
        stream_timeout: the timeout of a TCP request, from connecting to the end of the reply.
        packet_size: maximum payload of a datagram in bytes.
        table_interval: the interval between rounds of table gossip.
        flush_interval: the minimum interval between direct transmissions of local changes.
        flush_nodes: the number of peers that receive a local change directly.
        bulk_sync_interval: the interval between periodic bulk syncs of a network.
        bulk_sync_timeout: how long to wait for a bulk sync reply. Waiting blocks no other work.
        defer_timeout: how long to keep events from a node that is not yet known or attached.
        reap_interval: the interval between purges of expired entries, attachments and nodes.
        tombstone_age: how long deleted and hidden entries are kept; 1800 in every engine.
        network_age: how long a network that was left is remembered; above ``tombstone_age``.
        reconnect_interval: the interval between attempts to reach failed nodes.
        node_age: how long failed and departed nodes are remembered.
        rejoin_interval: the interval between checks that all seeds are members.
        rejoin_jitter: each attempt to join a seed is delayed by up to this time.
        reannounce_delay: requests to announce everything again are coalesced within this time.
        republish_backoff: the initial delay between republications of entries that a peer lacks. It
            doubles while entries keep getting lost.
        republish_max: the upper limit of that delay.
    """

    probe_interval: float = 1.0
    probe_timeout: float = 0.5
    indirect_checks: int = 3
    suspicion_mult: int = 4
    suspicion_max_mult: int = 6
    awareness_max: int = 8
    gossip_interval: float = 0.2
    gossip_nodes: int = 3
    gossip_to_dead: float = 30.0
    retransmit_mult: int = 4
    push_pull_interval: float = 30.0
    stream_timeout: float = 10.0
    packet_size: int = MAX_CONTROL_PACKET - _IPV6_UDP_HEADERS
    table_interval: float = 0.2
    flush_interval: float = 0.01
    flush_nodes: int = 8
    bulk_sync_interval: float = 30.0
    bulk_sync_timeout: float = 5.0
    defer_timeout: float = 10.0
    reap_interval: float = 5.0
    tombstone_age: float = 1800.0
    network_age: float = 1825.0
    reconnect_interval: float = 1.0
    node_age: float = 86400.0
    rejoin_interval: float = 60.0
    rejoin_jitter: float = 2.0
    reannounce_delay: float = 1.0
    republish_backoff: float = 15.0
    republish_max: float = 600.0


LAN: Final = Timing()
"""The default gossip timing, which matches that of Docker engines."""

LOCAL: Final = Timing(
    probe_interval=0.5,
    probe_timeout=0.2,
    suspicion_mult=3,
    gossip_interval=0.1,
    table_interval=0.1,
    push_pull_interval=10.0,
    stream_timeout=3.0,
    bulk_sync_interval=10.0,
    rejoin_interval=5.0,
    rejoin_jitter=0.2,
)
"""Faster gossip timing, for test clusters whose nodes share one machine."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GossipConfig:
    """The gossip addresses, name and timing of one node.

    Attributes:
        advertise_host: IPv4 or IPv6 address at which others reach this node.
        advertise_port: the port they use; stock engines look for managers on 7946 only.
        bind_host: the address to listen on.
        bind_port: the UDP and TCP port to listen on.
        node_name: None for a random name of 12 hexadecimal digits. Only a node that also keeps its
            incarnation may keep its name over a restart.
        incarnation: the initial incarnation. It must exceed all earlier ones of the same name.
        timing: see :class:`Timing`.
    """

    advertise_host: str
    advertise_port: int = 7946
    bind_host: str = "0.0.0.0"
    bind_port: int = 7946
    node_name: str | None = None
    incarnation: int = 1
    timing: Timing = LAN
