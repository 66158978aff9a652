"""The addresses that a manager connects to when a node asks."""

from __future__ import annotations

import pytest

from manager.rpc.nat_probe import node_address_untrusted
from swarm.errors import InvalidArgumentError


@pytest.mark.parametrize("text", ["192.0.2.1", "10.0.0.1", "2001:db8::1", "fd00::1"])
def test_address_of_a_host(text):
    assert node_address_untrusted(text) == text


@pytest.mark.parametrize(
    "text",
    [
        "localhost",
        "192.0.2.1:80",
        "127.0.0.1",
        "::",
        "::ffff:127.0.0.1",
        "fe80::1",
        "224.0.0.1",
        "fd00::1%lo",
    ],
)
def test_anything_else_is_rejected(text):
    with pytest.raises(InvalidArgumentError):
        node_address_untrusted(text)
