"""The real command line accepts every ``swarm`` command in the manual. None of them is run.

No example needs the switched socket, unless its page is about Docker's own clients.
"""

import re
import shlex

import click
import pytest
from support import manual

from swarm.errors import SwarmError
from swarmctl.cli.missing_commands import ADVICE
from swarmctl.cli.services.spec import new_spec
from swarmctl.cli.tree import swarm

PAGES = [page for page in manual.PAGES if page.name != "CHANGELOG.md"]
ABOUT_EARLIER_RELEASES = {"compatibility.md", "upgrade.md"}
ABOUT_DOCKERS_CLIENTS = (
    "docs/docker-swarm",
    "docs/operations/access.md",
    "docs/operations/tools.md",
)
PROGRAMS = {"python3", "sh", "sleep", "true"}
"""What examples may run without an image. A list, because this host may have nginx too."""

_PLACEHOLDER = re.compile(r"\b[A-Z]+\b|\.\.\.|\$")
_BEFORE_COMMAND = re.compile(r"((sudo|do|then|until|if|time|\w+=\S*) )*(ssh .* )?")
_NEEDS_SWITCHED_SOCKET = re.compile(
    r"(?<![\w/.-])docker +(?:(?:service|stack|node|secret|config|swarm)\b"
    r"|network create .*(?:(?:-d|--driver)[ =]overlay|--scope[ =]swarm))"
)


def in_shell(line):
    """Yield the arguments of each ``swarm`` command in a line of shell."""
    substitution = r"[$<]\(([^()]*)\)"
    for inner in re.findall(substitution, line):
        yield from in_shell(inner)
    if not re.search(r"(?<![\w/.-])swarm ", line):
        return
    lexer = shlex.shlex(re.sub(substitution, "OUTPUT", line), posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    words = []
    for word in [*lexer, ";"]:
        if word and set(word) <= set(";|&<>"):
            start = words.index("swarm") if "swarm" in words else None
            if start is not None and _BEFORE_COMMAND.fullmatch(" ".join([*words[:start], ""])):
                yield words[start + 1 :]
            words = []
        else:
            words.append(word)


def commands(page):
    """Yield the arguments of each command on a page, and whether it is complete."""
    for block in manual.blocks(page):
        text = block.text.replace("\\\n", " ")
        if block.language == "console":
            lines = re.findall(r"(?m)^\w*[$#] (.*)", text)
        else:
            lines = text.splitlines() if block.language in {"sh", "bash"} else []
        yield from ((words, True) for line in lines for words in in_shell(line))
    prose = re.sub(r"(?ms)^ *```.*?^ *```", "", page)
    for span in re.findall(r"`([^`]+)`", prose):
        line = " ".join(span.replace(r"\|", "|").split())
        yield from ((words, False) for words in in_shell(re.sub(r"(?<=\w)\|[\w|]+", "", line)))


def parse(words, *, is_complete):
    """Parse the arguments of a command, and raise an error if the manual should not show it.

    A command that is not complete, such as one in a sentence, may lack arguments and values.
    """
    command, name, context = swarm, "swarm", None
    while True:
        if {"--help", "--version"} & set(words[:1]):
            return
        try:
            context = command.make_context(name, list(words), context)
        except click.exceptions.NoArgsIsHelpError:
            assert not is_complete, "a subcommand is missing"
            return
        except (click.MissingParameter, click.BadOptionUsage):
            if is_complete:
                raise
            return
        except click.BadParameter as error:
            if not _PLACEHOLDER.search(error.message):
                raise
            return
        rest = [*context._protected_args, *context.args]
        if not rest or _PLACEHOLDER.match(rest[0]):
            break
        name, command, words = command.resolve_command(context, rest)
    _check_values(context, words, is_complete=is_complete)


def _check_values(context, words, *, is_complete):
    values = context.params
    path = context.command_path
    if path == "swarm lab exec" and values["argv"][0] == "swarm":
        parse(values["argv"][1:], is_complete=is_complete)
    elif path == "swarm process run":
        _require_program(values["argv"])
    elif path == "swarm service create":
        if values["command"] and not values["image"]:
            _require_program(values["command"])
        if is_complete and not any(map(_PLACEHOLDER.fullmatch, words)):
            flags = {f"--{name.replace('_', '-')}": value for name, value in values.items()}
            new_spec(values["command"], flags | {"--env-file": ()}, lambda _, name: name)


def _require_program(command):
    word = command[0]
    is_program = word in PROGRAMS or word.startswith("/") or word in {"COMMAND", "PROGRAM", "..."}
    assert is_program, f"{word} would be run as a program of the host, and not as an image"


@pytest.fixture(autouse=True)
def _no_files(monkeypatch):
    for kind in (click.File, click.Path):
        monkeypatch.setattr(kind, "convert", lambda _, value, *__: value)


def problems(page, *, allows_removed=False):
    found = []
    for words, is_complete in commands(page):
        if allows_removed and ADVICE.keys() & words[:1]:
            continue
        try:
            parse(words, is_complete=is_complete)
        except (AssertionError, click.ClickException, SwarmError) as error:
            found.append(f"swarm {shlex.join(words)}: {str(error).splitlines()[0]}")
    return found


def test_the_commands_of_the_manual():
    texts = {page: page.read_text() for page in PAGES}
    assert sum(len(list(commands(text))) for text in texts.values()) > 200
    found = [
        f"{page.relative_to(manual.ROOT)}: {problem}"
        for page, text in texts.items()
        for problem in problems(text, allows_removed=page.name in ABOUT_EARLIER_RELEASES)
    ]
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("page", "problem"),
    [
        ("```sh\nswarm service create -p 80:80 \\\n  coturn/coturn\n```", "not as an image"),
        ("```console\nm1$ swarm process run -d nginx\n```", "not as an image"),
        ("```sh\nswarm lab exec w1 -- swarm process run nginx\n```", "not as an image"),
        ("Run `swarm service create\nnginx`.", "not as an image"),
        ("Run `swarm service create IMAGE`.", "not as an image"),
        ("Run `swarm ps -a`.", "No such command"),
        ("Run `swarm node list-all`.", "No such command"),
        ("Run `swarm join --encrypt-networks`.", "No such option"),
        ("```sh\necho x | sudo swarm secret create key\n```", "Missing"),
        ("```sh\ntrue && swarm node ls extra > file\n```", "unexpected extra argument"),
        ("```sh\nid=$(swarm update --cert-expiry 90d)\n```", "not a duration"),
        ("```sh\nswarm service create -p 80:http --image nginx\n```", "http"),
    ],
)
def test_mistakes_are_found(page, problem):
    (found,) = problems(page)
    assert problem in found.partition(": ")[2]


def needing_the_switched_socket(page):
    """Return the commands in a page's code blocks that Docker's own socket would refuse."""
    scripts = [block.text.replace("\\\n", " ") for block in manual.blocks(page)]
    return [command for text in scripts for command in _NEEDS_SWITCHED_SOCKET.findall(text)]


def test_examples_work_without_the_switched_socket():
    allowed = [manual.ROOT / path for path in ABOUT_DOCKERS_CLIENTS]
    assert all(path.exists() for path in allowed)
    found = [
        f"{page.relative_to(manual.ROOT)}: {command}"
        for page in PAGES
        if not any(map(page.is_relative_to, allowed))
        for command in needing_the_switched_socket(page.read_text())
    ]
    assert not found, "\n".join(["write 'swarm' instead of 'docker':", *found])


@pytest.mark.parametrize(
    ("line", "is_found"),
    [
        ("m1$ docker node ls", True),
        ("echo x | sudo docker secret create key -", True),
        ("for s in $(docker stack services -q shop); do :; done", True),
        ("docker network create --attachable \\\n  -d overlay blue", True),
        ("docker network create --config-only lan", False),
        ("docker exec overswarm swarm init", False),
        ("docker compose config", False),
    ],
)
def test_commands_for_the_switched_socket_are_found(line, is_found):
    assert bool(needing_the_switched_socket(f"```sh\n{line}\n```")) == is_found
