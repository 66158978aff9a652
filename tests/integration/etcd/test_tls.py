"""An etcd that requires client certificates."""

from __future__ import annotations

import contextlib
import ipaddress
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from support.store.etcd import Etcd, running_etcd
from support.store.etcd_logs import Group

from manager.etcd import EtcdAccess, check_etcd
from manager.process.log_migration import prepare_log
from swarm.errors import PreconditionError, UnavailableError

pytestmark = pytest.mark.long

CA_KEY = ec.generate_private_key(ec.SECP256R1())


def certificate(name: str, key: ec.EllipticCurvePrivateKey) -> str:
    """Sign a certificate for a key; the CA's own is named ``ca``."""
    now = datetime.now(UTC)
    subject, issuer = (
        x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, each)]) for each in (name, "ca")
    )
    made = (
        x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - timedelta(minutes=5))
        .not_valid_after(now + timedelta(days=1))
        .add_extension(x509.BasicConstraints(ca=name == "ca", path_length=None), critical=True)
        .add_extension(
            x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]),
            critical=False,
        )
        .sign(CA_KEY, hashes.SHA256())
    )
    return made.public_bytes(serialization.Encoding.PEM).decode()


def certificates(name: str) -> tuple[str, str, str]:
    """Return CA, certificate and private key, as in the directory of ``--log-cert``."""
    key = ec.generate_private_key(ec.SECP256R1())
    private = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    return certificate("ca", CA_KEY), certificate(name, key), private.decode()


@contextlib.contextmanager
def etcd_with_tls(directory: Path) -> Iterator[Etcd]:
    for name, content in zip(("ca", "cert", "key"), certificates("etcd"), strict=True):
        (directory / name).write_text(content)
    with running_etcd(
        *(1, "--client-cert-auth", "--trusted-ca-file", str(directory / "ca")),
        *("--cert-file", str(directory / "cert"), "--key-file", str(directory / "key")),
        scheme="https",
    ) as running:
        yield running


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Etcd]:
    with etcd_with_tls(tmp_path_factory.mktemp("tls")) as running:
        yield running


async def test_a_role_for_the_prefix_is_enough(tmp_path: Path) -> None:
    """Run this with etcd 3.5.30 on the PATH, too: it keeps ``Status`` from such a role."""
    with etcd_with_tls(tmp_path) as etcd:
        files = [
            f"--{flag}={tmp_path / name}"
            for flag, name in (("cacert", "ca"), ("cert", "cert"), ("key", "key"))
        ]
        for command in (
            "user add root --no-password",
            "user add overswarm --no-password",
            "role add swarm",
            "role grant-permission swarm readwrite --prefix test/",
            "user grant-role overswarm swarm",
            "auth enable",
        ):
            etcd.ctl(*files, *command.split())
        with pytest.raises(PreconditionError, match="must be an etcd user whose role"):
            await check_etcd(EtcdAccess.create(etcd.url, certificates("somebody")))
        group = Group(etcd, tmp_path / "managers", snapshot_entries=20)
        group.access = EtcdAccess.create(etcd.url, certificates("overswarm"))
        await check_etcd(group.access)
        try:
            await (await group.start(1)).log.propose(b"a")
            assert (await group.start(2)).machine.applied == [b"a"]
        finally:
            await group.stop()


async def test_managers_use_a_client_certificate(etcd: Etcd, tmp_path: Path) -> None:
    group = Group(etcd, tmp_path, snapshot_entries=20)
    group.access = EtcdAccess.create(etcd.url, certificates("overswarm"))
    try:
        first = await group.start(1)
        await first.log.propose(b"a")
        assert (await group.start(2)).machine.applied == [b"a"]
    finally:
        await group.stop()


async def test_without_a_certificate_the_error_says_why(etcd: Etcd) -> None:
    with pytest.raises(UnavailableError, match="perhaps because it requires TLS"):
        await check_etcd(EtcdAccess.create(etcd.url))


async def test_a_new_certificate_needs_a_new_log(etcd: Etcd) -> None:
    old, new = certificates("old"), certificates("new")
    current = EtcdAccess.create(etcd.url, old).encode()
    assert await prepare_log(etcd.url, old, current) is None
    assert await prepare_log(etcd.url, (), current) is None
    access = await prepare_log(etcd.url, new, current)
    assert access is not None
    assert EtcdAccess.decode(access).certificate == new[1]
    assert await prepare_log(etcd.url, new, access) is None
