"""Code for other releases serves only the previous one, and bears the marker that finds it."""

import re
from pathlib import Path

import pytest

from swarm.release import VERSION

ROOT = Path(__file__).parents[2]
FOLDERS = ("agent", "deploy", "manager", "proto", "swarm", "swarmctl", "tests")
SUFFIXES = {".c", ".h", ".js", ".proto", ".py", ".sh", ".yml"}
MARKER = re.compile(r"Compatibility[\s#/]+with[\s#/]+(\d+\.\d+[^:]*):", re.IGNORECASE)


def source_files():
    for folder in FOLDERS:
        for file in (ROOT / folder).rglob("*"):
            is_generated = ROOT / "swarm/api" in file.parent.parents or "node_modules" in file.parts
            if file.suffix in SUFFIXES and not is_generated and file != Path(__file__):
                yield file


def outdated_markers(text, version):
    major, minor, _ = version.split(".")
    return [release for release in MARKER.findall(text) if release != f"{major}.{int(minor) - 1}"]


def test_only_the_previous_release_has_code():
    found = [
        f"{file.relative_to(ROOT)}: {release}"
        for file in source_files()
        for release in outdated_markers(file.read_text(), VERSION)
    ]
    assert found == []


def test_no_module_is_marked_by_its_name():
    assert [file for file in source_files() if file.name.startswith("compat_")] == []


@pytest.mark.parametrize(
    ("text", "version", "outdated"),
    [
        ("# Compatibility with 0.13: a reason", "0.14.0", []),
        ("# Compatibility with 0.13: a reason", "0.15.0", ["0.13"]),
        ("# Compatibility with\n    # 0.9: a reason", "0.14.2", ["0.9"]),
        ("# Compatibility with 0.13 and earlier: a reason", "0.14.0", ["0.13 and earlier"]),
    ],
)
def test_a_new_version_outdates_the_markers(text, version, outdated):
    assert outdated_markers(text, version) == outdated
