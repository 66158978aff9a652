"""A change of a remote endpoint costs the same however many endpoints and nodes there are."""

import sys
from dataclasses import replace

import pytest
from support.namespaces.peers import put_peer, remove_peer, set_peers

from agent.dataplane.reconciler import Reconciler
from swarm.settings.network_options import Scope


def count_calls(action):
    """Return how many of the agent's functions an action calls."""
    files = []
    sys.setprofile(lambda frame, _event, _arg: files.append(frame.f_code.co_filename))
    try:
        action()
    finally:
        sys.setprofile(None)
    return sum("/agent/dataplane/" in name for name in files)


@pytest.mark.parametrize("kind", ["plain", "encrypted", "multicast", "bridged"])
def test_replacing_an_endpoint_costs_the_same_among_many(make, settings, kind):
    network = make.network(1, encrypted=kind == "encrypted", l2=kind == "bridged")
    if kind == "multicast":
        network = replace(network, options=replace(network.options, scope=Scope.SWARM))

    def cost(endpoints):
        kernel = make.kernel()
        kernel.apply = kernel.require_bridges = lambda *_: None  # Only the planning is counted.
        reconciler = Reconciler(settings, kernel)
        reconciler.encryption.set_keys([make.key(number) for number in (1, 2, 3)], 0)
        reconciler.put_network(network)
        others = [make.remote(1, 10 + index, vtep=2 + index // 10) for index in range(endpoints)]
        set_peers(reconciler, network.id, others)
        changes = reconciler.networks[network.id].peers.changes

        def change():
            remove_peer(reconciler, network.id, others[0].ip)
            put_peer(reconciler, make.remote(1, 250))

        calls = count_calls(change)
        assert reconciler.networks[network.id].peers.changes == changes, "no path is affected"
        return calls

    assert cost(200) < 1.2 * cost(2)
