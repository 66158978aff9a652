"""The parts of the commands that move dockerd's TLS port."""

import subprocess
from pathlib import Path

import pytest

from swarm.errors import HostError
from swarmctl.migrate.launch import Launch
from swarmctl.migrate.options import Options
from swarmctl.migrate.tls_port import removal, tls_files


def ca_of(flags, settings, **environment):
    launch = Launch(program=Path(), arguments=(), environment=environment, directory=Path("/"))
    return str(tls_files(Options(flags.split(), settings), launch).tlscacert)


def test_the_files_are_found_where_dockerd_looks():
    assert ca_of("--tlsverify --tlscacert etc/ca", {}) == "/etc/ca"
    assert ca_of("", {"tls": True, "tlscacert": "/ca"}) == "/ca"
    assert ca_of("--tls", {}) == "/root/.docker/ca.pem"
    assert ca_of("--tlsverify=true", {}, DOCKER_CERT_PATH="/certs") == "/certs/ca.pem"


@pytest.mark.parametrize(
    ("flags", "settings"),
    [
        ("--tlscacert=/ca", {}),
        ("--tls --tlsverify=false", {}),
        ("--tls", {"tlsverify": False}),
        ("", {"tlsverify": True}),
    ],
)
def test_a_port_without_a_ca_for_its_clients_does_not_move(flags, settings):
    with pytest.raises(HostError, match=r"client certificates|tlscacert"):
        ca_of(flags, settings)


@pytest.mark.parametrize(
    ("address", "before", "after"),
    [
        ("0.0.0.0:2376", "-H fd:// -H tcp://0.0.0.0:2376 --tls", "-H fd://  --tls"),
        ("0.0.0.0:2376", 'OPTS="-H=0.0.0.0:2376"', 'OPTS=""'),
        ("0.0.0.0:2376", "--host \\\n\t'tcp://0.0.0.0:2376'\n", "\n"),
        (":2376", "-H :23760 -H :2376", "-H :23760 "),
        ("[::]:2376", "--host=tcp://[::]:2376 -D", " -D"),
        ("[::]:2376", "[Socket]\nListenStream=2376\n", "[Socket]\n\n"),
        (":2376", "# -H :2376", "# -H :2376"),
    ],
)
def test_only_the_listener_is_removed(address, before, after):
    command = ["sed", "-zE", removal(f"tcp://{address}", before)]
    assert subprocess.check_output(command, input=before, text=True) == after
