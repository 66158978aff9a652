"""Tests of the node's description."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from agent.member.describe import VerifiedCertificate
from swarm.identity.authority import new_key_and_csr, new_root
from swarm.identity.certs import (
    CertificateError,
    Credentials,
    Role,
    certificates_untrusted,
    tls_info,
)

NOW = datetime(2026, 3, 4, 5, 6, 7, tzinfo=UTC)
SECOND = timedelta(seconds=1)


def _credentials() -> Credentials:
    root, (key, csr) = new_root(NOW), new_key_and_csr()
    cert = root.issue(csr, node_id="n" * 25, cluster_id="c" * 25, role=Role.WORKER, now=NOW)
    return Credentials(root_pem=root.cert_pem, cert_pem=cert, key_pem=key)


def test_a_certificate_is_verified_again_only_if_the_result_may_differ() -> None:
    verified, old, new = VerifiedCertificate(), _credentials(), _credentials()
    first = verified.info(old, NOW)
    assert verified.info(old, NOW + SECOND) is first
    assert verified.info(new, NOW) == tls_info(new, NOW) != first
    (leaf,) = certificates_untrusted(new.cert_pem)
    for outside in (leaf.not_valid_before_utc - SECOND, leaf.not_valid_after_utc + SECOND):
        with pytest.raises(CertificateError):
            verified.info(new, outside)
