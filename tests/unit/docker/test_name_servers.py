"""The name servers on dockerd's command line and in its configuration file."""

import pytest

from swarm.docker.process import name_servers, startup_settings
from swarm.errors import HostError

DEFAULT = "root/etc/docker/daemon.json"


def process(proc, flags, path, content):
    (proc / "cmdline").write_text("\0".join(["dockerd", *flags.split(), ""]))
    (proc / path).parent.mkdir(parents=True)
    (proc / path).write_text(content)
    return proc


@pytest.mark.parametrize(
    ("flags", "path", "expected"),
    [
        ("--dns-search example.org", DEFAULT, ("192.0.2.1",)),
        ("--config-file /srv/d.json", "root/srv/d.json", ("192.0.2.1",)),
        ("--config-file=d.json", "cwd/d.json", ("192.0.2.1",)),
        ("--dns ::2 --dns=::3,::4", "cwd/unused", ("::2", "::3", "::4")),
        ("", "cwd/unused", ()),
    ],
)
def test_servers_are_read_where_dockerd_reads_them(tmp_path, flags, path, expected):
    assert name_servers(process(tmp_path, flags, path, '{"dns": ["192.0.2.1"]}')) == expected


@pytest.mark.parametrize("content", ["{", '{"dns": 1}', '{"dns": "::1"}', '{"dns": ["name"]}'])
def test_a_malformed_file_is_an_error(tmp_path, content):
    with pytest.raises(HostError):
        name_servers(process(tmp_path, "", DEFAULT, content))


def test_a_file_that_is_newer_than_dockerd_is_not_what_it_started_with(tmp_path):
    proc = process(tmp_path, "", DEFAULT, '{"debug": true}')
    fields = "7 (dockerd) S" + " 0" * 18
    (proc / "stat").write_text(f"{fields} {2**50}")
    assert startup_settings(proc) == {"debug": True}
    (proc / "stat").write_text(f"{fields} 0")
    with pytest.raises(HostError, match="has changed"):
        startup_settings(proc)
