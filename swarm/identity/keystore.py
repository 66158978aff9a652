"""Stores a node's certificate, private key and root certificate, and replaces them atomically.

Certificate, key and root must change together, but a file system replaces only one file at a time.
So the new files are first written next to the old ones (``*.new``), the key first, and then
renamed, the key first again. Renaming the key is the commit: if a crash leaves a ``*.new`` key, the
change is undone on the next load; if it leaves other ``*.new`` files, the remaining renames are
done. A lock on the directory keeps the agent and the manager from recovering each other's changes.

Source of the file names and formats: SwarmKit ``ca/keyreadwriter.go``, ``ca/config.go``.
"""

from __future__ import annotations

import base64
import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives import serialization

from swarm.errors import HostError, PreconditionError
from swarm.identity.certs import (
    CertificateError,
    Credentials,
    Identity,
    certificates_untrusted,
    identity_of,
    key_matches,
    key_pem_of,
    load_key,
)
from swarm.util.files import private_directory, replace_file, sync_directory

ROOT_FILE: Final = "swarm-root-ca.crt"
CERT_FILE: Final = "swarm-node.crt"
KEY_FILE: Final = "swarm-node.key"
MAX_FILE: Final = 1 << 20

_FILES: Final = (KEY_FILE, CERT_FILE, ROOT_FILE)  # in the order in which they are replaced
_NEW: Final = ".new"


class LockedError(PreconditionError):
    """The private key is encrypted, and the unlock key is missing or wrong."""


class KeyStore:
    """Stores a node's certificates and private key in a directory, using blocking I/O."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def load(self, unlock_key: bytes | None = None) -> Credentials | None:
        """Load the node's credentials, or return None if none are stored.

        Raises:
            HostError: a file is missing or unreadable, or the key does not belong to the
                certificate.
            LockedError: the key is encrypted, and not with ``unlock_key``.
        """
        with self._locked():
            with self._errors("finish a change of certificates in"):
                self._recover()
            root = self._read(ROOT_FILE)
            cert = self._read(CERT_FILE)
            key = self._read(KEY_FILE)
        if root is None and cert is None and key is None:
            return None
        if root is None:
            raise self._broken(f"{ROOT_FILE} is missing")
        if cert is None and key is None:
            return Credentials(root_pem=root)
        if cert is None or key is None:
            missing = CERT_FILE if cert is None else KEY_FILE
            raise self._broken(f"{missing} is missing")
        key = _decrypted(key, unlock_key)
        try:
            matches = key_matches(cert, key)
        except (CertificateError, ValueError) as error:
            raise self._broken(f"{CERT_FILE} or {KEY_FILE} cannot be parsed") from error
        if not matches:
            raise self._broken(f"{KEY_FILE} is not the key of {CERT_FILE}")
        return Credentials(root_pem=root, cert_pem=cert, key_pem=key)

    def identity(self) -> Identity:
        """Return the identity in the stored certificate, even if the private key is locked.

        Raises HostError if the certificate cannot be read.
        """
        cert = self._read(CERT_FILE)
        if cert is None:
            raise self._broken(f"{CERT_FILE} is missing")
        try:
            return identity_of(certificates_untrusted(cert)[0])
        except CertificateError as error:
            raise self._broken(f"{CERT_FILE} cannot be parsed") from error

    def save(self, credentials: Credentials, unlock_key: bytes | None = None) -> None:
        """Store credentials atomically, encrypting the private key if ``unlock_key`` is given.

        Raises:
            HostError: a file cannot be written; the old files are intact.
            PreconditionError: the key does not belong to the certificate, or a root without
                certificate would replace a node's certificate (call :meth:`clear` first).
        """
        root = credentials.root_pem
        cert = credentials.cert_pem
        key = credentials.key_pem
        if cert is None or key is None:
            if any((self.directory / name).exists() for name in (CERT_FILE, KEY_FILE)):
                raise PreconditionError(f"{self.directory} already holds a node's certificate")
        elif not key_matches(cert, key):
            raise PreconditionError("the private key does not belong to the certificate")
        with self._errors("write certificates to"):
            private_directory(self.directory)
            if cert is None or key is None:
                replace_file(self.directory / ROOT_FILE, root, durable=True)
                return
            with self._locked():
                self._recover()
                contents = (_encrypted(key, unlock_key), cert, root)
                for name, content in zip(_FILES, contents, strict=True):
                    self._write(name + _NEW, content)
                    sync_directory(self.directory)  # the new key must reach the disk first
                for name in _FILES:
                    (self.directory / (name + _NEW)).replace(self.directory / name)
                    sync_directory(self.directory)  # The key's rename must reach the disk first.

    def clear(self) -> None:
        """Remove the node's certificate, private key and root certificate.

        Raises:
            HostError: a file cannot be removed.
        """
        new = [name + _NEW for name in reversed(_FILES)]
        with self._errors("remove certificates from"), self._locked():
            for name in (*new, CERT_FILE, KEY_FILE, ROOT_FILE):
                (self.directory / name).unlink(missing_ok=True)
            if self.directory.exists():
                sync_directory(self.directory)

    def _recover(self) -> None:
        """Complete or roll back a certificate update that a crash interrupted."""
        new = [name for name in _FILES if (self.directory / (name + _NEW)).exists()]
        committed = KEY_FILE not in new
        if not committed:
            new.reverse()  # Remove the new key last, because its absence means "committed".
        for name in new:
            path = self.directory / (name + _NEW)
            if committed:
                path.replace(self.directory / name)
            else:
                path.unlink()
            sync_directory(self.directory)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Lock the directory against other processes and threads, if it exists."""
        try:
            descriptor = os.open(self.directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except OSError:
            yield
            return
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)

    @contextmanager
    def _errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise HostError(f"cannot {action} {self.directory}: {error.strerror}") from error

    def _read(self, name: str) -> bytes | None:
        path = self.directory / name
        try:
            with path.open("rb") as file:
                content = file.read(MAX_FILE + 1)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise HostError(f"cannot read {path}: {error.strerror}") from error
        if len(content) > MAX_FILE:
            raise self._broken(f"{name} is larger than {MAX_FILE} bytes")
        return content

    def _write(self, name: str, content: bytes) -> None:
        path = self.directory / name
        path.unlink(missing_ok=True)  # an old file's mode or link must not be reused
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        with os.fdopen(fd, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())

    def _broken(self, what: str) -> HostError:
        return HostError(
            f"{what} in {self.directory}: restore the three files from one backup, "
            "or run 'swarm leave --force' and join the swarm again"
        )


def _decrypted(key_pem: bytes, unlock_key: bytes | None) -> bytes:
    if b"ENCRYPTED PRIVATE KEY" not in key_pem:
        return key_pem
    if unlock_key is None:
        raise LockedError("this manager is locked: run 'swarm unlock'")
    try:
        key = serialization.load_pem_private_key(key_pem, base64.b64encode(unlock_key))
    except ValueError as error:
        raise LockedError("the unlock key is not valid for this manager") from error
    return key_pem_of(key)  # type: ignore[arg-type]  # key_matches rejects other types


def _encrypted(key_pem: bytes, unlock_key: bytes | None) -> bytes:
    if unlock_key is None:
        return key_pem
    return load_key(key_pem).private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.BestAvailableEncryption(base64.b64encode(unlock_key)),
    )
