"""Every ``swarm`` command that a message quotes exists, with its options."""

import ast
import re
from pathlib import Path

import click
import pytest

from swarmctl.cli import tree

ROOT = Path(__file__).parents[3]


def strings(path):
    if path.suffix != ".py":
        yield path.read_text()
        return
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.JoinedStr):
            yield "".join(it.value if isinstance(it, ast.Constant) else "X" for it in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def unknown_words(line):
    command, words = tree.swarm, line.partition(" -- ")[0].split()
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        name = words.pop(0)
        command = command.get_command(click.Context(command), name)
        if command is None:
            return [name] if name.islower() else []  # else a placeholder
    parameters = command.get_params(click.Context(command))
    known = {name for it in parameters for name in (*it.opts, *it.secondary_opts)}
    options = (word.partition("=")[0] for word in words if word.startswith("--"))
    return [option for option in options if option.islower() and option not in known]


@pytest.mark.long
def test_quoted_commands_exist():
    paths = [ROOT / "deploy/monitoring/alerts.yml", *ROOT.glob("swarmctl/ui/static/*.js")]
    for package in ("agent", "manager", "swarm", "swarmctl"):
        paths += (ROOT / package).rglob("*.py")
    lines = {
        line
        for path in paths
        if "'swarm " in path.read_text()
        for text in strings(path)
        for line in re.findall(r"(?<!\w)['`]swarm ([^'`\n]+)['`]", text)
    }
    assert "node promote NODE" in lines
    assert {line: words for line in lines if (words := unknown_words(line))} == {}
