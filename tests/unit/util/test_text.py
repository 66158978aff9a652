"""Passphrases, tokens, keys and certificates, as people save and paste them."""

from __future__ import annotations

import io
from datetime import UTC, datetime

import pytest

from swarm.errors import HostError, InvalidArgumentError
from swarm.identity.authority import import_root_untrusted, new_root
from swarm.identity.token import JoinToken, new_token
from swarm.identity.unlock import format_unlock_key, parse_unlock_key
from swarm.util import text
from swarm.util.files import read_texts

NOW = datetime.now(UTC)
ROOT = new_root(NOW)
saved_as = pytest.mark.parametrize(
    ("encoding", "end"),
    [("utf-8", "\r\n"), ("utf-8", "\r"), ("utf-8-sig", "\n"), ("utf-16", "\r\n"), ("utf-32", "\n")],
)


@saved_as
def test_first_line(encoding, end):
    file = io.BytesIO(f"{end}caf\u00e9 \u010a au lait {end}more{end}".encode(encoding))
    assert text.first_line(file, "it") == "caf\u00e9 \u010a au lait "


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (b"", "empty"),
        (b"\n \n", "empty"),
        (b"caf\xe9", "UTF-8"),
        (b"x" * text.MAX_LINE, "too long"),
    ],
    ids=["nothing", "blank", "latin-1", "long"],
)
def test_file_without_a_usable_line(data, words):
    with pytest.raises(InvalidArgumentError, match=f"^it .*{words}"):
        text.first_line(io.BytesIO(data), "it")


@pytest.mark.parametrize("form", ["\ufeff{}\r\n", " '{}' ", "\u201c{}\u201d", "{}\u200b\u00a0"])
def test_pasted_token_and_unlock_key(form):
    token, key = new_token(ROOT.cert_pem), bytes(range(32))
    assert JoinToken.parse(form.format(token)) == token
    assert parse_unlock_key(form.format(format_unlock_key(key))) == key


@saved_as
def test_certificate_files(tmp_path, encoding, end):
    def saved(pem):
        lines = ["subject=M\u00fcller", *(f"  {line} " for line in pem.decode().splitlines())]
        return end.join(lines).encode(encoding)

    assert import_root_untrusted(saved(ROOT.cert_pem), saved(ROOT.key_pem), NOW) == ROOT
    (tmp_path / "ca.pem").write_bytes(saved(ROOT.cert_pem * 2))
    assert read_texts(tmp_path, ["ca.pem"]) == (ROOT.cert_pem.decode() * 2,)


def test_certificate_in_another_format_is_named(tmp_path):
    (tmp_path / "ca.pem").write_bytes(b"\x30\x82\x01\x00")
    with pytest.raises(HostError, match=r"ca\.pem is not in PEM format"):
        read_texts(tmp_path, ["ca.pem"])
