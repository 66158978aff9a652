"""Encrypts and decrypts backups with a passphrase, and tests what they hold.

A backup contains the private key of the cluster's CA, so it must never be stored in plaintext.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import unicodedata
import zlib
from collections.abc import Iterator
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from swarm.api.overswarm.v1.backup_pb2 import BackupContents
from swarm.errors import DeadlineError, ExhaustedError, InvalidArgumentError, PermissionDeniedError
from swarm.util.text import BOM

MIN_PASSPHRASE: Final = 8
MAX_STATE: Final = 1 << 30
"""Maximum size of the cluster state in a backup, in bytes."""
TRIAL_TIMEOUT: Final = 240.0
"""Timeout for restoring a state in memory, in seconds."""

_HEADER: Final = b"overswarm backup 1\n"
_SALT: Final = 16
_NONCE: Final = 12


def seal(state: bytes, passphrase: str) -> bytes:
    """Compress a cluster's state and encrypt it with a passphrase.

    Raises:
        InvalidArgumentError: the passphrase is too short.
        ExhaustedError: the state is too large.
    """
    passphrase = _normalize(passphrase)
    if len(passphrase) < MIN_PASSPHRASE:
        raise InvalidArgumentError(f"the passphrase must have at least {MIN_PASSPHRASE} characters")
    if len(state) > MAX_STATE:
        raise ExhaustedError(
            f"the state of this cluster is too large for a backup ({len(state)} bytes)"
        )
    salt = os.urandom(_SALT)
    nonce = os.urandom(_NONCE)
    sealed = AESGCM(_key(passphrase, salt)).encrypt(nonce, zlib.compress(state), _HEADER)
    return _HEADER + salt + nonce + sealed


def unseal(backup: bytes, passphrase: str) -> bytes:
    """Decrypt a backup, and return the cluster state that it contains.

    Raises:
        InvalidArgumentError: it is not a backup.
        PermissionDeniedError: the passphrase is wrong, or the backup is damaged.
    """
    if not backup.startswith(_HEADER):
        raise InvalidArgumentError("this file was not created by 'swarm backup'")
    body = memoryview(backup)[len(_HEADER) :]
    nonce_end = _SALT + _NONCE
    salt = bytes(body[:_SALT])
    nonce = bytes(body[_SALT:nonce_end])
    sealed = body[nonce_end:]
    if len(sealed) < 16:
        raise InvalidArgumentError("the backup is incomplete")
    for form in dict.fromkeys(_forms(passphrase)):
        cipher = AESGCM(_key(form, salt))
        with contextlib.suppress(InvalidTag):
            return inflate(cipher.decrypt(nonce, sealed, _HEADER))
    raise PermissionDeniedError("the passphrase is wrong, or the backup is damaged")


def inflate(compressed: bytes) -> bytes:
    """Decompress a cluster's state. Raise InvalidArgumentError if it is damaged or too large."""
    decompressor = zlib.decompressobj()
    try:
        state = decompressor.decompress(compressed, MAX_STATE + 1)
    except zlib.error as error:
        raise InvalidArgumentError(f"the state of the swarm is damaged: {error}") from error
    if len(state) > MAX_STATE:
        raise InvalidArgumentError(f"the state in the backup is larger than {MAX_STATE} bytes")
    if not decompressor.eof:
        raise InvalidArgumentError("the state of the swarm is damaged: it is truncated")
    return state


def try_restore(state: bytes) -> BackupContents:
    """Have the manager's code restore a cluster's state in memory, and return what it holds.

    Raises:
        InvalidArgumentError: it cannot be restored.
        DeadlineError: that takes too long.
    """
    command = [sys.executable, "-P", "-m", "manager.process.trial_restore"]
    try:
        done = subprocess.run(
            command, input=state, capture_output=True, timeout=TRIAL_TIMEOUT, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise DeadlineError(f"the backup did not load within {TRIAL_TIMEOUT:.0f} s") from error
    if done.returncode:
        reason = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise InvalidArgumentError(
            f"the backup cannot be restored: {reason or f'status {done.returncode}'}"
        )
    return BackupContents.FromString(done.stdout)


def _forms(passphrase: str) -> Iterator[str]:
    """Yield the texts that may have encrypted a backup with this passphrase, the usual first."""
    yield _normalize(passphrase)
    # Stored data: before 0.2, a passphrase was used verbatim, with its file's byte order mark.
    bare = passphrase.lstrip(BOM)
    yield from (bare, BOM + bare, passphrase)
    # Stored data: before 0.14, a file in UTF-16 without that mark was read as UTF-8, up to the
    # byte of the line break. In big-endian order, a NUL precedes that byte.
    for encoding, end in (("utf-16-le", ""), ("utf-16-be", ""), ("utf-16-be", "\0")):
        with contextlib.suppress(UnicodeDecodeError):
            yield _normalize(bare.encode(encoding).decode() + end)


def _normalize(passphrase: str) -> str:
    """Normalize a passphrase, so that invisible differences do not matter.

    This strips a byte order mark and surrounding whitespace, and unifies the encoding of spaces and
    accents.

    Source: RFC 8265, section 4.2.
    """
    plain = (" " if unicodedata.category(char) == "Zs" else char for char in passphrase)
    return unicodedata.normalize("NFC", "".join(plain).lstrip(BOM).strip())


def _key(passphrase: str, salt: bytes) -> bytes:
    return Scrypt(salt=salt, length=32, n=1 << 16, r=8, p=1).derive(passphrase.encode())
