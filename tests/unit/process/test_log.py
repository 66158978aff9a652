"""Tests of the log output."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator

import pytest
import structlog

from swarm.process.log import configure


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture(autouse=True)
def reset_structlog() -> Iterator[None]:
    yield
    structlog.reset_defaults()


@pytest.mark.parametrize("stream", [io.StringIO, Terminal])
def test_tracebacks_have_no_local_variables(stream: type[io.StringIO]) -> None:
    """They may hold join tokens and keys."""
    out = stream()
    configure(stream=out)

    def join(token: str) -> None:
        del token
        raise ValueError("refused")

    try:
        join("SWMTKN-1-" + "secret")
    except ValueError:
        structlog.get_logger().exception("join.failed")
    text = out.getvalue()
    assert "SWMTKN" not in text.replace('join("SWMTKN-1-" + "secret")', "")
    assert "join" in text
    assert "refused" in text


def test_events_are_json_unless_on_a_terminal() -> None:
    out = io.StringIO()
    configure(stream=out)
    structlog.get_logger().info("session.opened", node="n1")
    line = json.loads(out.getvalue())
    assert (line["event"], line["node"], line["level"]) == ("session.opened", "n1", "info")
    assert line["timestamp"].endswith("Z")


def test_names_of_other_nodes_cannot_change_the_terminal() -> None:
    out = Terminal()
    configure(stream=out)
    structlog.get_logger().info("member.joined", name="w1\x1b[2J\nfake")
    assert "w1?[2J?fake" in out.getvalue()


def test_a_full_disk_loses_only_the_line() -> None:
    with io.TextIOWrapper(io.FileIO("/dev/full", "w"), write_through=True) as out:
        with pytest.raises(OSError, match="No space left"):
            out.write("x")
        configure(stream=out)
        structlog.get_logger().warning("node.down")
