"""The messages between the leader and the keeper of a node that has no daemon.

The leader sends requests to the node's gossip port, each in a TCP connection of its own. An *order*
names the tasks to stop, and may name none, to learn whether the keeper is there. A *query* asks
which tasks have exited by themselves, and stops nothing::

    order  = PREFIX, nonce, one digest per task, MAC
    query  = QUERY_PREFIX, nonce, one digest per task, MAC
    answer = wanted lease (2 bytes), one byte per task (0 if it has ended), MAC

Each MAC is HMAC-SHA256 with the node's keeper key. An answer's MAC also covers its request, so it
fits no later one. An order may be replayed, but task IDs are never reused, and a task is stopped
only once. An answer is shorter than its request. This module does no I/O.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Sequence
from typing import Final, NamedTuple

from swarm.errors import WireError

PREFIX: Final = b"overswarm stop order 1\n"
"""The start of every order. A gossip message starts with the byte 0 or 1."""

QUERY_PREFIX: Final = b"overswarm task query 1\n"
"""The start of every query. It is as long as :data:`PREFIX`."""

KEY_SIZE: Final = 32
NONCE_SIZE: Final = 16
_DIGEST_SIZE: Final = 16
_LEASE_SIZE: Final = 2
_MAC_SIZE: Final = 32

MAX_TASKS: Final = 64
"""Maximum number of tasks in one request, which then fits the smallest MTU of IPv6."""

MAX_ORDER: Final = len(PREFIX) + NONCE_SIZE + MAX_TASKS * _DIGEST_SIZE + _MAC_SIZE
"""Maximum size of an order or a query, in bytes."""

EXITED: Final = "exited while its node had no daemon; the exit code is unknown"
"""The error of a task whose exit a keeper has reported."""

FINISHED: Final = "finished with exit code 0 while its node had no daemon"
"""The error of such a task if it turns out to have succeeded, after it was shut down."""


class Answer(NamedTuple):
    """A keeper's answer to an order or a query.

    Attributes:
        lease: the seconds for which the managers should wait for the daemon, or 0 after a crash.
        running: for each task of the request, whether it may still run.
    """

    lease: int
    running: tuple[bool, ...]


def task_digest(task_id: str) -> bytes:
    """Return the fixed-size name by which an order refers to a task."""
    return hashlib.sha256(task_id.encode()).digest()[:_DIGEST_SIZE]


def encode_order(key: bytes, nonce: bytes, task_ids: Sequence[str]) -> bytes:
    """Return an order to stop up to :data:`MAX_TASKS` tasks."""
    return _encode_request(key, PREFIX + nonce, task_ids)


def encode_query(key: bytes, nonce: bytes, task_ids: Sequence[str]) -> bytes:
    """Return a query about up to :data:`MAX_TASKS` tasks."""
    return _encode_request(key, QUERY_PREFIX + nonce, task_ids)


def _encode_request(key: bytes, header: bytes, task_ids: Sequence[str]) -> bytes:
    content = b"".join((header, *map(task_digest, task_ids)))
    return content + _mac(key, b"order", content)


def may_be_request(data: bytes) -> bool:
    """Return whether ``data`` could be an order or a query, or the beginning of one."""
    start = data[: len(PREFIX)]
    return len(data) <= MAX_ORDER and (PREFIX.startswith(start) or QUERY_PREFIX.startswith(start))


def request_untrusted(key: bytes, message: bytes) -> list[bytes]:
    """Return the digests of the tasks in an order or a query.

    Raises:
        WireError: the message is not a request that was made with ``key``.
    """
    if not may_be_request(message):
        raise WireError("not a request to a keeper")
    digests = _verified(key, b"order", message)[len(PREFIX) + NONCE_SIZE :]
    if len(digests) % _DIGEST_SIZE:
        raise WireError("the request is truncated")
    return [digests[start : start + _DIGEST_SIZE] for start in range(0, len(digests), _DIGEST_SIZE)]


def encode_answer(key: bytes, request: bytes, answer: Answer) -> bytes:
    content = answer.lease.to_bytes(_LEASE_SIZE) + bytes(answer.running)
    return content + _mac(key, b"answer" + request, content)


def answer_untrusted(key: bytes, request: bytes, message: bytes) -> Answer:
    """Parse the answer to an order or a query.

    Raises:
        WireError: the message was not made with ``key``, or answers another request.
    """
    content = _verified(key, b"answer" + request, message)
    if len(content) != _LEASE_SIZE + len(request_untrusted(key, request)):
        raise WireError("the keeper's answer does not match the request")
    return Answer(int.from_bytes(content[:_LEASE_SIZE]), tuple(map(bool, content[_LEASE_SIZE:])))


def _mac(key: bytes, context: bytes, content: bytes) -> bytes:
    return hmac.digest(key, hashlib.sha256(context).digest() + content, "sha256")


def _verified(key: bytes, context: bytes, message: bytes) -> bytes:
    """Return a message without its MAC, or raise WireError if that is wrong."""
    content, mac = message[:-_MAC_SIZE], message[-_MAC_SIZE:]
    if not hmac.compare_digest(mac, _mac(key, context, content)):
        raise WireError("the message was not made with the node's keeper key")
    return content
