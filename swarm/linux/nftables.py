"""Runs nftables transactions and listings, without starting an nft process for each.

Commands use nft's syntax, and each call is one transaction. Listings follow libnftables-json(5).
libnftables runs in a helper process (:mod:`swarm.linux.libnftables`), and sees only the tables that
a command names. Which tables and chains exist is asked over netlink, without the library.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import re
import socket
import sys
import threading
import weakref
from typing import Any, Final, Self

from swarm.errors import HostError
from swarm.linux import userns
from swarm.linux.libnftables import messages, owner
from swarm.linux.libnftables.owner import LibraryCrashError, oldest_call, watching_calls

__all__ = [
    "LibraryCrashError",
    "Listing",
    "Nftables",
    "NftablesError",
    "oldest_call",
    "watching_calls",
]

_MAX_SEND_BUFFER: Final = 1 << 29

# NFT_CTX_OUTPUT_*, nftables/libnftables.h
_OUTPUT_STATELESS = 1 << 2
_OUTPUT_HANDLES = 1 << 3
_OUTPUT_JSON = 1 << 4

# linux/netlink.h and linux/netfilter/nf_tables.h
_GET: Final = 0x5  # NLM_F_REQUEST, NLM_F_ACK
_DUMP: Final = 0x301  # NLM_F_REQUEST, NLM_F_DUMP
_DUMP_INTERRUPTED: Final = 0x10
_GETTABLE: Final = messages.NFTABLES | 1
_GETCHAIN: Final = messages.NFTABLES | 4
_GETRULE: Final = messages.NFTABLES | 7
_GETOBJ: Final = messages.NFTABLES | 19
_TABLE: Final = 1
_CHAIN_NAME: Final = 3
_RULE_HANDLE: Final = 3
_OBJECT_NAME: Final = 2
_OBJECT_TYPE: Final = 3
_OBJECT_DATA: Final = 4
_COUNTER: Final = (1).to_bytes(4)
_COUNTER_PACKETS: Final = 2

_DUMP_ATTEMPTS: Final = 100
"""Maximum number of attempts at a netlink dump that transactions keep interrupting."""

_FAMILY: Final = "|".join(messages.FAMILIES)
_VERB: Final = "add|create|insert|replace|delete|flush|list"
_NAMED_TABLE: Final = re.compile(
    rf"[\n;]\s*(?:table|(?:{_VERB}) (?:ct )?\w+(?: table)?) (?:({_FAMILY}) )?([\w./-]+)"
)
"""The beginning of a command, up to the family and the name of its table."""
_WHOLE_RULESET: Final = re.compile(rf"\s*(?:flush ruleset\b|list \w+(?: (?:{_FAMILY}))?\s*$)")

_VERSION: Final = re.compile(rb'"version": *"(\d+(?:\.\d+)+)')

Listing = list[dict[str, Any]]


class NftablesError(HostError):
    """nftables rejected a transaction, so none of its commands took effect."""


class Nftables:
    """A connection to nftables, bound to the network namespace in which it was created.

    One thread may use it at a time. Its methods block, and raise a HostError other than
    NftablesError if libnftables is missing, hangs or crashes (LibraryCrashError).

    Attributes:
        resources: closed together with the connection.

    Raises:
        HostError: the kernel lacks nftables, or the process has too many open files.
    """

    def __init__(self) -> None:
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
        try:
            sock = socket.socket(socket.AF_NETLINK, kind, messages.NETLINK_NETFILTER)
        except OSError as error:
            raise HostError(f"cannot open a socket for nftables: {error.strerror}") from error
        self.resources = contextlib.ExitStack()
        self._socket: socket.socket | None = self.resources.enter_context(sock)
        self._close_when_unused = weakref.finalize(self, self.resources.close)
        # A transaction must fit the buffer, which the library cannot enlarge in a user namespace.
        userns.set_buffer(sock, socket.SO_SNDBUF, _MAX_SEND_BUFFER)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection in a background thread.

        After a deletion, this takes the kernel 5 to 40 ms, because ``nft_rcv_nl_event`` waits for
        an RCU grace period. Other changes in the same namespace are delayed until then.
        """
        if self._socket is not None:
            self._socket = None
            self._close_when_unused.detach()
            threading.Thread(target=self.resources.close, name="nft-close", daemon=True).start()

    def run(self, commands: str) -> None:
        """Run nft commands as one transaction.

        Raises:
            NftablesError: the transaction was rejected, and nothing changed.
        """
        try:
            self._run(commands, 0)
        except NftablesError as error:
            if os.strerror(errno.EMSGSIZE) in str(error) and userns.in_user_namespace():
                raise NftablesError(
                    f"the nftables change is too large for a socket {userns.IN_USER_NAMESPACE}: "
                    f"raise the sysctl net.core.wmem_max {userns.ON_OUTER_HOST}"
                ) from error
            raise

    def query(self, command: str) -> Listing:
        """Run a ``list`` command and return its JSON objects.

        Raises:
            NftablesError: the command was rejected, for example because the object does not exist,
                or the library returned invalid JSON.
        """
        try:
            listed: Listing = json.loads(self._run(command, _OUTPUT_JSON))["nftables"]
        except (json.JSONDecodeError, UnicodeDecodeError) as error:
            raise NftablesError(f"libnftables gave invalid JSON for '{command}'") from error
        return [item for item in listed if "metainfo" not in item]

    def version(self) -> str:
        """Return the version of libnftables, such as ``1.0.6``, or "" if it does not say."""
        match = _VERSION.search(self._run("list tables", _OUTPUT_JSON))
        return match[1].decode() if match else ""

    def text(self, command: str) -> str:
        """Run a ``list`` command and return its text, with handles. Raises NftablesError."""
        return self._run(command, _OUTPUT_HANDLES).decode(errors="replace")

    def script(self, table: str) -> str:
        """Return an nft script that recreates a table ("FAMILY NAME"), or "" if it is missing."""
        try:
            return self._run(f"list table {table}", _OUTPUT_STATELESS).decode(errors="replace")
        except NftablesError as error:
            if os.strerror(errno.ENOENT) in str(error):
                return ""
            raise

    def list_table(self, family: str, name: str) -> Listing | None:
        """Return the JSON objects of a table, or None if it does not exist."""
        if not self.has_table(family, name):
            return None
        try:
            return self.query(f"list table {family} {name}")
        except NftablesError as error:
            if os.strerror(errno.ENOENT) in str(error):
                return None
            raise

    def _run(self, commands: str, flags: int) -> bytes:
        sock = self._open_socket()
        tables = None
        subject = "the ruleset"
        if not _WHOLE_RULESET.match(commands):
            named = {
                (family or "ip", name)
                for family, name in set(_NAMED_TABLE.findall(f"\n{commands}"))
            }
            tables = frozenset((messages.FAMILIES[family], name.encode()) for family, name in named)
            subject = " and ".join(f"the table {family} {name}" for family, name in sorted(named))
        succeeded = False
        try:
            succeeded, output = owner.call(sock, commands, flags, tables, subject or "a command")
        finally:
            if not succeeded:
                _discard_replies(sock)
        if not succeeded:
            first = output.decode(errors="replace").strip().partition("\n")[0]
            raise NftablesError(f"nftables rejected the change: {first or 'no reason given'}")
        return output

    def _open_socket(self) -> socket.socket:
        if self._socket is None:
            raise ValueError("the nftables connection is closed")
        return self._socket

    # --- questions that do not need the library ----------------------------------------------

    def has_table(self, family: str, name: str) -> bool:
        """Return whether a table exists."""
        return bool(self._ask(_GETTABLE, _GET, family, _name(_TABLE, name)))

    def has_chain(self, family: str, table: str, chain: str) -> bool:
        """Return whether a chain exists."""
        key = _name(_TABLE, table) + _name(_CHAIN_NAME, chain)
        return bool(self._ask(_GETCHAIN, _GET, family, key))

    def tables(self) -> list[tuple[str, str]]:
        """Return the family and name of each table."""
        families = {number: family for family, number in messages.FAMILIES.items()}
        keys = map(messages.table_of, self._ask(_GETTABLE, _DUMP))
        return [(families[family], name.decode(errors="replace")) for family, name in keys]

    def chains(self, family: str, name: str) -> set[str]:
        """Return the names of a table's chains, or an empty set if it does not exist."""
        names = set()
        for message in self._ask(_GETCHAIN, _DUMP, family):
            if messages.table_of(message)[1] == name.encode():
                fields = dict(messages.attributes(message, messages.ATTRIBUTES_OFFSET))
                names.add(fields[_CHAIN_NAME].rstrip(b"\0").decode(errors="replace"))
        return names

    def fingerprint(self, family: str, table: str) -> int:
        """Return a number that changes when a table is recreated, or gains or loses a rule."""
        key = _name(_TABLE, table)
        tables = self._ask(_GETTABLE, _GET, family, key)
        parts = [message[messages.ATTRIBUTES_OFFSET :] for message in tables]
        for message in self._ask(_GETRULE, _DUMP, family, key):
            fields = dict(messages.attributes(message, messages.ATTRIBUTES_OFFSET))
            parts.append(fields[_RULE_HANDLE])
        return hash(tuple(parts))

    def counters(self, family: str, table: str) -> dict[str, int]:
        """Return the packet count of each named counter in a table, if the table exists.

        ``list counters`` would make the library read the whole table.
        """
        key = _name(_TABLE, table) + messages.attribute(_OBJECT_TYPE, _COUNTER)
        packets = {}
        for message in self._ask(_GETOBJ, _DUMP, family, key):
            fields = dict(messages.attributes(message, messages.ATTRIBUTES_OFFSET))
            name = fields[_OBJECT_NAME].rstrip(b"\0").decode(errors="replace")
            values = dict(messages.attributes(fields[_OBJECT_DATA]))
            packets[name] = int.from_bytes(values[_COUNTER_PACKETS])
        return packets

    def _ask(self, kind: int, flags: int, family: str = "", key: bytes = b"") -> list[bytes]:
        """Send a netlink request, and return the objects found. Raises NftablesError."""
        body = bytes([messages.FAMILIES[family] if family else 0, 0, 0, 0]) + key
        request = messages.HEADER.pack(messages.HEADER.size + len(body), kind, flags, 0, 0) + body
        for _ in range(_DUMP_ATTEMPTS):
            try:
                datagrams, end = messages.exchange(self._open_socket(), request)
            except OSError as error:
                raise NftablesError(f"cannot read nftables: {error.strerror}") from error
            number = -int.from_bytes(end[messages.HEADER.size :][:4], sys.byteorder, signed=True)
            if number not in {0, errno.ENOENT}:
                raise NftablesError(f"cannot read nftables: {os.strerror(number)}")
            found = [message for datagram in datagrams for message in datagram]
            if not any(map(_is_interrupted, filter(None, (*found, end)))):
                return found
        raise NftablesError("the nftables ruleset kept changing while it was being read: try again")


def _name(attribute: int, name: str) -> bytes:
    return messages.attribute(attribute, name.encode() + b"\0")


def _is_interrupted(message: bytes) -> bool:
    return bool(messages.HEADER.unpack_from(message)[2] & _DUMP_INTERRUPTED)


def _discard_replies(sock: socket.socket) -> None:
    """Read the replies that a failed call has left in a netlink socket."""
    while True:
        try:
            sock.recv(messages.DATAGRAM)
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                return
