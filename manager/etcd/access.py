"""The settings for using a log in etcd: its address, TLS credentials and encryption key.

Each manager stores them in a file. New managers receive them when they join.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
import secrets
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from manager.etcd.sealing import KEY_BYTES, SealError, seal, unseal
from manager.replication import LogIdentity
from swarm.contract import ETCD_CERTIFICATES, ETCD_STATE
from swarm.errors import HostError, InvalidArgumentError, SwarmError
from swarm.identity.keystore import LockedError
from swarm.net.sockets import join_address, split_target
from swarm.util.files import read_json, write_json

SCHEME: Final = "etcd://"
DEFAULT_PREFIX: Final = "overswarm"
MAX_ENDPOINTS: Final = 16
MAX_PREFIX: Final = 128
MAX_PEM: Final = 1 << 20
_PREFIX: Final = re.compile(r"[A-Za-z0-9._/-]*")
_ASSOCIATED_DATA: Final = b"overswarm etcd state 1"


@dataclass(frozen=True, slots=True, kw_only=True)
class EtcdAddress:
    """The location of a log in etcd, written as ``etcd://HOST:PORT,HOST:PORT/PREFIX``."""

    endpoints: tuple[str, ...]
    """``host:port`` of etcd's members."""
    prefix: str = DEFAULT_PREFIX
    """The prefix of all the log's keys in etcd. Several swarms can share one prefix."""

    @classmethod
    def parse(cls, text: str) -> EtcdAddress:
        """Parse an ``etcd://`` URL.

        Raises:
            InvalidArgumentError: it is not valid.
        """
        endpoints, _, prefix = text.removeprefix(SCHEME).partition("/")
        if not text.startswith(SCHEME) or not endpoints:
            raise InvalidArgumentError(
                f"{text!r} is not the address of a log: it must be"
                " etcd://HOST:PORT,HOST:PORT/PREFIX"
            )
        targets = tuple(join_address(*split_target(endpoint)) for endpoint in endpoints.split(","))
        if len(targets) > MAX_ENDPOINTS:
            raise InvalidArgumentError(f"{text} names more than {MAX_ENDPOINTS} members of etcd")
        prefix = prefix.strip("/") or DEFAULT_PREFIX
        if len(prefix) > MAX_PREFIX or not _PREFIX.fullmatch(prefix):
            raise InvalidArgumentError(
                f"the prefix {prefix!r:.80} may have {MAX_PREFIX} letters, digits and . _ / -"
            )
        return cls(endpoints=targets, prefix=prefix)

    def __str__(self) -> str:
        return f"{SCHEME}{','.join(self.endpoints)}/{self.prefix}"


@dataclass(frozen=True, slots=True, kw_only=True)
class EtcdAccess:
    """The connection settings and encryption key of a log in etcd, shared by all managers."""

    address: str
    """The log's ``etcd://`` URL. See :class:`EtcdAddress`."""
    ca: str = ""
    """The PEM certificate of etcd's CA.

    Like ``certificate`` and ``private_key``, it is empty if etcd does not use TLS.
    """
    certificate: str = ""
    private_key: str = field(default="", repr=False)
    log_key: str = field(repr=False)
    """The log's encryption key, in base64. It is never sent to etcd."""

    @classmethod
    def create(cls, address: str, certificates: Sequence[str] = ()) -> EtcdAccess:
        """Return the settings for a new log, with a newly generated encryption key.

        ``certificates`` are the contents of :data:`swarm.contract.ETCD_CERTIFICATES`, if etcd uses
        TLS.

        Raises:
            InvalidArgumentError: the address or a certificate is invalid.
        """
        key = base64.b64encode(secrets.token_bytes(KEY_BYTES)).decode()
        access = cls(address=str(EtcdAddress.parse(address)), log_key=key)
        return access.with_certificates(certificates) if certificates else access

    def with_certificates(self, certificates: Sequence[str]) -> EtcdAccess:
        """Return a copy with new TLS credentials, or raise InvalidArgumentError if not PEM."""
        are_pem = all("-----BEGIN" in text and len(text) <= MAX_PEM for text in certificates)
        if len(certificates) != len(ETCD_CERTIFICATES) or not are_pem:
            raise InvalidArgumentError("the certificates for etcd are not PEM files")
        ca, certificate, private_key = certificates
        return replace(self, ca=ca, certificate=certificate, private_key=private_key)

    @property
    def key(self) -> bytes:
        """The log's encryption key, as bytes."""
        return base64.b64decode(self.log_key)

    @property
    def log_id(self) -> str:
        """An ID derived from the log's key. A swarm gets a new one whenever its log moves."""
        return hashlib.sha256(self.key).hexdigest()[:16]

    def encode(self) -> bytes:
        """Serialize these settings for transfer to another manager."""
        return json.dumps(asdict(self)).encode()

    @classmethod
    def decode(cls, data: bytes) -> EtcdAccess:
        """Parse the etcd settings received from another manager.

        Raises:
            InvalidArgumentError: it is malformed.
        """
        try:
            return _access(json.loads(data))
        except (ValueError, TypeError) as error:
            raise InvalidArgumentError(
                f"the log's access settings are malformed: {error}"
            ) from error


@dataclass(frozen=True, slots=True, kw_only=True)
class EtcdState:
    """A manager's identity and etcd settings, as stored on its disk."""

    identity: LogIdentity
    access: EtcdAccess

    def save(self, directory: Path, unlock_key: bytes | None) -> None:
        """Write the etcd state file, encrypted if there is an unlock key.

        Raises:
            HostError: the file cannot be written.
        """
        content: dict[str, Any] = asdict(self)
        if unlock_key is not None:
            sealed = seal(unlock_key, _ASSOCIATED_DATA, json.dumps(content).encode())
            content = {"locked": base64.b64encode(sealed).decode()}
        write_json(directory / ETCD_STATE, content, durable=True)

    @classmethod
    def load(cls, directory: Path, unlock_key: bytes | None) -> EtcdState:
        """Read the etcd state file, decrypting it if necessary.

        Raises:
            LockedError: it is encrypted, and the unlock key is missing or wrong.
            HostError: the file is missing or damaged.
        """
        path = directory / ETCD_STATE
        content = read_json(path)
        try:
            if "locked" in content:
                if unlock_key is None:
                    raise LockedError("this manager is locked: give its unlock key")
                sealed = base64.b64decode(content["locked"])
                content = json.loads(unseal(unlock_key, _ASSOCIATED_DATA, sealed))
            return cls(
                identity=LogIdentity(**content["identity"]), access=_access(content["access"])
            )
        except SealError as error:
            raise LockedError("the unlock key is not valid for this manager") from error
        except (ValueError, TypeError, KeyError) as error:
            raise HostError(
                f"{path} is damaged: restore it from a backup, or remove it and join again"
            ) from error


def is_locked(directory: Path) -> bool:
    """Return whether the etcd state file in ``directory`` is encrypted with an unlock key."""
    return "locked" in (read_json(directory / ETCD_STATE) or {})


def _access(content: Any) -> EtcdAccess:
    access = EtcdAccess(**content)
    if not all(isinstance(value, str) for value in asdict(access).values()):
        raise TypeError("a value is not a string")
    if len(access.key) != KEY_BYTES:
        raise ValueError("the log's key has the wrong length")
    try:
        EtcdAddress.parse(access.address)
    except SwarmError as error:
        raise ValueError(str(error)) from error
    return access
