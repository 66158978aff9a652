"""Reads the pages of the manual, and finds their examples by name.

A comment on the line above a code block names it: ``<!-- example: rotate-logs -->``. Names are
unique in the whole manual, so an example can move to another place or page.
"""

from __future__ import annotations

import re
import textwrap
from functools import cache
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("deploy/**/*.md")])


class Block(NamedTuple):
    name: str
    """Empty if the block has no name."""
    language: str
    text: str


def blocks(page):
    """Return the code blocks in the text of a page."""
    found = re.findall(r"(?ms)(?:^ *<!-- example: ([\w-]+) -->\n)?^ *```(\w*)\n(.*?)^ *```$", page)
    return [Block(name, language, textwrap.dedent(text)) for name, language, text in found]


@cache
def named_blocks():
    return [block for page in PAGES for block in blocks(page.read_text()) if block.name]


def example(name):
    """Return the text of the code block with this name."""
    texts = [block.text for block in named_blocks() if block.name == name]
    assert len(texts) == 1, f"the manual has {len(texts)} examples named {name}"
    return texts[0]
