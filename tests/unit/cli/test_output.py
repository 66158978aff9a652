"""Tests of the output formats."""

from __future__ import annotations

import json

import pytest

from swarmctl.cli.printing.output import (
    Labels,
    ago,
    harmless,
    print_list,
    print_objects,
    print_properties,
    rfc3339,
    short_image,
    show_ports,
    timestamp,
)
from swarmctl.text import natural

ROWS = [{"ID": "abc", "Name": "w2", "Up": True}, {"ID": "d", "Name": "w10", "Up": False}]
COLUMNS = {"ID": "NETWORK ID", "Name": "NAME"}


def test_table(capsys: pytest.CaptureFixture[str]) -> None:
    print_list(ROWS, COLUMNS, form="table")
    assert capsys.readouterr().out == "NETWORK ID   NAME\nabc          w2\nd            w10\n"


def test_names_from_other_nodes_cannot_control_the_terminal(
    capsys: pytest.CaptureFixture[str],
) -> None:
    print_list([{"Name": "w1\x1b[2J\nm1"}], {"Name": "NAME"}, form="table")
    print_properties([("Error", "one\x1b[2J\ntwo")])
    assert capsys.readouterr().out == "NAME\nw1?[2J?m1\nError: one?[2J\ntwo\n"


def test_only_colours_of_other_nodes_reach_the_terminal() -> None:
    """A container could, for example, write into the clipboard or answer for the user."""
    coloured = "\x1b[1;31merror\x1b[0m:\t20 \u20ac\r\n".encode()
    assert harmless(coloured) == coloured
    attacks = (
        b"\x1b]52;c;cm0gLXJm\x07",
        b"\x1b[2J",
        b"\x1b[6n",
        b"\x9b5n\xc2\x9b5n",
        b"a\x08b\x1b",
    )
    assert [harmless(each) for each in attacks] == [
        b"?]52;c;cm0gLXJm?", b"?[2J", b"?[6n", b"\x9b5n?5n", b"a?b?"
    ]  # fmt: skip


def test_templates_cannot_control_the_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for is_terminal, shown in ((True, "w1?[2J\n"), (False, "w1\x1b[2J\n")):
        monkeypatch.setattr("sys.stdout.isatty", lambda value=is_terminal: value)
        print_list([{"Name": "w1\x1b[2J"}], {}, form="{{.Name}}")
        assert capsys.readouterr().out == shown


def test_quiet(capsys: pytest.CaptureFixture[str]) -> None:
    print_list(ROWS, COLUMNS, form="table", quiet="ID")
    assert capsys.readouterr().out == "abc\nd\n"


def test_json(capsys: pytest.CaptureFixture[str]) -> None:
    print_list(ROWS, COLUMNS, form="json")
    assert [json.loads(line) for line in capsys.readouterr().out.splitlines()] == ROWS


def test_templates(capsys: pytest.CaptureFixture[str]) -> None:
    print_list(ROWS, COLUMNS, form="{{.Name}}={{.Up}}")
    assert capsys.readouterr().out == "w2=true\nw10=false\n"
    print_list(ROWS, COLUMNS, form=r"table {{.Name}}\t{{.ID}}")
    assert capsys.readouterr().out == "NAME   NETWORK ID\nw2     abc\nw10    d\n"


def test_tables_have_plain_headings_and_single_labels(capsys: pytest.CaptureFixture[str]) -> None:
    rows = [{"Name": "web", "Labels": Labels({"org.team-name": "a,b"})}]
    print_list(rows, {}, form=r'table{{truncate .Name 2}}\t{{.Label "org.team-name"}}')
    assert capsys.readouterr().out == "NAME   team name\nwe     a,b\n"


@pytest.mark.parametrize(
    ("image", "shown"),
    [
        ("docker.io/library/nginx:1@sha256:ab", "nginx:1"),
        ("docker.io/library/a/b:1", "library/a/b:1"),
        ("host:5000/a@sha256:ab", "host:5000/a@sha256:ab"),
        ("/opt/a:b@c", "/opt/a:b@c"),
    ],
)
def test_short_images(image: str, shown: str) -> None:
    assert short_image(image) == shown


def test_objects(capsys: pytest.CaptureFixture[str]) -> None:
    print_objects(ROWS, form="")
    assert json.loads(capsys.readouterr().out) == ROWS
    print_objects(ROWS, form="{{.ID}}")
    assert capsys.readouterr().out == "abc\nd\n"


def test_natural_order() -> None:
    assert sorted(["w10", "w2", "m1"], key=natural) == ["m1", "w2", "w10"]


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0.2, "Less than a second"),
        (1, "1 second"),
        (59, "59 seconds"),
        (61, "About a minute"),
        (600, "10 minutes"),
        (3700, "About an hour"),
        (7300, "2 hours"),
        (86_400 * 3, "3 days"),
        (86_400 * 20, "2 weeks"),
        (86_400 * 100, "3 months"),
        (86_400 * 800, "2 years"),
    ],
)
def test_ago(seconds: float, text: str) -> None:
    assert ago(seconds) == text


def test_rfc3339() -> None:
    assert rfc3339(0) == "1970-01-01T00:00:00Z"
    assert rfc3339(1_500_000_000) == "1970-01-01T00:00:01.5Z"
    assert rfc3339(None) == "0001-01-01T00:00:00Z"


def test_timestamps() -> None:
    assert timestamp("1970-01-01T00:00:01.5Z") == 1_500_000_000
    assert timestamp("1970-01-01T00:00:01.000001999Z") == 1_000_001_000
    assert timestamp("0001-01-01T00:00:00Z") < 0


def test_consecutive_ports_are_shown_as_a_range() -> None:
    ports = [
        {"Protocol": protocol, "TargetPort": target, "PublishedPort": port, "PublishMode": mode}
        for protocol, port, target, mode in (
            ("udp", 53, 53, "ingress"),
            ("tcp", 8001, 81, "ingress"),
            ("tcp", 8000, 80, "ingress"),
            ("tcp", 8002, 82, "ingress"),
            ("tcp", 9, 9, "host"),
        )
    ]
    assert show_ports(ports, "ingress") == "*:8000-8002->80-82/tcp, *:53->53/udp"
    assert show_ports(ports, "host") == "*:9->9/tcp"
    assert show_ports((), "host") == ""
