"""Detects an image name given where ``swarm`` expects a program on the host."""

from __future__ import annotations

import re
import shutil
from typing import Final

_REFERENCE: Final = re.compile(r"[a-z0-9][\w.:/@-]{0,400}", re.ASCII)


def looks_like_image(word: str) -> bool:
    """Return whether ``word`` resembles an image reference and is not a program on this host."""
    return _REFERENCE.fullmatch(word) is not None and shutil.which(word) is None
