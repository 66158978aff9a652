"""Reads and writes the file with the data keys that encrypt the Raft state.

With autolock off, it contains them in plaintext and only its owner may read it. With autolock on,
they are encrypted with the operator's unlock key. While the state is re-sealed from an old to a new
data key, the file contains both.
"""

from __future__ import annotations

import base64
import json
import secrets
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from manager.raft.errors import CorruptStateError, RaftLockedError, remedy
from swarm.util.files import replace_file

KEY_BYTES = 32
NONCE_BYTES = 12
MAX_KEY_FILE_BYTES = 4096
_AAD = b"overswarm raft data key 1"


@dataclass(frozen=True, slots=True, kw_only=True)
class DataKeys:
    """The numbered encryption keys of the Raft state. The newest encrypts, and all decrypt."""

    keys: dict[int, bytes]

    @classmethod
    def generate(cls) -> DataKeys:
        """Generate the first data key for a new Raft state."""
        return cls(keys={1: secrets.token_bytes(KEY_BYTES)})

    @property
    def current(self) -> int:
        """The number of the newest key, which encrypts new records."""
        return max(self.keys)

    def with_next(self) -> DataKeys:
        """Return a key set with the current key and a newly generated successor."""
        new = {self.current + 1: secrets.token_bytes(KEY_BYTES)}
        return DataKeys(keys={**self.only_current().keys, **new})

    def only_current(self) -> DataKeys:
        """Return a key set without the older keys."""
        return DataKeys(keys={self.current: self.keys[self.current]})


def save_keys(path: Path, keys: DataKeys, unlock_key: bytes | None) -> None:
    """Write the key file atomically, readable only by its owner.

    Args:
        path: the file.
        keys: the data keys to store.
        unlock_key: 32 bytes, or None to store the keys unencrypted.

    Raises:
        HostError: the file cannot be written.
    """
    wrapped_keys = {str(number): _wrap(key, unlock_key) for number, key in keys.keys.items()}
    document = {
        "version": 1,
        "wrap": "clear" if unlock_key is None else "unlock",
        "keys": wrapped_keys,
    }
    replace_file(path, json.dumps(document).encode(), durable=True)


def load_keys(path: Path, unlock_key: bytes | None) -> DataKeys:
    """Read the data keys from the key file, decrypting them if autolock is on.

    Raises:
        RaftLockedError: autolock is on, and the unlock key is missing or wrong.
        CorruptStateError: the file is missing or damaged.
    """
    document = _read(path)
    if document["wrap"] == "clear":
        unlock_key = None
    elif unlock_key is None:
        raise RaftLockedError("This manager is locked; run 'swarm unlock'.")
    try:
        keys = {
            int(number): _unwrap(base64.b64decode(text), unlock_key)
            for number, text in document["keys"].items()
        }
    except (ValueError, TypeError) as cause:
        raise _corrupt(path) from cause
    if not 1 <= len(keys) <= 2 or any(not 0 < number < 2**31 for number in keys):
        raise _corrupt(path)
    return DataKeys(keys=keys)


def is_locked(path: Path) -> bool:
    """Return whether the key file is encrypted with an unlock key.

    Raises:
        CorruptStateError: the file is missing or damaged.
    """
    return bool(_read(path)["wrap"] == "unlock")


def rewrap(path: Path, old: bytes | None, new: bytes | None) -> None:
    """Re-encrypt the key file with the unlock key ``new``, or decrypt it if that is None.

    Raises:
        RaftLockedError: ``old`` is not the unlock key.
        CorruptStateError: the file is missing or damaged.
    """
    save_keys(path, load_keys(path, old), new)


def _read(path: Path) -> dict[str, Any]:
    try:
        with path.open("rb") as file:
            document = json.loads(file.read(MAX_KEY_FILE_BYTES))
    except FileNotFoundError as cause:
        raise CorruptStateError(
            f"{path} is missing; without it the raft state cannot be read. {remedy(path)}"
        ) from cause
    except ValueError as cause:
        raise _corrupt(path) from cause
    match document:
        case {"version": 1, "wrap": "clear" | "unlock", "keys": dict()}:
            return dict(document)
    raise _corrupt(path)


def _wrap(key: bytes, unlock_key: bytes | None) -> str:
    if unlock_key is not None:
        nonce = secrets.token_bytes(NONCE_BYTES)
        key = nonce + AESGCM(unlock_key).encrypt(nonce, key, _AAD)
    return base64.b64encode(key).decode()


def _unwrap(wrapped: bytes, unlock_key: bytes | None) -> bytes:
    if unlock_key is not None:
        nonce = wrapped[:NONCE_BYTES]
        sealed = wrapped[NONCE_BYTES:]
        try:
            wrapped = AESGCM(unlock_key).decrypt(nonce, sealed, _AAD)
        except InvalidTag as cause:
            raise RaftLockedError("This is not the unlock key of this manager.") from cause
    if len(wrapped) != KEY_BYTES:
        raise ValueError("a data key has the wrong length")
    return wrapped


def _corrupt(path: Path) -> CorruptStateError:
    return CorruptStateError(f"{path} is not a readable key file. {remedy(path)}")
