"""Passphrases, tokens, keys and certificates, as people save and paste them."""

from __future__ import annotations

import io
from datetime import UTC, datetime

import pytest

from swarm.docker import go_json
from swarm.docker.process import parse_settings
from swarm.errors import HostError, InvalidArgumentError
from swarm.identity.authority import import_root_untrusted, new_root
from swarm.identity.certs import Credentials
from swarm.identity.token import JoinToken, new_token
from swarm.identity.unlock import format_unlock_key, parse_unlock_key
from swarm.net.tls import client_context
from swarm.util import text
from swarm.util.files import read_texts
from swarmctl.cli.deploy.compose_forms import complete

NOW = datetime.now(UTC)
ROOT = new_root(NOW)
saved_as = pytest.mark.parametrize(
    ("encoding", "end"), [("utf-8", "\n"), ("utf-8", "\r\n"), ("utf-8-sig", "\r\n")]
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
        (b"x" * text.MAX_LINE, "too long"),
    ],
    ids=["nothing", "blank", "long"],
)
def test_file_without_a_usable_line(data, words):
    with pytest.raises(InvalidArgumentError, match=f"^it .*{words}"):
        text.first_line(io.BytesIO(data), "it")


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        ("\nhunter\u00e9".encode("latin-1"), "bytes that are not UTF-8 in line 2"),
        (b"\xef\xbb\xbf\n\xe9", "bytes that are not UTF-8 in line 2"),
        ("hunter\n".encode("utf-16"), "bytes that are not UTF-8 in line 1"),
        ("hunter\n".encode("utf-32"), "bytes that are not UTF-8 in line 1"),
        ("hunter\n".encode("utf-16-le"), "a NUL character in line 1, as UTF-16 does"),
        ("\nhunter\n".encode("utf-16-le"), "a NUL character in line 2, as UTF-16 does"),
        ("hunter\n".encode("utf-16-be"), "a NUL character in line 1, as UTF-16 does"),
    ],
)
def test_another_encoding_is_refused_with_its_cause(data, cause):
    with pytest.raises(InvalidArgumentError, match=f"^it has {cause}: save it as UTF-8$"):
        text.first_line(io.BytesIO(data), "it")


@pytest.mark.parametrize("form", ["\ufeff{}\r\n", " '{}' ", "\u201c{}\u201d", "{}\u200b\u00a0"])
def test_pasted_token_and_unlock_key(form):
    token, key = new_token(ROOT.cert_pem), bytes(range(32))
    assert JoinToken.parse(form.format(token)) == token
    assert parse_unlock_key(form.format(format_unlock_key(key))) == key


@saved_as
def test_certificate_files(tmp_path, encoding, end):
    files = {"ca.pem": f"{ROOT.cert_pem.decode()}M\u00fcller\n", "key.pem": ROOT.key_pem.decode()}
    for name, content in files.items():
        (tmp_path / name).write_text(content, encoding=encoding, newline=end)
    certificate, key = map(str.encode, read_texts(tmp_path, files))
    assert certificate.startswith(b"-----BEGIN")
    assert import_root_untrusted(certificate, key, NOW) == ROOT
    context = client_context(Credentials(root_pem=certificate, cert_pem=certificate, key_pem=key))
    assert len(context.get_ca_certs()) == 1


@pytest.mark.parametrize(
    "data", [b"\x30\x82\x01\x00", ROOT.cert_pem.decode().encode("utf-16")], ids=["DER", "UTF-16"]
)
def test_certificate_in_another_format_is_named(tmp_path, data):
    (tmp_path / "ca.pem").write_bytes(data)
    with pytest.raises(HostError, match=r"ca\.pem is not in PEM format: it must be UTF-8"):
        read_texts(tmp_path, ["ca.pem"])


def test_dockers_settings_in_utf_16_are_refused_with_the_cause():
    with pytest.raises(HostError, match=r"daemon\.json .* save it as UTF-8"):
        parse_settings("{}".encode("utf-16").decode(errors="replace"))


def test_a_request_body_is_utf_8():
    assert go_json.parse_untrusted("[1]".encode("utf-8-sig")) == [1]
    with pytest.raises(ValueError, match="send it as UTF-8"):
        go_json.parse_untrusted("[1]".encode("utf-16"))


def test_an_env_file_of_compose_2_24_is_utf_8(tmp_path):
    (tmp_path / "env").write_bytes(b"a.b=caf\xe9")
    project = {"services": {"web": {"env_file": [{"path": str(tmp_path / "env")}]}}}
    with pytest.raises(InvalidArgumentError, match=r"the env_file .*env has .* save it as UTF-8"):
        complete(project, ["web"], lambda *_: {})
