"""SSH addresses, and what a user is told if one does not work."""

from types import SimpleNamespace

import pytest

from swarm.errors import InvalidArgumentError, PreconditionError
from swarm.release import require_compatible_server
from swarm.ssh.address import Address, address_of
from swarm.ssh.failures import explain
from swarmctl.cli.main import invoke


@pytest.mark.parametrize(
    ("text", "address", "login"),
    [
        ("ssh://shop", Address("shop"), "ssh shop"),
        ("ssh://deploy@shop.example.com/", Address("shop.example.com", "deploy"), None),
        ("ssh://a@corp.example@shop:2222", Address("shop", "a@corp.example", 2222), None),
        ("ssh://root@[2001:db8::1]:22", Address("2001:db8::1", "root", 22), None),
        ("ssh://u@192.0.2.1:65535", Address("192.0.2.1", "u", 65535), "ssh -p 65535 u@192.0.2.1"),
    ],
)
def test_an_address_is_parsed(text, address, login):
    assert address_of(text) == address == address_of(str(address))
    assert login in {None, address.login_command()}


@pytest.mark.parametrize(
    "rest",
    [
        *("", "u@", "-oProxyCommand=x", "u@-F", "-l@shop", "$(id)", "`id`@shop", "a b", "shop\n"),
        *("shop:0", "shop:65536", "shop:ssh", "shop/run/swarm/swarm.sock", "u:hunter2@shop", "::1"),
    ],
)
def test_a_malformed_address_is_refused(rest):
    with pytest.raises(InvalidArgumentError, match="not an SSH address") as caught:
        address_of(f"ssh://{rest}")
    assert "hunter2" not in str(caught.value)


def test_the_option_wins_over_the_variable(monkeypatch):
    monkeypatch.setenv("SWARM_HOST", "ssh://shop")
    assert address_of(None) == Address("shop")
    assert address_of("unix:///run/swarm/swarm.sock") is None


@pytest.mark.parametrize(
    ("status", "lines", "text"),
    [
        (255, ["Host key verification failed."], "is not known: run 'ssh u@shop' once"),
        (
            255,
            ["WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED!", "Host key verification failed."],
            "has changed",
        ),
        (255, ["u@shop: Permission denied (publickey)."], "has refused the login"),
        (255, ["Received disconnect: Too many authentication failures"], "has refused the login"),
        (255, ["ssh: connect to host shop port 22: Permission denied"], "cannot connect to shop"),
        (127, ["bash: line 1: swarm: command not found"], "install Overswarm there"),
        (1, ["Error: No such command 'serve-ssh'."], "upgrade it to 0.13.0"),
        (1, ["This account is currently not available."], "(This account is currently not"),
        (0, [], "has the exit status 0"),
    ],
)
def test_a_failure_of_ssh_is_explained(status, lines, text):
    assert text in explain(Address("shop", "u"), status, lines)


@pytest.mark.parametrize(
    ("server", "remedy"),
    [
        *((version, "") for version in ("0.14.9", "0.15.0", "0.16.1")),
        ("0.13.0", "upgrade the server"),
        ("0.17.0", "upgrade this client to 0.17"),
        ("1.15.0", "upgrade this client to 1.15"),
    ],
)
def test_versions_may_be_one_release_apart(server, remedy):
    try:
        require_compatible_server("shop", server, "0.15.2")
    except PreconditionError as error:
        found = str(error)
    else:
        found = ""
    assert remedy in found
    assert bool(found) == bool(remedy)


@pytest.fixture
def no_ssh(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))


@pytest.mark.parametrize(
    "command", ["daemon", "docker-socket on", "lab up", "migrate check", "process ps"]
)
def test_a_command_for_the_host_itself_says_so(no_ssh, capsys, command):
    assert invoke(["--host", "ssh://u@shop", *command.split()]) == 1
    assert "works only on the host itself: log in with 'ssh u@shop'" in capsys.readouterr().err
    assert invoke(["--host", "ssh://u@shop", *command.split(), "--help"]) == 0


def test_a_hint_at_dockers_client_needs_no_connection(no_ssh, capsys):
    assert invoke(["--host", "ssh://u@shop", "volume", "ls"]) == 1
    assert "docker -H ssh://u@shop/run/swarm/docker.sock" in capsys.readouterr().err


def test_a_command_for_the_host_itself_needs_linux(monkeypatch, capsys):
    monkeypatch.setattr("swarmctl.cli.tree.sys", SimpleNamespace(platform="darwin"))
    assert invoke(["migrate", "status"]) == 1
    assert "needs Linux" in capsys.readouterr().err
