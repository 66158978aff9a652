"""Tests of the node's description."""

from __future__ import annotations

import os
from datetime import UTC, datetime, timedelta

import pytest

from agent.engines.facts import engine_facts
from agent.engines.host import HostEngine
from agent.member.describe import VerifiedCertificate, describe
from swarm.identity.authority import new_key_and_csr, new_root
from swarm.identity.certs import (
    CertificateError,
    Credentials,
    Role,
    certificates_untrusted,
    tls_info,
)
from swarm.linux import capacity
from swarm.model import Resources

NOW = datetime(2026, 3, 4, 5, 6, 7, tzinfo=UTC)
SECOND = timedelta(seconds=1)


def _credentials(now: datetime = NOW) -> Credentials:
    root, (key, csr) = new_root(now), new_key_and_csr()
    cert = root.issue(csr, node_id="n" * 25, cluster_id="c" * 25, role=Role.WORKER, now=now)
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


@pytest.mark.parametrize(
    ("info", "cores", "memory"), [({"NCPU": 3, "MemTotal": 5 << 30}, 3, 5 << 30), ({}, 1, 2 << 30)]
)
def test_a_node_offers_its_engines_resources_or_else_those_of_its_own_container(
    info, cores, memory, monkeypatch, tmp_path
) -> None:
    meminfo = tmp_path / "meminfo"
    meminfo.write_text("MemTotal:        2097152 kB\nMemFree:          100000 kB\n")
    monkeypatch.setattr(capacity, "_MEMINFO", meminfo)
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(allowed)})
    try:
        description = describe(
            "m1",
            _credentials(datetime.now(UTC)),
            host_engine=HostEngine(tmp_path / "no.sock"),
            facts=engine_facts(info, []),
            routes="",
            offer={},
        )
    finally:
        os.sched_setaffinity(0, allowed)
    assert description.resources == Resources(nano_cpus=cores * 10**9, memory_bytes=memory)
