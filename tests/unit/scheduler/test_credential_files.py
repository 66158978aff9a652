"""A client certificate's files, after a trip through another system's editor."""

import pytest

from swarm.errors import HostError
from swarm.scheduler import load_credentials, load_managers

PEM = "-----BEGIN X-----\nAAAA\n-----END X-----\n"


def test_byte_order_marks_and_line_ends(tmp_path):
    for name in ("ca.pem", "cert.pem", "key.pem"):
        (tmp_path / name).write_text(PEM, encoding="utf-8-sig", newline="\r\n")
    (tmp_path / "managers").write_text("192.0.2.1:2377\n", encoding="utf-8-sig", newline="\r\n")
    assert load_credentials(tmp_path).root_pem.splitlines() == PEM.encode().splitlines()
    assert load_managers(tmp_path) == ("192.0.2.1:2377",)
    (tmp_path / "key.pem").write_text("")
    with pytest.raises(HostError, match="is not in PEM format"):
        load_credentials(tmp_path)
