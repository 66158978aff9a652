"""The datagram in which a restored manager tells a node its address. This module does no I/O.

It goes to the gossip port, but cannot use the gossip keys, because the node's may be newer than the
backup's. It is signed with the manager's certificate instead. Replaying it only repeats the address
of a manager.
"""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from google.protobuf.message import DecodeError

from swarm.api.overswarm.v1 import backup_pb2
from swarm.errors import InvalidArgumentError, WireError
from swarm.identity.certs import (
    CertFault,
    CertificateError,
    Credentials,
    Role,
    certificates_untrusted,
    identity_of,
    load_key,
    verify_chain,
)
from swarm.net.sockets import join_address, split_target

PREFIX: Final = b"overswarm restore notice 1\n"
"""The start of the datagram and of the signed text. No gossip packet starts like this."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreNotice:
    """A claim that the swarm has been restored.

    Attributes:
        address: the manager's ``ip:port``.
        is_trusted: False if its certificate names this cluster, but has an unknown root. Anyone can
            forge such a notice, but a backup from before a root rotation causes one, too.
    """

    address: str
    is_trusted: bool


def sign_notice(address: str, credentials: Credentials) -> bytes:
    """Return the notice of the manager with these credentials and this ``ip:port``."""
    key = load_key(credentials.key_pem or b"")
    text = PREFIX + address.encode()
    if isinstance(key, rsa.RSAPrivateKey):
        signature = key.sign(text, padding.PKCS1v15(), hashes.SHA256())
    else:
        signature = key.sign(text, ec.ECDSA(hashes.SHA256()))
    message = backup_pb2.RestoreNotice(
        address=address, certificates=credentials.cert_pem or b"", signature=signature
    )
    return PREFIX + message.SerializeToString()


def notice_untrusted(data: bytes, cluster_id: str, root_pem: bytes, now: datetime) -> RestoreNotice:
    """Parse and verify a notice. Raise WireError unless it names a manager of this cluster."""
    try:
        message = backup_pb2.RestoreNotice.FromString(data.removeprefix(PREFIX))
        host, port = split_target(message.address)
        ipaddress.ip_address(host.replace("%", "/"))  # a scope could contain any text
    except (DecodeError, InvalidArgumentError, ValueError) as error:
        raise WireError("the restore notice is malformed") from error
    address = join_address(host, port)
    leaf = certificates_untrusted(message.certificates)[0]
    identity = identity_of(leaf)
    if identity.cluster_id != cluster_id or identity.role is not Role.MANAGER:
        raise WireError("the restore notice is not from a manager of this swarm")
    try:
        verify_chain(message.certificates, root_pem, now)
    except CertificateError as error:
        if error.fault is not CertFault.FOREIGN:
            raise
        return RestoreNotice(address=address, is_trusted=False)
    if not _is_signed(leaf.public_key(), PREFIX + message.address.encode(), message.signature):
        raise WireError("the restore notice has an invalid signature")
    return RestoreNotice(address=address, is_trusted=True)


def _is_signed(key: object, text: bytes, signature: bytes) -> bool:
    try:
        if isinstance(key, rsa.RSAPublicKey):
            key.verify(signature, text, padding.PKCS1v15(), hashes.SHA256())
        elif isinstance(key, ec.EllipticCurvePublicKey):
            key.verify(signature, text, ec.ECDSA(hashes.SHA256()))
        else:
            return False
    except InvalidSignature:
        return False
    return True
