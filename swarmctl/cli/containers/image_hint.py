"""Helps users of Docker who name an image where ``swarm`` expects a program of the host."""

from __future__ import annotations

import re
import shutil
from typing import Final

_REFERENCE: Final = re.compile(r"[a-z0-9][\w.:/@-]{0,400}", re.ASCII)


def looks_like_image(word: str) -> bool:
    """Return whether a word could be an image reference, and is no program of this host."""
    return _REFERENCE.fullmatch(word) is not None and shutil.which(word) is None
