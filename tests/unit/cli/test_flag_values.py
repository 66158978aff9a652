"""Flags accept ``=true`` and ``=false``, and the last value wins, as in Docker."""

import click
import pytest

from swarmctl.cli.services.commands import service


@pytest.mark.parametrize(
    ("flags", "detach"),
    [("--detach --detach=false", False), ("-d --detach=0", False), ("--detach=false -d", True)],
)
def test_the_last_value_wins(flags, detach):
    context = click.Context(service)
    name, command, words = service.resolve_command(context, ["scale", *flags.split(), "a=1"])
    assert command.make_context(name, words, context).params["wait"] is not detach
