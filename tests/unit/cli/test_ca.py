"""Tests of ``swarm ca``."""

from __future__ import annotations

import hashlib
from datetime import UTC, datetime
from pathlib import Path

import pytest

from swarm.identity.authority import new_root
from swarm.identity.certs import issuer_id
from swarm.model import Cluster, Node, NodeDescription, NodeTLSInfo, RootCA, RootRotation
from swarmctl.cli.admin.ca import rotation_progress
from swarmctl.cli.main import invoke

OLD, NEW = (new_root(datetime.now(UTC)) for _ in range(2))


def cluster(*, rotating: bool) -> Cluster:
    if rotating:
        rotation = RootRotation(ca_cert=NEW.cert_pem)
        return Cluster(id="c", root_ca=RootCA(ca_cert=OLD.cert_pem, root_rotation=rotation))
    return Cluster(id="c", root_ca=RootCA(ca_cert=NEW.cert_pem))


def node(issuer: bytes, root: bytes) -> Node:
    subject, key = issuer_id(issuer)
    info = NodeTLSInfo(trust_root=root, cert_issuer_subject=subject, cert_issuer_public_key=key)
    return Node(id="n", description=NodeDescription(tls_info=info))


def test_rotation_progress() -> None:
    old, half = node(OLD.cert_pem, OLD.cert_pem), node(NEW.cert_pem, OLD.cert_pem)
    new = node(NEW.cert_pem, NEW.cert_pem)
    for rotating, nodes, certificates, roots in (
        (True, [old, half, Node(id="no session yet")], "1/3", "0/3"),
        (True, [half, half], "2/2", "0/2"),
        (False, [half, new], "2/2", "1/2"),
        (False, [new, new], "2/2", "2/2"),
        (False, [new, old], "1/2", "0/2"),
    ):
        lines, done = rotation_progress(cluster(rotating=rotating), nodes)
        assert lines == (
            f"desired root digest: sha256:{hashlib.sha256(NEW.cert_pem).hexdigest()}",
            f"  rotated TLS certificates:  {certificates} nodes",
            f"  rotated CA certificates:   {roots} nodes",
        )
        assert done is (roots == "2/2")


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["--cert-expiry", "2h"], "`--cert-expiry` flag requires the `--rotate` flag"),
        (["--ca-cert", "FILE"], "`--ca-cert` flag requires the `--rotate` flag"),
        (["--rotate", "--ca-cert", "FILE"], "given together"),
        (["--rotate", "--ca-key", "FILE"], "given together"),
        (["--rotate", "--external-ca", "protocol=cfssl,url=https://x"], "not supported"),
        (["--rotate", "--ca-cert", "/none"], "No such file"),
        (["--rotate", "--cert-expiry", "soon"], "not a duration"),
        ([], "cannot connect to the Swarm daemon"),
        (["--rotate"], "cannot connect to the Swarm daemon"),
    ],
)
def test_errors(
    words: list[str], text: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "some.pem"
    file.write_bytes(NEW.cert_pem)
    given = [str(file) if word == "FILE" else word for word in words]
    assert invoke(["--host", f"unix://{tmp_path}/none.sock", "ca", *given]) != 0
    printed = capsys.readouterr()
    assert text in printed.err
    assert printed.err.count("\n") == 1
    assert printed.out == ""
