"""Tests of shared options."""

import click
from click.testing import CliRunner

from swarmctl.cli.parsing.options import list_options
from swarmctl.cli.printing.output import ListOptions

ROWS = [{"ID": "1", "Name": "web"}, {"ID": "2", "Name": "db"}]
COLUMNS = {"ID": "ID", "Name": "NAME"}


@click.command()
@list_options("id", "name", no_trunc=True)
def full(options: ListOptions) -> None:
    """List."""
    options.print(
        [*ROWS, {"ID": str(options.no_trunc), "Name": str(dict(options.filters))}], COLUMNS
    )


@click.command()
@list_options(quiet="")
def bare(options: ListOptions) -> None:
    """List."""
    options.print(ROWS, COLUMNS)


def test_filters() -> None:
    shown = CliRunner().invoke(full, ["-f", "name=a", "--filter", "name=b", "--no-trunc"])
    assert shown.output.splitlines()[-1].split(maxsplit=1) == ["True", "{'name': ['a', 'b']}"]


def test_unknown_filter() -> None:
    shown = CliRunner().invoke(full, ["--filter", "colour=red"])
    assert shown.exit_code == 2
    assert "invalid filter 'colour'; use one of: id, name" in shown.output


def test_quiet() -> None:
    assert CliRunner().invoke(full, ["-q"]).output.split() == ["1", "2", "False"]
    shown = CliRunner().invoke(full, ["-q", "--format", "{{.Name}}"])
    assert shown.output.split()[:2] == ["web", "db"]


def test_commands_have_only_the_requested_options() -> None:
    assert CliRunner().invoke(bare, []).output.split() == ["ID", "NAME", "1", "web", "2", "db"]
    for flag in ("-q", "--no-trunc", "--filter"):
        assert CliRunner().invoke(bare, [flag]).exit_code == 2
    assert "provided: id, name" in CliRunner().invoke(full, ["--help"]).output
