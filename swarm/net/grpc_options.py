"""Options of gRPC channels and servers."""

from __future__ import annotations

from typing import Final

from swarm.contract import MAX_MESSAGE

Options = tuple[tuple[str, int], ...]

UNLIMITED: Final = MAX_MESSAGE
"""The largest message size that gRPC accepts."""

OWN_CONNECTIONS: Final[Options] = (("grpc.use_local_subchannel_pool", 1),)
"""Keeps a channel from sharing connections, so that a new channel uses new credentials."""

ACCEPT_PINGS: Final[Options] = (
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.min_recv_ping_interval_without_data_ms", 1_000),
    ("grpc.http2.max_ping_strikes", 0),
)
"""Docker engines ping idle sessions, which a server would otherwise end with "too many pings"."""


def message_limits(receive: int = MAX_MESSAGE, send: int = MAX_MESSAGE) -> Options:
    """Limit the size of messages, in bytes."""
    return (("grpc.max_receive_message_length", receive), ("grpc.max_send_message_length", send))


def call_limits(calls: int, metadata: int) -> Options:
    """Limit the concurrent calls on one connection, and the bytes of metadata of each."""
    return (("grpc.max_concurrent_streams", calls), ("grpc.max_metadata_size", metadata))


def reconnect(first: float = 0.1, longest: float = 0.5, connect_timeout: float = 20) -> Options:
    """Set the pauses between connection attempts, in seconds. By default gRPC waits up to two minutes."""
    return (
        ("grpc.initial_reconnect_backoff_ms", round(first * 1000)),
        ("grpc.max_reconnect_backoff_ms", round(longest * 1000)),
        # Despite its name, this is the time that one attempt may take.
        ("grpc.min_reconnect_backoff_ms", round(connect_timeout * 1000)),
    )


def keepalive(interval: float, timeout: float) -> Options:
    """Ping the server every ``interval`` seconds, and close the connection if it does not answer in time."""
    return (
        ("grpc.keepalive_time_ms", round(interval * 1000)),
        ("grpc.keepalive_timeout_ms", round(timeout * 1000)),
    )


def idle(seconds: int) -> Options:
    """Disconnect, and stop connecting, after this time without calls. By default gRPC waits 30 minutes."""
    return (("grpc.client_idle_timeout_ms", 1000 * seconds),)


def client(limit: int = MAX_MESSAGE) -> Options:
    """Return the options of a channel to one of our servers, which reconnects quickly and ignores HTTP proxies."""
    return (*message_limits(limit, limit), *reconnect(), ("grpc.enable_http_proxy", 0))
