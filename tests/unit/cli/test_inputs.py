"""Environment files as people save them."""

import click
import pytest

from swarmctl.cli.parsing.inputs import MAX_ENV_FILE, environment


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_encodings_and_line_ends(tmp_path, monkeypatch, encoding, newline):
    monkeypatch.setenv("MINE", "1")
    lines = ["A=é=1", "", "  # comment", '\tB="x" # y ', "MINE ", "NOT_SET_ANYWHERE", "C="]
    (tmp_path / "env").write_bytes(newline.join(lines).encode(encoding))
    assert environment([str(tmp_path / "env")], []) == ["A=é=1", 'B="x" # y ', "MINE=1", "C="]


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"A=1\nexport B=hunter2", "env:2: write NAME=VALUE"),
        (b"A = hunter2", "env:1: write NAME=VALUE"),
        (b"=hunter2", "env:1: write NAME=VALUE"),
        (b"\nA=hunter2\xe9", "env has bytes that are not UTF-8 in line 2"),
        ("A=hunter2".encode("utf-16"), "env has bytes .* save it as UTF-8"),
        ("A=hunter2".encode("utf-16-le"), "env has a NUL .* save it as UTF-8"),
        (b"A=hunter2\0", "NUL"),
        pytest.param(b"#" * (MAX_ENV_FILE + 1), "larger than", id="large"),
    ],
)
def test_errors_name_the_line_but_not_the_value(tmp_path, data, message):
    (tmp_path / "env").write_bytes(data)
    with pytest.raises(click.BadParameter, match=message) as refusal:
        environment([str(tmp_path / "env")], [])
    assert "hunter2" not in str(refusal.value)


def test_what_a_shell_would_remove_is_kept_with_a_warning(tmp_path, capsys):
    lines = ['A="x"', "B=x ", "C=x # note", "D=x#y 'z'"]
    (tmp_path / "env").write_text("\n".join(lines))
    assert environment([str(tmp_path / "env")], []) == lines
    said = capsys.readouterr().err.replace(": edit the line unless you mean that", "")
    assert [line.partition("env:")[2] for line in said.splitlines()] == [
        "1: the value of A includes its quotes",
        "2: the value of B includes the spaces at its end",
        "3: the value of C includes the text after '#'",
    ]
