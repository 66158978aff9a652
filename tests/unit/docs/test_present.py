"""The manual describes the current release, and keeps no diary of test runs."""

import re

import pytest
from support import manual

from swarm.release import VERSION

ABOUT_EARLIER_RELEASES = {"platforms.md", "upgrade.md"}
PAGES = [
    page
    for page in manual.PAGES
    if page.is_relative_to(manual.ROOT / "docs") or page.name == "SECURITY.md"
]

DIARY = re.compile(
    r"\b((checked|tried|tested|ran) (only )?once|(was|were) (checked|tried)|not (been )?tried"
    r"|has not been run|load average|on a second run|only one round|busy machine)\b",
    re.IGNORECASE,
)
_NUMBER = r"0\.(?:1[0-3]|[1-9])(?![\d%]|\.\d| ?(s|ms|µs|cores|times|MiB)\b| %| to \d)"
"""A number such as 0.4 that is not a quantity."""
RELEASE = re.compile(
    rf"(?<![\w./-])0\.[1-9]\d?\.\d(?!\d|\.\d)"
    rf"|\b(overswarm|releases?|before|since|with|runs|from) {_NUMBER}"
    rf"|(?<![\w.]){_NUMBER} (or (newer|later|earlier)|nodes?|peers?|managers?)",
    re.IGNORECASE,
)
OTHER_PROJECTS = re.compile(r"\b(raftos|pysyncobj) \d[\d.]*")
"""A version of another project, which is not a release of this one."""


def found(pattern, text):
    words = OTHER_PROJECTS.sub("", " ".join(text.split()))
    return [match[0] for match in pattern.finditer(words)]


def in_pages(pattern, *, except_in):
    return [
        (str(page.relative_to(manual.ROOT)), text)
        for page in PAGES
        if page.name not in except_in
        for text in found(pattern, page.read_text())
    ]


def test_no_page_keeps_a_diary():
    assert in_pages(DIARY, except_in=()) == []


def test_earlier_releases_have_their_own_pages():
    mentions = in_pages(RELEASE, except_in=ABOUT_EARLIER_RELEASES)
    assert [(page, text) for page, text in mentions if text != VERSION] == []


@pytest.mark.parametrize(
    ("pattern", "text", "is_found"),
    [
        (DIARY, "NFS was checked\nonce.", True),
        (DIARY, "The job runs once.", False),
        (RELEASE, "Nodes with 0.4 keep no copies.", True),
        (RELEASE, "It needs 0.5.0.", True),
        (RELEASE, "It needs 0.10.0.", True),
        (RELEASE, "Nodes with 0.10 keep copies.", True),
        (RELEASE, "Nodes with 0.13 keep copies.", True),
        (RELEASE, "A 0.4 peer switches.", True),
        (RELEASE, "It differs from raftos 0.2.6.", False),
        (RELEASE, "It differs from raftos 0.2.6 since 0.5.0.", True),
        (RELEASE, "It waits up to 0.4 s for 10.0.1.2, with Buildx 0.17.", False),
    ],
)
def test_the_patterns(pattern, text, is_found):
    assert bool(found(pattern, text)) == is_found
