"""The table of Compose keys agrees with Compose's schema and with the manual."""

import json
import re
import shutil
from pathlib import Path

import pytest

from manager.cluster.secrets import MAX_CONFIG, MAX_SECRET
from swarm.errors import HostError
from swarmctl.cli.deploy.compose import Compose
from swarmctl.cli.deploy.selection import Selection
from swarmctl.deploy.files import MAX_BYTES
from swarmctl.deploy.keys import IGNORED, MOOT, NEEDED, REFUSED, SUPPORTED, check_keys
from swarmctl.deploy.model import Report

MANUAL = Path(__file__).parents[3] / "docs/reference/compose.md"


def embedded_schema():
    program = Path(shutil.which("docker-compose")).read_bytes()
    start = program.rindex(b"{", 0, program.index(b'"$id": "compose_spec.json"'))
    text = program[start : start + 1_000_000].decode(errors="replace")
    return json.JSONDecoder().raw_decode(text)[0]


def schema_paths(schema, node, parent=""):
    """Yield the paths of a schema's keys, as deep as the table classifies them."""
    if "$ref" in node:
        _, section, name = node["$ref"].split("/")
        node = schema[section][name]
    for variant in filter(None, [*node.get("oneOf", ()), node.get("items")]):
        yield from schema_paths(schema, variant, parent)
    children = dict(node.get("properties", {}))
    for pattern, child in node.get("patternProperties", {}).items():
        if pattern != "^x-":
            children["*"] = child
    for key, child in children.items():
        path = f"{parent}.{key}".lstrip(".")
        yield path
        if path in SUPPORTED:
            yield from schema_paths(schema, child, path)


@pytest.mark.long
def test_every_key_of_the_schema_is_classified_once():
    classified = [*IGNORED, *MOOT, *NEEDED, *REFUSED]
    for parent, keys in SUPPORTED.items():
        classified += [f"{parent}.{key}".lstrip(".") for key in keys.split()]
    schema = embedded_schema()
    assert sorted(classified) == sorted(set(schema_paths(schema, schema)))


@pytest.mark.parametrize(
    ("heading", "paths"),
    [
        ("Keys that take effect", SUPPORTED["services.*"].split()),
        ("Keys that get a warning", IGNORED),
        ("Keys that take effect", MOOT),
        ("Keys that are an error", [*NEEDED, *REFUSED]),
    ],
)
def test_the_manual_lists_the_keys(heading, paths):
    section = MANUAL.read_text().partition(f"### {heading}\n")[2].partition("\n#")[0]
    named = set(re.findall(r"(\w+)`", section))
    assert {path.rpartition(".")[2] for path in paths} <= named


def test_a_key_of_a_later_compose_is_an_error():
    report = Report()
    check_keys({"services": {"x-web": {"ports": [{"allow": "me"}]}}}, report)
    (error,) = report.errors
    assert error.startswith("services.x-web.ports.allow is unknown")


def test_the_file_limits_are_those_of_the_managers():
    assert MAX_BYTES == {"secret": MAX_SECRET, "config": MAX_CONFIG}


def test_a_missing_or_old_compose_is_explained(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(HostError, match="or newer: install it"):
        Compose(Selection(), "")
    program = tmp_path / "docker-compose"
    program.write_text("#!/bin/sh\necho 1.29.2\n")
    program.chmod(0o755)
    with pytest.raises(HostError, match=r"but this host has 1\.29"):
        Compose(Selection(), "")
