"""Options of gRPC channels and servers."""

from __future__ import annotations

from typing import Final

from swarm.contract import MAX_MESSAGE

Options = tuple[tuple[str, int], ...]

UNLIMITED: Final = MAX_MESSAGE
"""The largest message size that gRPC accepts."""

OWN_CONNECTIONS: Final[Options] = (("grpc.use_local_subchannel_pool", 1),)
"""gRPC options that disable connection sharing.

A new channel would otherwise inherit the credentials and failed attempts of an earlier one.
"""

ACCEPT_PINGS: Final[Options] = (
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.min_ping_interval_without_data_ms", 1_000),
    ("grpc.http2.max_ping_strikes", 0),
)
"""gRPC server options that allow keepalive pings on idle connections.

Docker engines send such pings, and would otherwise be disconnected with "too many pings".
"""


def message_limits(receive: int = MAX_MESSAGE, send: int = MAX_MESSAGE) -> Options:
    """Return gRPC options that limit the size of messages, in bytes."""
    return (("grpc.max_receive_message_length", receive), ("grpc.max_send_message_length", send))


def call_limits(calls: int, metadata: int) -> Options:
    """Return gRPC options that limit calls per connection and metadata bytes per call."""
    return (("grpc.max_concurrent_streams", calls), ("grpc.max_metadata_size", metadata))


def reconnect(first: float = 0.1, longest: float = 0.5, connect_timeout: float = 20) -> Options:
    """Return gRPC options for the reconnect backoff, in seconds.

    By default, gRPC waits up to two minutes.
    """
    return (
        ("grpc.initial_reconnect_backoff_ms", round(first * 1000)),
        ("grpc.max_reconnect_backoff_ms", round(longest * 1000)),
        # Despite its name, this is the time that one attempt may take.
        ("grpc.min_reconnect_backoff_ms", round(connect_timeout * 1000)),
    )


def keepalive(interval: float, timeout: float) -> Options:
    """Return gRPC options that set the interval and timeout of keepalive pings, in seconds.

    gRPC's defaults would send only one ping a minute on a quiet stream, and wait a minute for it.
    """
    return (
        ("grpc.keepalive_time_ms", round(interval * 1000)),
        ("grpc.keepalive_timeout_ms", round(timeout * 1000)),
        ("grpc.http2.ping_timeout_ms", round(timeout * 1000)),
        ("grpc.http2.max_pings_without_data", 0),
    )


def idle(seconds: int) -> Options:
    """Return gRPC options that set a channel's idle timeout. gRPC's default is 30 minutes."""
    return (("grpc.client_idle_timeout_ms", 1000 * seconds),)


def client(limit: int = MAX_MESSAGE) -> Options:
    """Return the standard channel options: own connections, quick reconnects, no HTTP proxy."""
    return (
        *message_limits(limit, limit),
        *OWN_CONNECTIONS,
        *reconnect(),
        ("grpc.enable_http_proxy", 0),
    )
