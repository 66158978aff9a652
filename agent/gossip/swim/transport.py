"""Encrypts and decrypts gossip datagrams and stream frames. This module does no I/O.

Packets and requests to be sent wait in ``GossipTransport.outputs`` for whoever owns the sockets.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from agent.gossip.rejects import GossipReject
from agent.gossip.swim import security, wire
from agent.gossip.swim.security import GossipKeyring
from swarm.errors import WireError

# Number of messages remembered to detect replays: five minutes' worth at 50 per second.
REPLAY_WINDOW: Final = 1 << 14


@dataclass(frozen=True, slots=True, kw_only=True)
class Packet:
    """A datagram to be sent."""

    host: str
    port: int
    data: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamRequest:
    """A frame to be sent over a new TCP connection.

    Attributes:
        expects_reply: whether one frame is to be read back.
        timeout: seconds for everything, from connecting to the end of the reply.
        done: called once, with the reply if there is one and an error unless it succeeded.
    """

    host: str
    port: int
    frame: bytes
    expects_reply: bool
    timeout: float
    done: Callable[[wire.StreamMessage | None, str], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class LogEvent:
    """A log record from the gossip state machine, which its caller writes to the log."""

    event: str
    level: str
    data: Mapping[str, object]


Output = Packet | StreamRequest | LogEvent


@dataclass(frozen=True, slots=True)
class Frame:
    """A decrypted stream frame, uniquely identified by its authentication tag."""

    message: wire.StreamMessage
    tag: bytes


class ReplayFilter:
    """Remembers the authentication tags of at least the last ``window`` messages.

    Encryption proves who could have sent a message, not when. Incarnations and Lamport times make
    old messages harmless, but without this filter an outsider could replay a recorded bulk sync and
    so make nodes send whole tables.
    """

    def __init__(self, window: int = REPLAY_WINDOW) -> None:
        self._window = window
        self._recent: set[bytes] = set()
        self._older: set[bytes] = set()

    def seen(self, tag: bytes) -> bool:
        """Record an authentication tag, and return whether it has been seen before."""
        if tag in self._recent or tag in self._older:
            return True
        if len(self._recent) >= self._window:
            self._older = self._recent
            self._recent = set()
        self._recent.add(tag)
        return False


class GossipTransport:
    """Encrypts and decrypts gossip messages, rejecting undecryptable and replayed ones."""

    def __init__(
        self,
        keyring: GossipKeyring,
        *,
        make_nonce: Callable[[], bytes],
        rejects: Counter[GossipReject],
    ) -> None:
        self.outputs: list[Output] = []
        self._keyring = keyring
        self._make_nonce = make_nonce
        self._rejects = rejects
        self._replays = ReplayFilter()

    def log(self, event: str, level: str = "info", **data: object) -> None:
        self.outputs.append(LogEvent(event=event, level=level, data=data))

    def send_packet(self, message: bytes, host: str, port: int) -> None:
        data = self._keyring.encrypt(message, self._make_nonce())
        self.outputs.append(Packet(host=host, port=port, data=data))

    def open_packet(self, data: bytes) -> list[bytes]:
        """Decrypt a datagram and return its messages, or an empty list if it is rejected."""
        try:
            plain = self._keyring.decrypt_untrusted(data)
        except WireError:
            self._rejects[GossipReject.UNDECRYPTABLE] += 1
            return []
        if self._replayed(data[-security.TAG_SIZE :]):
            return []
        try:
            messages, truncated = wire.unwrap_untrusted(plain)
        except WireError:
            self._rejects[GossipReject.MALFORMED] += 1
            return []
        if truncated:
            self._rejects[GossipReject.TRUNCATED] += truncated
        return messages

    def send_request(
        self,
        message: wire.StreamMessage,
        host: str,
        port: int,
        *,
        timeout: float,
        done: Callable[[wire.StreamMessage | None, str], None],
        expects_reply: bool = True,
    ) -> None:
        """Queue a message to be sent over a new TCP connection. See :class:`StreamRequest`."""
        request = StreamRequest(
            host=host,
            port=port,
            frame=self.encode_frame(message),
            expects_reply=expects_reply,
            timeout=timeout,
            done=done,
        )
        self.outputs.append(request)

    def finish_request(self, request: StreamRequest, reply: Frame | None, error: str) -> None:
        """Pass a stream request's reply or error to its ``done`` callback."""
        if reply is None:
            request.done(None, error)
        elif self._replayed(reply.tag):
            request.done(None, "replayed")
        elif isinstance(reply.message, wire.ErrorResponse):
            self._rejects[GossipReject.PEER_ERROR] += 1
            request.done(None, reply.message.error)
        else:
            request.done(reply.message, "")

    def accept_request(self, frame: Frame) -> wire.StreamMessage | None:
        """Return the message in a received frame, or None if the frame is a replay."""
        return None if self._replayed(frame.tag) else frame.message

    def encode_frame(self, message: wire.StreamMessage) -> bytes:
        return self._keyring.encrypt_frame(wire.encode_stream(message), self._make_nonce())

    def decode_frame_untrusted(self, header: bytes, body: bytes) -> Frame:
        """Decrypt and parse a stream frame. This changes no state, so any thread may call it.

        Raises:
            WireError: no key decrypts it, or it is malformed.
        """
        plain = self._keyring.decrypt_untrusted(body, header)
        return Frame(wire.decode_stream_untrusted(plain), body[-security.TAG_SIZE :])

    def _replayed(self, tag: bytes) -> bool:
        if not self._replays.seen(tag):
            return False
        self._rejects[GossipReject.REPLAYED] += 1
        return True
