"""The help is complete, and its examples and defaults are true."""

import re
import shlex

import click
import pytest

from agent.config import Options
from swarmctl.cli.tree import swarm


def walk(context):
    yield context.command_path, context
    if isinstance(group := context.command, click.Group):
        for name in group.list_commands(context):
            command = group.get_command(context, name)
            yield from walk(click.Context(command, context, name, **command.context_settings))


@pytest.fixture(scope="module")
def contexts():
    return dict(walk(click.Context(swarm, info_name="swarm", **swarm.context_settings)))


def squeezed(text):
    return "".join(text.split())


def test_every_command_is_listed_with_its_whole_summary(contexts):
    for context in contexts.values():
        if context.parent:
            row = context.info_name + context.command.get_short_help_str(1000)
            assert squeezed(row) in squeezed(context.parent.get_help())


@pytest.mark.parametrize("name", ["swarm service create", "swarm service update"])
def test_every_option_of_a_service_has_a_heading(contexts, name):
    grouped = contexts[name].get_help().partition("Other options:")[0]
    options = [param for param in contexts[name].command.params if isinstance(param, click.Option)]
    listed = re.findall(r"(?m)^  (?:-\w, )?(--[\w-]+)", grouped)
    assert sorted(listed) == sorted(option.opts[-1] for option in options)


def test_examples_use_commands_and_options_that_exist(contexts):
    texts = "\n".join(context.get_help() for context in contexts.values())
    examples = re.findall(r"(?m)^    (swarm .*)", texts)
    assert len(examples) > 10
    for example in examples:
        name = max((name for name in contexts if f"{example} ".startswith(f"{name} ")), key=len)
        context = contexts[name]
        words = shlex.split(example.removeprefix(name), comments=True)
        assert context.command.make_parser(context).parse_args(words)[1] == [], example


def test_the_daemons_switches_show_their_real_defaults(contexts):
    context = contexts["swarm daemon"]
    for param in (param for param in context.command.params if param.secondary_opts):
        (default,) = param.opts if getattr(Options(), param.name) else param.secondary_opts
        assert re.findall(r"default: ([\w-]+)", param.get_help_record(context)[1]) == [default[2:]]


@pytest.mark.parametrize("name", ["swarm service create", "swarm service update"])
def test_arguments_are_not_listed_as_options(contexts, name):
    _, _, others = contexts[name].get_help().partition("Other options:")
    assert re.findall(r"(?m)^  (?:-h, )?(\S+)", others) == ["--help"]


def test_no_option_shows_two_defaults(contexts):
    for name, context in contexts.items():
        for param in context.command.params:
            _, text = param.get_help_record(context) or ("", "")
            assert not ("(default" in text and "[default" in text), (name, text)


def test_the_first_screen_has_the_common_commands():
    context = click.Context(swarm, info_name="swarm", terminal_width=78)
    screen = "\n".join(context.get_help().splitlines()[:23])
    assert re.findall(r"(?m)^  (\w+)  ", screen) == [
        *("deploy", "compose", "service", "stack", "network", "node"),
        *("init", "join", "migrate", "doctor", "ui"),
    ]


def test_no_option_shows_the_name_of_a_python_type_or_an_empty_default(contexts):
    for name, context in contexts.items():
        vague = r'--[\w-]+ (?:TEXT|INTEGER|FLOAT|_?[A-Z]+_[A-Z_]+)\b|default:\s+""'
        assert re.findall(vague, context.get_help()) == [], name


def test_only_commands_are_shown_as_commands(contexts):
    options = re.findall(r"(--[\w-]+) COMMAND", contexts["swarm service update"].get_help())
    assert options == ["--args", "--entrypoint", "--health-cmd"]
