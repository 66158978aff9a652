"""The second verification of a client must agree with a new handshake."""

import contextlib
import ssl
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from support.docker.operator_ca import OperatorCa

from swarm.net.tls import load_cert_chain
from swarmctl.engineapi.client_chain import ClientChain

ROOT = OperatorCa()
MIDDLE = OperatorCa(ROOT)
OTHER = OperatorCa()
IS_CA = x509.BasicConstraints(ca=True, path_length=None)
WITH_CHAIN = MIDDLE.issue()
CLIENTS = [ROOT.issue(), WITH_CHAIN, (WITH_CHAIN[0].removesuffix(MIDDLE.pem), WITH_CHAIN[1])]
ELSEWHERE = [x509.DirectoryName(x509.Name.from_rfc4514_string("O=elsewhere"))]
BUNDLES = {
    "root": [ROOT.pem],
    "intermediate": [MIDDLE.pem],
    "both": [ROOT.pem, MIDDLE.pem],
    "other": [OTHER.pem],
    "added": [OTHER.pem, ROOT.pem],
    "renewed": [ROOT.renew(IS_CA)],
    "expired": [ROOT.renew(IS_CA, days=-1)],
    "no CA": [ROOT.renew(x509.BasicConstraints(ca=False, path_length=None))],
    "no intermediates": [ROOT.renew(x509.BasicConstraints(ca=True, path_length=0))],
    "for servers": [ROOT.renew(IS_CA, x509.ExtendedKeyUsage([x509.OID_SERVER_AUTH]))],
    "does not sign": [ROOT.renew(IS_CA, x509.KeyUsage(True, *[False] * 8))],
    "for other names": [ROOT.renew(IS_CA, x509.NameConstraints(ELSEWHERE, None))],
}


def handshake(issued, bundle):
    """Return the client's chain if a server with these CAs admits it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.load_verify_locations(cadata=b"".join(bundle).decode())
    server_ca = OperatorCa()
    load_cert_chain(context, *server_ca.issue(purpose="server"))
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = context.wrap_bio(up, down, server_side=True)
    client = server_ca.client(issued).wrap_bio(down, up, server_hostname="127.0.0.1")
    try:
        for end in (client, server) * 2:
            with contextlib.suppress(ssl.SSLWantReadError):
                end.do_handshake()
    except ssl.SSLCertVerificationError:
        return None
    return ClientChain.of(server)


def der(bundle):
    return {ssl.PEM_cert_to_DER_cert(pem.decode()) for pem in bundle}


@pytest.mark.parametrize("new", BUNDLES)
@pytest.mark.parametrize("old", ["root", "intermediate", "both"])
def test_a_chain_leads_to_the_cas_that_would_admit_it(old, new):
    chains = {client: handshake(client, BUNDLES[old]) for client in CLIENTS}
    assert any(chains.values())
    for client, chain in chains.items():
        if chain:
            is_admitted = handshake(client, BUNDLES[new]) is not None
            assert chain.leads_to(der(BUNDLES[new]), datetime.now(UTC)) is is_admitted


def test_a_certificate_that_has_expired_since_leads_nowhere():
    chain = handshake(ROOT.issue(days=1), [ROOT.pem])
    assert not chain.leads_to(der([ROOT.pem]), datetime.now(UTC) + timedelta(days=2))
