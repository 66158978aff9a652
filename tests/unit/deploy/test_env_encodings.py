"""No service gets a variable that Compose could not decode."""

import json
import os
import re
from pathlib import Path

import pytest

from swarm.errors import InvalidArgumentError
from swarmctl.cli.deploy.compose import Compose
from swarmctl.cli.deploy.selection import Selection

pytestmark = pytest.mark.long

INTERPOLATED = {"environment": {"KEY": "${KEY}"}}


@pytest.fixture(autouse=True)
def _checkout(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read(service, *env_files, **keys):
    project = {"services": {"web": {"image": "x"} | service}, **keys}
    Path("compose.yaml").write_text(json.dumps(project))
    selection = Selection(project_name="shop", env_files=env_files)
    return Compose(selection, f"unix://{os.devnull}").read().services["web"]["environment"]["KEY"]


@pytest.mark.parametrize(
    ("file", "service", "options"),
    [
        (".env", INTERPOLATED, ()),
        ("named.env", INTERPOLATED, ("named.env",)),
        ("own.env", {"env_file": "own.env"}, ()),
    ],
)
def test_a_value_in_another_encoding_is_refused(file, service, options):
    Path(file).write_text("A=1\nKEY=grüß\n", encoding="latin-1")
    with pytest.raises(InvalidArgumentError, match=rf"{re.escape(file)} .* not UTF-8 in line 2"):
        read(service, *options)


def test_a_comment_in_another_encoding_is_accepted():
    Path(".env").write_text("# grüß\nKEY=1\n", encoding="latin-1")
    assert read(INTERPOLATED) == "1"


def test_a_value_may_have_the_replacement_character():
    Path(".env").write_text("KEY=gr\N{REPLACEMENT CHARACTER}\n", encoding="utf-8")
    assert read(INTERPOLATED) == "gr\N{REPLACEMENT CHARACTER}"


def test_a_secret_from_such_a_variable_is_refused():
    Path(".env").write_text("KEY=grüß\n", encoding="latin-1")
    with pytest.raises(InvalidArgumentError, match=r"\.env .* not UTF-8 in line 1"):
        read({"secrets": ["key"]}, secrets={"key": {"environment": "KEY"}})


def test_such_a_variable_from_the_shell_is_refused(monkeypatch):
    monkeypatch.setitem(os.environb, b"KEY", "grüß".encode("latin-1"))
    with pytest.raises(InvalidArgumentError, match=r"the variable KEY .* not UTF-8"):
        read(INTERPOLATED)
