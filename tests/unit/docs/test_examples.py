"""The manual has the examples that tests run, many of which are too slow for every change."""

import re

import pytest
from support import manual


def test_each_named_example_is_used_and_each_used_one_exists():
    sources = [file.read_text() for file in (manual.ROOT / "tests").rglob("*.py")]
    used = {
        name
        for source in sources
        if "support.manual import" in source
        for name in re.findall(r"""\bexample\(["']([\w-]+)["']\)""", source)
    }
    assert sorted(block.name for block in manual.named_blocks()) == sorted(used)


def test_every_name_stands_directly_above_a_code_block():
    pages = "".join(page.read_text() for page in manual.PAGES)
    names = re.findall(r"(?m)^ *<!-- *example: *(\S+)", pages)
    assert names == [block.name for block in manual.named_blocks()]


def test_blocks_have_their_own_names_and_no_indentation():
    page = "```sh\na\n```\n\n1. Then:\n\n   <!-- example: b -->\n   ```ini\n   b\n    c\n   ```\n"
    assert manual.blocks(page) == [("", "sh", "a\n"), ("b", "ini", "b\n c\n")]


def test_an_unknown_name_is_reported():
    with pytest.raises(AssertionError, match="0 examples named no such name"):
        manual.example("no such name")
