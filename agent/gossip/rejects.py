"""Reasons why input from the network is rejected; each is counted for the operator."""

from __future__ import annotations

from enum import StrEnum


class GossipReject(StrEnum):
    UNDECRYPTABLE = "undecryptable"  # not encrypted, or with an unknown key
    REPLAYED = "replayed"  # the same encrypted bytes as before
    MALFORMED = "malformed"
    TRUNCATED = "truncated"  # the end of a compound message is missing
    WRONG_NODE = "wrong_node"  # a ping for another node name
    STREAMS_FULL = "streams_full"  # too many concurrent streams
    UNFINISHED = "unfinished"  # a stream that broke off or timed out
    OVERFLOW = "overflow"  # too much unprocessed input
    ADDRESS = "address"  # not a usable address or port
    ADDRESS_CONFLICT = "address_conflict"  # a known node name at another address
    VERSION = "version"  # incompatible protocol versions
    INCARNATION = "incarnation"  # the maximum, which cannot be refuted
    MEMBERS_FULL = "members_full"
    RELAYS_FULL = "relays_full"  # too many concurrent indirect pings
    PEER_ERROR = "peer_error"  # the peer answered with an error
    UNKNOWN_NODE = "unknown_node"  # an event from a node that is not an active member
    NOT_ATTACHED = "not_attached"  # a table event of a node that is not on the network
    TABLE_FULL = "table_full"
