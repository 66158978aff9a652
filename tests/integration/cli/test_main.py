"""Tests of errors, exit codes and option values, without a daemon."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import click
import pytest

from swarmctl.cli.main import invoke
from swarmctl.cli.networking.network import ipam_configs
from swarmctl.cli.parsing.options import DURATION, KEY_VALUE, parse_filters
from swarmctl.cli.tree import swarm


@pytest.fixture
def no_daemon(tmp_path: Path) -> str:
    return f"unix://{tmp_path}/none.sock"


@pytest.mark.parametrize(
    ("arguments", "exit_code", "message"),
    [
        (["node", "ls"], 1, "cannot connect to the Swarm daemon"),
        (
            ["process", "run", "--network", "n", "--", "true"],
            125,
            "cannot connect to the Swarm daemon",
        ),
        (["process", "run", "--", "true"], 125, "cannot connect to the Swarm daemon"),
        (["process", "run", "--gpus", "all", "true"], 125, "Use 'docker run --network NAME'"),
        (["process", "exec", "--privileged", "c", "true"], 125, "docker.sock exec ..."),
        (["process", "exec", "c", "true"], 125, "cannot connect to the Swarm daemon"),
        (["node", "ls", "--frob"], 125, "No such option"),
        (["network", "create"], 1, "Missing argument"),
        (["volume", "ls"], 1, "Use Docker's client: docker -H unix://"),
        (["service", "create", "--isolation", "process"], 125, "docker.sock service create ..."),
        (["service", "create", "httpd", "-f"], 125, "put '--' before the command"),
        (["process", "run", "--privileged", "true"], 125, "Use 'docker run --network NAME'"),
        (["network", "create", "--attachable=true", "--internal=false", "n"], 1, "cannot connect"),
        (["update", "--autolock"], 1, "cannot connect"),
        (["frob"], 1, "No such command"),
        (["init", "--data-path-port", "80"], 125, "not between 1024 and 49151"),
        (["init", "--log-cert", "/"], 1, "--log-cert needs --log"),
        (["update", "--log-cert", "/", "--log", "raft"], 1, "--log-cert needs --log"),
        (["node", "ls", "--filter", "color=red"], 125, "invalid filter 'color'"),
        (["network", "create", "n", "--gateway", "10.0.0.1"], 125, "is not in any --subnet"),
        (["process", "attach", "--network", "n"], 1, "specify either --netns or --pid"),
        (["node", "list"], 1, "cannot connect to the Swarm daemon"),
        (["network", "remove", "n"], 1, "cannot connect to the Swarm daemon"),
        (["network", "prune", "-f", "--filter", "until=soon"], 125, "is not a duration"),
        (["network", "prune", "-f", "--filter", "until=1h"], 1, "cannot connect to the Swarm"),
    ],
)
def test_errors_are_one_line_with_dockers_exit_code(
    arguments: list[str],
    exit_code: int,
    message: str,
    no_daemon: str,
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert invoke(["--host", no_daemon, *arguments]) == exit_code
    printed = capsys.readouterr()
    assert message in printed.err
    assert printed.err.startswith("Error: ")
    assert printed.err.count("\n") == 1
    assert printed.out == ""


def test_host_must_be_a_unix_socket(capsys: pytest.CaptureFixture[str]) -> None:
    assert invoke(["--host", "tcp://127.0.0.1:2375", "info"]) == 1
    assert "use unix:///path" in capsys.readouterr().err


def test_every_command_has_help() -> None:
    context = click.Context(swarm)

    def check(command: click.Command) -> None:
        assert command.help, command.name
        if isinstance(command, click.Group):
            for name in command.list_commands(context):
                found = command.get_command(context, name)
                assert found is not None
                check(found)

    check(swarm)


@pytest.mark.parametrize(
    ("text", "nanoseconds"),
    [("2160h0m0s", 7_776_000 * 10**9), ("1m30s", 90 * 10**9), ("1.5s", 1_500_000_000), ("0", 0)],
)
def test_durations(text: str, nanoseconds: int) -> None:
    assert DURATION.convert(text, None, None) == nanoseconds


@pytest.mark.parametrize("text", ["", "90", "h", "1d", "1s garbage"])
def test_invalid_durations(text: str) -> None:
    with pytest.raises(click.BadParameter, match="not a duration"):
        DURATION.convert(text, None, None)


def test_key_values_and_filters() -> None:
    for text, pair in (
        ("encrypted", ("encrypted", "")),
        ("mtu=1400", ("mtu", "1400")),
        ("a=b=c", ("a", "b=c")),
    ):
        assert KEY_VALUE.convert(text, None, None) == pair
    with pytest.raises(click.BadParameter):
        KEY_VALUE.convert("=x", None, None)
    assert parse_filters(["name=a", "name=b"], known={"name"}) == {"name": ["a", "b"]}


def test_host_bits_of_subnets_and_ranges_are_ignored() -> None:
    configs = ipam_configs(["10.5.0.1/24"], ["10.5.0.130/25"], [], [])
    assert configs == [{"Subnet": "10.5.0.0/24", "IPRange": "10.5.0.128/25"}]


def test_stack_runs_docker_against_the_daemon(tmp_path: Path, no_daemon: str) -> None:
    command = [
        sys.executable,
        "-m",
        "swarmctl.cli.main",
        "--host",
        no_daemon,
        "stack",
        "ls",
        "--format",
        "json",
    ]
    environment = {"PATH": os.environ["PATH"], "DOCKER_CONTEXT": "other", "HOME": str(tmp_path)}
    shown = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert f"{tmp_path}/docker.sock" in shown.stderr
    shown = subprocess.run(
        command, env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=False
    )
    assert "stacks need the docker command" in shown.stderr


def test_ipam_options_are_assigned_to_subnets() -> None:
    configs = ipam_configs(
        ["10.5.0.0/16", "2001:db8:5::/64"],
        ["10.5.1.0/24"],
        ["10.5.0.1", "2001:db8:5::1"],
        [("printer", "10.5.0.9")],
    )
    first, second = configs
    assert first == {
        "Subnet": "10.5.0.0/16",
        "IPRange": "10.5.1.0/24",
        "Gateway": "10.5.0.1",
        "AuxiliaryAddresses": {"printer": "10.5.0.9"},
    }
    assert second == {"Subnet": "2001:db8:5::/64", "Gateway": "2001:db8:5::1"}


@pytest.mark.parametrize(
    ("subnets", "ranges", "gateways", "message"),
    [
        (["10.0.0.0/24", "10.0.0.0/25"], [], [], "overlaps"),
        (["10.0.0.0/24"], ["10.0.1.0/28"], [], "is not in any --subnet"),
        (["10.0.0.0/24"], [], ["10.0.0.1", "10.0.0.2"], "two gateways"),
        (["10.0.0.0/24"], ["10.0.0.0/28", "10.0.0.32/28"], [], "two ranges"),
    ],
)
def test_contradictory_ipam_options(
    subnets: list[str], ranges: list[str], gateways: list[str], message: str
) -> None:
    with pytest.raises(click.BadParameter, match=message):
        ipam_configs(subnets, ranges, gateways, [])


SLOW = {"click", "dataclasses", "inspect", "pathlib"}


def test_simple_commands_import_little(monkeypatch) -> None:
    """Otherwise ``swarm node ls`` would take much longer than ``docker node ls``."""
    monkeypatch.delenv("COVERAGE_PROCESS_CONFIG", raising=False)  # coverage has its own imports
    host = {"SWARM_HOST": "unix:///nowhere/swarm.sock"}
    code = (
        "import sys; from swarmctl.cli.main import invoke; "
        "print(invoke(sys.argv[1:]), *sys.modules)"
    )
    for words in (("node", "ls"), ("service", "ps", "web"), ("network", "inspect", "blue")):
        shown = subprocess.run(
            [sys.executable, "-c", code, *words],
            env={**os.environ, **host},
            capture_output=True,
            text=True,
            check=True,
        )
        status, *loaded = shown.stdout.split()
        assert status == "1"
        assert "cannot connect to the Swarm daemon at unix:///nowhere" in shown.stderr
        assert not SLOW & set(loaded)


HEAVY = {"aiohttp", "asyncio", "google", "grpc", "rich", "ssl", "structlog"}


@pytest.mark.parametrize(
    "module",
    [
        "admin.node",
        "compose.listing",
        "compose.logs",
        "networking.network",
        "services.commands",
        "services.logs",
        "services.edit",
        "services.secrets_configs",
    ],
)
def test_commands_for_the_cluster_start_without_large_libraries(module: str) -> None:
    """They would take longer than the commands themselves."""
    code = f"import sys, swarmctl.cli.main, swarmctl.cli.{module}; print(*sys.modules)"
    loaded = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )
    assert not HEAVY & set(loaded.stdout.split())


def test_a_deployment_starts_without_libraries_that_it_may_not_need() -> None:
    code = "import sys, swarmctl.cli.deploy.deployment; print(*sys.modules)"
    loaded = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )
    assert not {"cryptography", "pyroute2"} & set(loaded.stdout.split())


def test_a_command_ends_although_a_thread_of_grpc_has_a_lock(no_daemon: str) -> None:
    """Python stops threads abruptly on exit, and a stream's finalizer needs their lock."""
    program = """
import threading, grpc
from swarmctl.cli.main import main

channel = grpc.insecure_channel("unix:/nowhere")
stream = channel.unary_stream("/a/b")(b"")
stream.exception()
thread = threading.Thread(target=stream._state.condition.acquire)
thread.start()
thread.join()
main()
"""
    command = [sys.executable, "-c", program, "--host", no_daemon, "process", "exec", "c", "true"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=20)
    assert done.returncode == 125
    assert "cannot connect to the Swarm daemon" in done.stderr
