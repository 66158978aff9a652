"""Links between pages, and the pages that the source names, lead somewhere."""

import re
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[3]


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


def test_pages_that_the_source_names():
    links = {
        link
        for package in ("agent", "manager", "swarm", "swarmctl")
        for file in ROOT.glob(f"{package}/**/*.py")
        for link in re.findall(r"(?<!/)docs/[\w/-]+\.md(?:#[\w-]+)?", file.read_text())
    }
    assert links
    assert [link for link in links if not exists(link, ROOT / "README.md")] == []
