"""The table of a network's endpoints."""

from ipaddress import ip_address

import pytest
from support.samples.networks import VTEP, network

from agent.dataplane import PathState
from agent.dns import records
from agent.dns.names import NameTable
from agent.endpoints import EndpointTable
from agent.gossip.records import EndpointRecord, Owner, PeerRecord
from agent.networks.network import overlay_network

A = EndpointRecord(name="a", endpoint_ip="10.0.1.2")
B = EndpointRecord(name="b", endpoint_ip="10.0.1.3", virtual_ip="10.0.1.200")


@pytest.fixture
def table():
    return EndpointTable(overlay_network(network()), VTEP)


def test_a_late_watcher_gets_the_rows_and_then_only_changes(table):
    seen = []
    table.put("a", A)
    table.watch(lambda key, row: seen.append((key, row and (row.silent, row.vip))))
    for _ in range(2):
        table.put("b", B)
        table.remove("a")
    table.mark_silent("b")
    table.mark_silent("unknown")
    vip = ip_address(B.virtual_ip)
    assert seen == [("a", (False, None)), ("b", (False, vip)), ("a", None), ("b", (True, vip))]


def add_task(table, number, owner):
    """Add a task of the round-robin service db on a node of its own, and return that node."""
    address = f"10.0.1.{number}"
    vtep = f"198.51.100.{number}"
    names = EndpointRecord(name="", endpoint_ip=address, service_name="db", service_id="s")
    location = PeerRecord(
        endpoint_ip=f"{address}/24",
        endpoint_mac=f"02:42:0a:00:01:{number:02x}",
        tunnel_endpoint_ip=vtep,
        owner=owner,
    )
    table.put(address, names)
    table.put_peer(address, location)
    return ip_address(vtep)


def test_round_robin_avoids_unreachable_tasks_unless_all_are(table):
    def resolve(name):
        return [ip.packed[-1] for ip in names.lookup([network().id], name, "A")]

    names = NameTable()
    records.follow(names, table)
    nodes = [add_task(table, number, Owner(service_id="s")) for number in (5, 6)]
    table.set_unreachable({nodes[0]: PathState.LOST})
    assert (resolve("db"), resolve("tasks.db")) == ([6], [5, 6])
    table.set_unreachable(dict.fromkeys(nodes, PathState.LOST))
    assert resolve("db") == [5, 6]


@pytest.mark.parametrize(
    ("owner", "state"), [(Owner(service_id="s"), PathState.LOST), (None, PathState.REACHABLE)]
)
def test_a_new_task_shares_the_state_of_its_node_unless_docker_runs_it(table, owner, state):
    table.set_unreachable({ip_address("198.51.100.5"): PathState.LOST})
    add_task(table, 5, owner)
    assert table.rows["10.0.1.5"].path_state is state


def test_gossip_does_not_change_the_row_of_a_local_endpoint(table):
    table.put("a", B)
    table.put("a", A, local=True)
    before = dict(table.rows)
    table.put("a", B)
    table.mark_silent("a")
    table.remove("a")
    assert table.rows == before
    assert before["a"].record == A
    table.remove("a", local=True)
    assert not table.rows
