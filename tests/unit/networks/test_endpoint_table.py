"""The table of a network's endpoints."""

from ipaddress import ip_address

import pytest
from support.samples.networks import VTEP, network

from agent.endpoints import EndpointTable
from agent.gossip.records import EndpointRecord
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
