"""A change to other nodes' tasks costs what it changes. These tests count work, not time."""

import socket

import pytest
from support.namespaces import balancers, change_costs
from support.namespaces.change_costs import start, stop
from support.namespaces.ingress import Ingress
from support.waiting import eventually

from swarm.linux.netns import in_netns

pytestmark = [pytest.mark.netns, pytest.mark.long]


class Bystander:
    """A node that runs only a client. Service 0 has tasks 20 to 22, and service 1 has task 23."""

    def __init__(self, nodes):
        self.nodes = nodes
        self.ingress = Ingress(nodes)
        nodes.one.call(balancers.follow_endpoints)
        self.client = self.ingress.task(nodes.one, "10.0.1.11", "client")
        for number in (23, 24):  # Only a packet with a route leaves a conntrack entry.
            nodes.one.call(change_costs.add_route, nodes.net.id, number)
        self.apply(start(20, 0) + start(21, 0) + start(22, 0) + start(23, 1))

    def apply(self, *batches):
        return self.nodes.one.call(change_costs.measure, batches)

    def replace(self, old, new, service=0):
        return self.apply(*([change] for change in stop(old, service) + start(new, service)))

    def send(self, service, flows, *, from_outside=False):
        """Begin UDP flows to a service's virtual address or published port."""
        netns, target = self.client.netns, (f"10.0.1.{200 + service}", 8000)
        if from_outside:
            netns, target = self.ingress.client.netns, ("198.51.100.1", 30000 + service)
        for port in range(20000, 20000 + flows):
            with in_netns(netns), socket.socket(type=socket.SOCK_DGRAM) as sock:
                sock.bind(("", port))
                sock.sendto(b"?", target)

    def entries(self, number):
        address = f"10.0.1.{number}"
        found = self.nodes.one.call(change_costs.found_entries, self.nodes.net.id, address)
        return found.count(address)


@pytest.fixture
def node(nodes):
    assert str(nodes.two.vtep) == change_costs.PEER
    return Bystander(nodes)


@pytest.mark.parametrize("repairs", [False])
def test_a_replacement_costs_the_same_among_many_tasks_ports_and_connections(node):
    """Without repairs, whose checks compile rules at times that the test does not control."""
    node.replace(20, 24)  # The first one adds the chain for a service with one task less.
    small = node.replace(21, 25)

    more = [start(number, 0) for number in range(50, 150)]
    more += [start(148 + service, service) for service in range(2, 50)]
    burst = node.apply([change for changes in more for change in changes])
    node.send(1, 300)
    node.send(1, 300, from_outside=True)
    eventually(lambda: node.entries(23), 600)
    node.replace(24, 26)
    large = node.replace(25, 27)

    # Each of the two tables is written when the old task drains, and when the new one serves.
    for work in (small, large):
        assert (work.scripts, work.direct_transactions, work.conntrack_searches) == (0, 4, 0)
        assert work.keys_and_values <= 28
    assert large.calls < 1.5 * small.calls
    assert burst.scripts + burst.direct_transactions <= 4, (
        "the mesh opens new ports in a separate step"
    )


@pytest.mark.parametrize("from_outside", [False, True])
def test_only_a_backend_that_has_had_a_connection_is_searched_for(node, from_outside):
    node.apply(start(24, 1), stop(23, 1))
    node.send(1, 5, from_outside=from_outside)
    eventually(lambda: node.entries(24), 5)
    assert node.apply(start(25, 1), stop(24, 1)).conntrack_searches == 1
    assert node.entries(24) == 0
    assert node.apply(start(24, 1), stop(24, 1)).conntrack_searches == 0


@pytest.mark.parametrize("command", ["delete table", "flush table"])
def test_flows_move_although_another_program_has_erased_their_record(node, command):
    node.apply(start(24, 1), stop(23, 1))
    node.send(1, 5)
    eventually(lambda: node.entries(24), 5)
    erase = "flush set inet overswarm-services used4"
    node.nodes.inside(node.nodes.one, f"nft '{erase}; {command} inet overswarm-services'")
    if command == "flush table":  # An empty set looks sound. Only the table's repair casts doubt.
        listing = "nft list table inet overswarm-services"
        eventually(lambda: node.nodes.inside(node.nodes.one, listing), lambda text: "dnat" in text)
    node.apply(start(25, 1), stop(24, 1))
    assert node.entries(24) == 0
