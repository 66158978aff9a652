"""Reading what libnftables lists."""

from __future__ import annotations

from typing import Any

import pytest

from agent.nft.compare import listed_elements


@pytest.mark.parametrize(
    ("key", "value", "listed"),
    [
        ("10.0.1.200", "", "10.0.1.200"),
        ("fd00:1::200", "", "fd00:1::200"),
        ("10.0.1.200", "goto pick4-3", ["10.0.1.200", {"goto": {"target": "pick4-3"}}]),
        ("10.0.1.200 . 2", "10.0.1.11", [{"concat": ["10.0.1.200", 2]}, "10.0.1.11"]),
        (
            f"tcp . 80 . {0x6F760001}",
            "10.0.1.11 . 8080",
            [{"concat": ["tcp", 80, 0x6F760001]}, {"concat": ["10.0.1.11", 8080]}],
        ),
        (
            "127.0.0.1 . udp . 53",
            "goto pick4at-1",
            [{"concat": ["127.0.0.1", "udp", 53]}, {"goto": {"target": "pick4at-1"}}],
        ),
        ("6e:00:00:00:00:01", f"{0x10104}", ["6e:00:00:00:00:01", 0x10104]),
        ("fd00:1::11 . sctp . 9", "", {"concat": ["fd00:0001::11", "sctp", 9]}),
    ],
)
def test_listed_elements_have_the_form_in_which_we_write_them(
    key: str, value: str, listed: Any
) -> None:
    listing = [{"map" if value else "set": {"name": "m", "elem": [listed]}}]
    assert listed_elements(listing) == {"m": {key: value}}
