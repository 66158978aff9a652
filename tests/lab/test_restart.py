"""Calls that arrive while a restarted daemon is still taking over its networks."""

from __future__ import annotations

import pytest
from support.cluster import Cluster
from support.labs import clean_lab

from swarm.api.overswarm.v1 import local_pb2

pytestmark = [pytest.mark.lab, pytest.mark.long]


def test_the_first_call_after_a_restart_knows_the_networks():
    with clean_lab("first") as lab:
        lab.up(managers=1, workers=1)
        cluster = Cluster(lab)
        network = cluster.network("blue")
        cluster.swarm("w1", "run", "-d", "--name", "box", "--network", "blue", "--", "sleep", "600")

        def first_call(name, **fields):
            request = getattr(local_pb2, f"{name}Request")(**fields)
            lab.kill("w1")
            lab.start("w1")
            with lab.client("w1") as client:
                return getattr(client.local, name)(request, timeout=60)

        (box,) = first_call("ListContainers").containers
        assert [each.network_name for each in box.endpoints] == ["blue"]
        assert "blue" in [each.network_name for each in first_call("ListEndpoints").local]
        assert network in [each.network.id for each in first_call("ListLocalNetworks").networks]
        first_call("DisconnectNetwork", container="box", network="blue")
        blue = local_pb2.EndpointSettings(network="blue")
        assert first_call("ConnectNetwork", container="box", network=blue).endpoint.addresses
