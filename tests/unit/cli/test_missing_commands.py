"""A command that exists only under another name says which one to use."""

import re

import click
import pytest

from swarmctl.cli.main import invoke
from swarmctl.cli.tree import swarm

CONTAINER_COMMANDS = ["attach", "detach", "exec", "logs", "ps", "rm", "run", "stop"]


@pytest.fixture
def refusal(capsys):
    """Return the one line with which a command fails."""

    def refusal(*words):
        status = invoke(list(words))
        printed = capsys.readouterr()
        assert (status, printed.out) == (1, "")
        (line,) = printed.err.splitlines()
        return line

    return refusal


@pytest.mark.parametrize("name", CONTAINER_COMMANDS)
@pytest.mark.parametrize("rest", ["", "web", "--help", "--absent=1 -it -- sh"])
def test_a_container_command_names_its_group(refusal, name, rest):
    assert f"'swarm process {name}'" in refusal(name, *rest.split())


def test_remove_is_rm(refusal):
    assert "'swarm process rm'" in refusal("remove", "web")


def test_a_user_of_docker_gets_every_meaning(refusal):
    assert refusal("--host", "ssh://user@absent.invalid", "logs", "web") == (
        "Error: No such command 'logs'. Use 'swarm compose logs' for a project,"
        " 'swarm service logs' for a service, 'docker logs' for a container,"
        " or 'swarm process logs' for a container without an image."
    )


@pytest.mark.parametrize("name", CONTAINER_COMMANDS)
def test_the_suggested_commands_exist(refusal, name):
    context = click.Context(swarm)
    suggested = re.findall(r"'swarm (\w+) (\w+)", refusal(name))
    assert suggested
    for group, command in suggested:
        assert swarm.get_command(context, group).get_command(context, command)


@pytest.mark.parametrize("words", ["scheduler", "scheduler run --service web", "scheduler -h"])
def test_the_scheduler_is_built_in(refusal, words):
    assert "'swarm service update --label-rm overswarm.scheduler" in refusal(*words.split())


def test_completion_after_a_missing_command_is_no_error():
    context = click.Context(swarm, resilient_parsing=True)
    assert swarm.resolve_command(context, ["ps"]) == (None, None, [])


def test_the_old_output_format_is_refused(refusal, monkeypatch):
    """Compatibility with 0.13: it had this format."""
    monkeypatch.setenv("SWARM_OUTPUT", "0.2")
    assert "SWARM_OUTPUT is no longer supported: unset it" in refusal("completion", "bash")
    monkeypatch.setenv("SWARM_OUTPUT", "0.13")
    assert invoke(["completion", "bash"]) == 0
