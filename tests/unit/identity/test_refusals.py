"""The CA refuses unsafe roots, and certificate requests that are weak or forged."""

from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding

from swarm.errors import SwarmError
from swarm.identity import authority
from swarm.identity.certs import MAX_PEM

NOW = datetime(2026, 3, 4, tzinfo=UTC)
ROOT = authority.new_root(NOW)
OTHER_ROOT = authority.new_root(NOW)
NAME = x509.Name.from_rfc4514_string("CN=root")


def self_signed(key, constraints):
    """Return a self-signed certificate and its key as PEM."""
    end = NOW + timedelta(days=999)
    builder = x509.CertificateBuilder(NAME, NAME, key.public_key(), 1, NOW, end)
    if constraints:
        builder = builder.add_extension(constraints, critical=True)
    certificate = builder.sign(key, hashes.SHA256())
    return certificate.public_bytes(Encoding.PEM), authority.key_pem_of(key)


def signing_request(key):
    return x509.CertificateSigningRequestBuilder(NAME).sign(key, hashes.SHA256())


def test_a_request_with_a_forged_signature_is_refused():
    genuine = signing_request(ec.generate_private_key(ec.SECP256R1()))
    altered = x509.load_der_x509_csr(genuine.public_bytes(Encoding.DER).replace(b"root", b"evil"))
    assert authority.csr_key_untrusted(genuine.public_bytes(Encoding.PEM)) == genuine.public_key()
    with pytest.raises(SwarmError, match="not signed by its own key"):
        authority.csr_key_untrusted(altered.public_bytes(Encoding.PEM))


def test_a_weak_key_is_refused_in_a_request_and_in_a_root():
    key = rsa.generate_private_key(65537, 1024)
    with pytest.raises(SwarmError, match="RSA with 1024 bits"):
        authority.csr_key_untrusted(signing_request(key).public_bytes(Encoding.PEM))
    with pytest.raises(SwarmError, match="RSA with 1024 bits"):
        authority.import_root_untrusted(*self_signed(key, x509.BasicConstraints(True, None)), NOW)


def test_a_root_without_basic_constraints_is_refused():
    key = ec.generate_private_key(ec.SECP256R1())
    with pytest.raises(SwarmError, match="not a self-signed CA"):
        authority.import_root_untrusted(*self_signed(key, None), NOW)


@pytest.mark.parametrize(
    ("certificate", "key", "error"),
    [
        (ROOT.cert_pem + OTHER_ROOT.cert_pem, ROOT.key_pem, "multiple certificates"),
        (ROOT.cert_pem, b"x" * (MAX_PEM + 1), "larger than"),
        (ROOT.cert_pem, ROOT.cert_pem, "cannot be used"),
    ],
    ids=["two roots", "huge key", "certificate as key"],
)
def test_unusable_files_are_refused_as_a_root(certificate, key, error):
    with pytest.raises(SwarmError, match=error):
        authority.import_root_untrusted(certificate, key, NOW)
