"""Reads the cells of ``docker stats`` and of our ``stats`` commands."""

from __future__ import annotations

import re

UNITS = {"%": 1, "B": 1, "kB": 1e3, "MB": 1e6, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30}


def numbers(cell: str) -> list[float]:
    """Return the percentages or bytes in a cell such as ``1.5MiB / 64MiB``."""
    return [float(number) * UNITS[unit] for number, unit in re.findall(r"([\d.]+)([%\w]+)", cell)]
