"""The endpoint that is built for a request."""

from dataclasses import replace

import pytest
from support.samples.networks import VTEP, local_network, network, request

from agent.networks.attachment import MAX_INTERFACES, new_attachment
from agent.networks.files import GossipCache
from swarm.errors import ConflictError


def test_a_container_without_a_free_interface_name_is_refused(tmp_path):
    overlay = local_network(network(), vtep=VTEP, cache=GossipCache(tmp_path / "cache")).overlay

    def attach_beside(others):
        return new_attachment(request(), "task", ("10.0.1.2/24",), overlay, others)

    elsewhere = replace(attach_beside([]), network_id="other")
    others = [replace(elsewhere, interface=f"eth{index}") for index in range(MAX_INTERFACES)]
    assert attach_beside(others[:-1]).interface == "eth255"
    with pytest.raises(ConflictError, match="already has 256 interfaces: detach"):
        attach_beside(others)
