"""Decrypts the log entries and snapshots of a Docker manager.

Every entry and snapshot is sealed with a data key. That key is in a header of the node's key file,
and with autolock it is sealed in turn with the unlock key.

Source: SwarmKit ``manager/encryption`` and ``manager/deks.go``.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Sequence
from typing import Final, TypeVar

from cryptography.fernet import Fernet, InvalidToken
from google.protobuf.message import DecodeError, Message
from nacl.exceptions import CryptoError
from nacl.secret import SecretBox

from swarm.api.overswarm.dockerd import raft_pb2
from swarm.errors import PermissionDeniedError, PreconditionError, WireError

PLAIN: Final = 0
SECRETBOX: Final = 1
FERNET: Final = 2

_KEY_HEADERS: Final = (b"raft-dek", b"raft-dek-pending")
"""The PEM headers that hold Docker's data keys. The second exists only during a key rotation."""

M = TypeVar("M", bound=Message)


def parse_untrusted(kind: type[M], data: bytes) -> M:
    """Parse a protobuf message, or raise WireError."""
    try:
        return kind.FromString(data)
    except DecodeError as error:
        raise WireError(f"malformed {kind.__name__} message") from error


def data_keys_untrusted(key_file: bytes, unlock_key: bytes | None) -> tuple[bytes, ...]:
    """Extract the keys that encrypt Docker's Raft log from a manager's key file.

    Raises:
        PreconditionError: the file is not a manager's.
        PermissionDeniedError: the unlock key is missing or wrong.
        WireError: the file is damaged.
    """
    headers = {}
    for line in key_file.splitlines():
        name, _, value = line.partition(b":")
        headers[name] = value
    keys = []
    for name in _KEY_HEADERS:
        if name not in headers:
            continue
        try:
            data = base64.b64decode(headers[name].strip(), validate=True)
        except binascii.Error as error:
            raise WireError(f"the header {name.decode()} is not Base64") from error
        record = parse_untrusted(raft_pb2.SealedRecord, data)
        if record.algorithm != PLAIN and unlock_key is None:
            raise PermissionDeniedError("this swarm is locked, and no unlock key was given")
        unlock_keys = [unlock_key] if unlock_key else []
        key = _open(record, unlock_keys)
        if key is None:
            raise PermissionDeniedError(
                "the unlock key is wrong: "
                "'docker swarm unlock-key' on a manager shows the current one"
            )
        if len(key) != SecretBox.KEY_SIZE:
            raise WireError(f"the key in the header {name.decode()} has {len(key)} bytes")
        keys.append(key)
    if not keys:
        raise PreconditionError(
            "these are not the files of a manager: the key of the log is missing"
        )
    return tuple(keys)


def unseal_untrusted(data: bytes, keys: Sequence[bytes]) -> bytes:
    """Parse and decrypt one of Docker's encrypted records, or raise WireError."""
    content = _open(parse_untrusted(raft_pb2.SealedRecord, data), keys)
    if content is None:
        raise WireError("it cannot be decrypted with this manager's key")
    return content


def _open(record: raft_pb2.SealedRecord, keys: Sequence[bytes]) -> bytes | None:
    """Decrypt a record with any of ``keys``, or return None if none of them works."""
    if record.algorithm == PLAIN:
        return record.data
    if record.algorithm not in {SECRETBOX, FERNET}:
        raise WireError(f"unknown encryption algorithm {record.algorithm}")
    for key in keys:
        try:
            if record.algorithm == FERNET:
                return Fernet(base64.urlsafe_b64encode(key)).decrypt(record.data)
            return SecretBox(key).decrypt(record.data, record.nonce)
        except (CryptoError, InvalidToken):
            continue
    return None
