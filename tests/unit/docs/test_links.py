"""Links and the paths that the source names lead somewhere, and an index lists every page."""

import re
from functools import cache
from pathlib import Path

import pytest

from deploy.docs.build import CONTRIBUTORS, OPERATORS, navigation

ROOT = Path(__file__).parents[3]
SOURCE_SUFFIXES = {"", ".c", ".go", ".h", ".js", ".proto", ".py", ".sh", ".toml", ".txt", ".yml"}


@cache
def prose(page):
    return re.sub(r"(?ms)^ *```.*?^ *```", "", page.read_text())


def anchors(page):
    headings = re.findall(r"(?m)^#+ (.*)", prose(page))
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def exists(link, page):
    name, _, anchor = link.partition("#")
    target = page.parent / name if name else page
    return target.exists() and (not anchor or anchor in anchors(target))


def test_links_between_pages():
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("deploy/**/*.md")]
    links = [(link, page) for page in pages for link in re.findall(r"]\(([^):]+)\)", prose(page))]
    assert links
    assert [f"{page}: {link}" for link, page in links if not exists(link, page)] == []


def source_files():
    """Yield the source files, except for those that a build generates or downloads."""
    for folder in ("agent", "deploy", "manager", "proto", "swarm", "swarmctl"):
        for file in (ROOT / folder).rglob("*"):
            is_generated = ROOT / "swarm/api" in file.parent.parents or "node_modules" in file.parts
            if file.is_file() and file.suffix in SOURCE_SUFFIXES and not is_generated:
                yield file


def test_pages_that_the_source_names():
    links = [
        (link, file)
        for file in source_files()
        for link in re.findall(r"(?<!/)docs/[\w/-]+\.md(?:#[\w-]+)?", file.read_text())
    ]
    assert {".py", ".proto", ".h", ".yml"} <= {file.suffix for _, file in links}
    assert [f"{file}: {link}" for link, file in links if not exists(link, ROOT / "README.md")] == []


@pytest.mark.parametrize("index", [OPERATORS, CONTRIBUTORS], ids=str)
def test_each_index_lists_its_pages_once(index):
    pages = {page.relative_to(ROOT) for page in ROOT.glob("docs/**/*.md")}
    internal = {page for page in pages if page.parent.name in {"internals", "decisions"}}
    expected = internal if index == CONTRIBUTORS else pages - internal
    entries = [entry for section in navigation(index).values() for entry in section]
    listed = [Path(path) for entry in entries for path in entry.values()]
    assert sorted(page for page in listed if page in pages) == sorted(expected - {index})
