"""``daemon.toml``, and how flags override it."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.docker.operator_ca import OperatorCa

from agent import config
from swarm.docker.tls_files import MAX_FILE_SIZE
from swarm.errors import HostError, InvalidArgumentError
from swarmctl.cli.admin.daemon import daemon, docker_socket

TEXT = """\
# Tröllaskagi
hostname = "edge-1"
api-name = [
  "a.example",
  "b.example",
]
share = "/usr"
engine = "unix:///run/other.sock"
replace-docker-socket = true
metrics-addr = "127.0.0.1:9323"
"""
OPTIONS = config.Options(
    hostname="edge-1",
    api_name=("a.example", "b.example"),
    share=(Path("/usr"),),
    engine=Path("/run/other.sock"),
    replace_docker_socket=True,
    metrics_addr="127.0.0.1:9323",
)


@pytest.fixture
def file(tmp_path, monkeypatch):
    path = tmp_path / "daemon.toml"
    monkeypatch.setenv("SWARM_CONFIG", str(path))
    return path


@pytest.fixture
def load(monkeypatch):
    """Return the options that the agent gets from ``swarm daemon`` with these flags."""

    def through_the_command(*flags):
        started = []
        monkeypatch.setattr(os, "execv", lambda _, argv: started.extend(argv[4:]))
        result = CliRunner().invoke(daemon, flags)
        assert result.exit_code == 0, result.output
        return config.load(config.parse_flags(started))

    return through_the_command


def test_every_option_of_the_command_is_a_key_and_is_documented():
    flags = {each.name.replace("_", "-") for each in daemon.params} - {"config", "validate"}
    assert flags == set(config.KEYS) - {"gossip-timing"}
    page = (Path(__file__).parents[3] / "docs/reference/configuration.md").read_text()
    assert [key for key in flags if f"| `{key}` |" not in page] == []


def test_only_a_file_that_was_asked_for_must_exist(file, load):
    assert load() == config.Options()
    with pytest.raises(InvalidArgumentError, match=r"cannot read .*No such file"):
        load("--config", str(file))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_a_file_is_read_however_it_was_saved(file, load, encoding, newline):
    file.write_text(TEXT, encoding=encoding, newline=newline)
    assert load() == OPTIONS


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "latin-1"])
def test_another_encoding_is_refused(file, load, encoding):
    file.write_text('hostname = "\u00e9"' if encoding == "latin-1" else TEXT, encoding=encoding)
    with pytest.raises(InvalidArgumentError, match=f"^{file} .* save it as UTF-8"):
        load()


def test_no_break_spaces_count_only_in_strings(file, load):
    file.write_text('\xa0hostname\xa0=\xa0"a\xa0b"')
    assert load().hostname == "a\xa0b"


def test_outbound_pools(file, load):
    file.write_text('outbound-pool = "10.9.0.1/16"')
    options = load("--outbound-pool6", "fd00:9::/64")
    assert (str(options.outbound_pool), str(options.outbound_pool6)) == (
        "10.9.0.0/16",
        "fd00:9::/64",
    )


def test_flags_win_even_if_they_name_the_default(file, load):
    file.write_text(f'{TEXT}log-level = "debug"')
    flags = ("--log-level=info", "--api-name=c", "--no-replace-docker-socket", "--metrics-addr=")
    options = load(*flags)
    assert (options.log_level, options.api_name, options.hostname) == ("info", ("c",), "edge-1")
    assert (options.replace_docker_socket, options.metrics_addr) == (False, "")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('log_level = "debug"', "line 12: unknown key 'log_level'; did you mean 'log-level'?"),
        ('  "xyz" = 1', "line 12: unknown key 'xyz'; the keys are state-dir, "),
        ("[daemon]", "line 12: unknown table 'daemon'"),
        ('stop-lease = "44s"', "line 12: '44s' is not a duration from 45s to 5m"),
        ('stop-lease = "5m1s"', "line 12: '5m1s' is not a duration from 45s to 5m"),
        ('stop-lease = "90"', "line 12: '90' is not a duration from 45s to 5m"),
        ('log-level = "loud"', "line 12: 'loud' is not one of debug, info"),
        ("api-addr = 2376", "line 12: api-addr must be a string"),
        ('api-addr = "2376"', "line 12: '2376' is not host:port"),
        ('outbound-pool = "fd00::/64"', "line 12: 'fd00::/64' is not an IPv4 subnet"),
        ('outbound-pool = "10.9.0.0/30"', "/24"),
        ('state-dir = "state"', "line 12: state-dir must be an absolute path"),
        ("log-level = debug", "is not valid TOML: Invalid value (at line 12"),
        ('hostname = "twice"', "is not valid TOML: Cannot overwrite a value (at line 12"),
        ("#" * config.MAX_FILE_SIZE, "is larger than 1 MiB"),
    ],
    ids=lambda text: text[:20],
)
def test_a_mistake_is_named_with_its_line(file, load, line, message):
    file.write_text(f"{TEXT}# {line[:50]}\n{line}\n\n")
    with pytest.raises(InvalidArgumentError) as raised:
        load()
    assert str(raised.value).startswith(str(file))
    assert message in str(raised.value)


@pytest.mark.parametrize("is_confined", [True, False])
def test_docker_socket_tries_a_snap_before_it_changes_anything(file, monkeypatch, is_confined):
    snap = file.with_name("snap")
    snap.write_text(f"#!/bin/sh\nexit {int(is_confined)}")
    snap.chmod(0o755)
    file.with_name("docker").symlink_to(snap)
    monkeypatch.setenv("PATH", str(file.parent))
    file.write_text("")
    result = CliRunner().invoke(docker_socket, ["on"])
    assert ("is a snap" in str(result.exception)) == is_confined
    assert (not file.read_text()) == is_confined


def test_docker_socket_changes_only_its_key(file):
    file.write_text(TEXT, encoding="utf-8-sig", newline="\r\n")
    result = CliRunner().invoke(docker_socket, ["off"])
    assert "Restart the daemon" in result.output
    assert file.read_text() == TEXT.replace("true", "false")


@pytest.mark.parametrize(
    ("name", "content", "error"),
    [
        ("tlscacert", lambda: b"", "must contain CA certificates"),
        ("tlscacert", lambda: bytes(MAX_FILE_SIZE + 1), "larger than 1 MiB"),
        ("tlscert", lambda: OperatorCa().pem, "key values mismatch"),
        ("tlskey", lambda: b"-----BEGIN ENCRYPTED PRIVATE KEY-----", "without a passphrase"),
    ],
)
def test_a_bad_tls_file_fails_the_validation_but_not_the_start(file, load, name, content, error):
    files = OperatorCa().write_server_files(file.parent)
    file.write_text("".join(f'api-{key} = "{path}"\n' for key, path in files._asdict().items()))
    assert load("--validate").api_tls == files
    getattr(files, name).write_bytes(content())
    assert load().api_tls == files
    with pytest.raises(HostError, match=error):
        load("--validate")


def test_an_address_in_dockerds_spelling_gets_the_right_one(file, load):
    with pytest.raises(InvalidArgumentError, match=r"without a scheme: 0\.0\.0\.0:2376"):
        load("--api-addr=tcp://0.0.0.0:2376")


def test_there_is_no_tls_port_without_a_ca_for_its_clients(file, load):
    with pytest.raises(InvalidArgumentError, match="set api-tlscacert too"):
        load("--api-tlscert=cert.pem", "--api-tlskey=key.pem")


def test_choices_may_have_any_letter_case(file, load):
    file.write_text('log-level = "DEBUG"\ngossip-timing = "Local"')
    assert (load().log_level, load().gossip_timing) == ("debug", "local")
