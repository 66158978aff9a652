"""The manual's reference pages agree with the code."""

import pkgutil
import re
from pathlib import Path

import click

from swarmctl.cli.tree import swarm

ROOT = Path(__file__).parents[3]
DOCS = ROOT / "docs"
UNITS = {"": 1, " s": 1, " KiB": 1 << 10, " MiB": 1 << 20}


def subcommands(group):
    context = click.Context(group)
    return {name: group.get_command(context, name) for name in group.list_commands(context)}


def test_limits_are_those_of_the_code():
    page = "".join(page.read_text() for page in DOCS.glob("*/*.md"))
    limits = re.findall(r"([\d,]+)( \w+)?<!--([\w.]+)-->", page)
    assert len(limits) == len(re.findall(r"<!--\w", page)) > 0
    documented = {name: int(value.replace(",", "")) * UNITS[unit] for value, unit, name in limits}
    assert documented == {name: pkgutil.resolve_name(name) for name in documented}


def test_every_command_is_listed():
    page = (DOCS / "reference/commands.md").read_text()
    section = page.partition("## Commands and their guides")[2].partition("\n## ")[0]
    assert sorted(re.findall(r"`([\w-]+)`", section)) == sorted(subcommands(swarm))


def test_every_setting_of_a_new_cluster_is_documented():
    page = (DOCS / "reference/configuration.md").read_text()
    options = [option.opts[0] for option in subcommands(swarm)["init"].params]
    assert [option for option in options if f"`{option}`" not in page] == []
