"""Names for services that are created without one."""

from __future__ import annotations

import secrets
from collections.abc import Container
from typing import Final

_ADJECTIVES: Final = """
    agile amber bold brave bright brisk calm clever cosmic crisp eager fancy gentle golden happy
    jolly keen lively lucid mellow merry nimble noble patient proud quiet rapid serene steady sunny
    swift witty
""".split()  # noqa: SIM905  # shorter than a list
_ANIMALS: Final = """
    albatross anchovy auk bee bunting cicada crane cricket curlew dolphin dunlin finch firefly
    gannet heron herring ibis krill lapwing lark linnet mackerel martin monarch plover puffin
    sardine siskin sparrow starling tern wren
""".split()  # noqa: SIM905


def random_name() -> str:
    """Return a name such as ``nimble_starling``."""
    return f"{secrets.choice(_ADJECTIVES)}_{secrets.choice(_ANIMALS)}"


def unused_name(stem: str, taken: Container[str]) -> str:
    """Return ``stem``, appending a number if that name is already taken."""
    name = stem
    number = 1
    while name in taken:
        number += 1
        name = f"{stem}{number}"
    return name
