"""The datagrams between the leader and the keeper of a node that has no daemon.

The leader sends an *order* to the node's gossip port. It names the tasks to stop, and may name
none, to learn whether the keeper is there::

    order  = PREFIX, nonce, one digest per task, MAC
    answer = wanted lease (2 bytes), one byte per task (1 if it still runs), MAC

Each MAC is HMAC-SHA256 with the node's keeper key. An answer's MAC also covers its order, so an old
answer fits no later order. An order may be replayed, but task IDs are never reused, and a task is
stopped only once. An answer is shorter than its order. This module does no I/O.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Sequence
from typing import Final, NamedTuple

from swarm.errors import WireError

PREFIX: Final = b"overswarm stop order 1\n"
"""The start of every order. A gossip datagram starts with the byte 0 or 1."""

KEY_SIZE: Final = 32
NONCE_SIZE: Final = 16
_DIGEST_SIZE: Final = 16
_LEASE_SIZE: Final = 2
_MAC_SIZE: Final = 32

MAX_TASKS: Final = 64
"""Maximum number of tasks in one order, which then fits the smallest MTU of IPv6."""

MAX_ORDER: Final = len(PREFIX) + NONCE_SIZE + MAX_TASKS * _DIGEST_SIZE + _MAC_SIZE
"""Maximum size of an order, in bytes."""


class Answer(NamedTuple):
    """A keeper's answer to an order.

    Attributes:
        lease: the seconds for which the managers should wait for the daemon, or 0 after a crash.
        running: for each task of the order, whether it still runs.
    """

    lease: int
    running: tuple[bool, ...]


def task_digest(task_id: str) -> bytes:
    """Return the fixed-size name by which an order refers to a task."""
    return hashlib.sha256(task_id.encode()).digest()[:_DIGEST_SIZE]


def encode_order(key: bytes, nonce: bytes, task_ids: Sequence[str]) -> bytes:
    """Return an order to stop up to :data:`MAX_TASKS` tasks."""
    content = b"".join((PREFIX, nonce, *map(task_digest, task_ids)))
    return content + _mac(key, b"order", content)


def order_untrusted(key: bytes, datagram: bytes) -> list[bytes]:
    """Return the digests of the tasks in an order.

    Raises:
        WireError: the datagram is not an order that was made with ``key``.
    """
    if not datagram.startswith(PREFIX) or len(datagram) > MAX_ORDER:
        raise WireError("not a stop order")
    digests = _verified(key, b"order", datagram)[len(PREFIX) + NONCE_SIZE :]
    if len(digests) % _DIGEST_SIZE:
        raise WireError("the stop order is truncated")
    return [digests[start : start + _DIGEST_SIZE] for start in range(0, len(digests), _DIGEST_SIZE)]


def encode_answer(key: bytes, order: bytes, answer: Answer) -> bytes:
    content = answer.lease.to_bytes(_LEASE_SIZE) + bytes(answer.running)
    return content + _mac(key, b"answer" + order, content)


def answer_untrusted(key: bytes, order: bytes, datagram: bytes) -> Answer:
    """Parse the answer to an order.

    Raises:
        WireError: the datagram was not made with ``key``, or answers another order.
    """
    content = _verified(key, b"answer" + order, datagram)
    if len(content) != _LEASE_SIZE + len(order_untrusted(key, order)):
        raise WireError("the keeper's answer does not match the order")
    return Answer(int.from_bytes(content[:_LEASE_SIZE]), tuple(map(bool, content[_LEASE_SIZE:])))


def _mac(key: bytes, context: bytes, content: bytes) -> bytes:
    return hmac.digest(key, hashlib.sha256(context).digest() + content, "sha256")


def _verified(key: bytes, context: bytes, datagram: bytes) -> bytes:
    """Return a datagram without its MAC, or raise WireError if that is wrong."""
    content, mac = datagram[:-_MAC_SIZE], datagram[-_MAC_SIZE:]
    if not hmac.compare_digest(mac, _mac(key, context, content)):
        raise WireError("the datagram was not made with the node's keeper key")
    return content
