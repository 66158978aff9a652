"""What the routing mesh derives from the tasks and nodes on the ingress network."""

from __future__ import annotations

from ipaddress import ip_address

import pytest

from agent.balancer.backends import SILENT, BackendTable, PortTarget
from agent.endpoints import Endpoint
from agent.gossip.records import EndpointRecord
from agent.ports import mesh_rules
from agent.ports.claims import MAX_IN_TURN, MeshService, MeshTask
from agent.ports.mesh_rules import MeshNode
from swarm.model import PortConfig, PortProtocol

IPS = {name: ip_address(f"10.0.1.{number}") for number, name in enumerate("abcd", 10)}
PORT = PortConfig(protocol=PortProtocol.UDP, target_port=53, published_port=30053)
TASKS = {
    name: Endpoint(
        record=EndpointRecord(
            name=name, endpoint_ip=str(ip), ingress_ports=(PORT,), service_disabled=name == "c"
        ),
        local=name == "c",
        silent=name == "a",
    )
    for name, ip in IPS.items()
}
REACHABLE, ENGINES = {IPS["a"], IPS["b"]}, {IPS["b"]}


def test_the_number_of_a_node_is_the_end_of_its_address_and_its_subnet() -> None:
    """Packets come from any of its devices; replies go to the one in its subnet."""
    macs = "6e:00:00:00:00:01", "6e:00:00:00:00:02"
    number = mesh_rules.node_number(ip_address("10.0.1.4"), 2)
    node = MeshNode(
        vtep=ip_address("192.0.2.1"),
        address=ip_address("10.0.1.4"),
        number=number,
        mac=macs[1],
        macs=macs,
    )
    assert mesh_rules.node_elements([node]) == {
        "nodes": dict.fromkeys(macs, f"{0x2010104}"),
        "zones": dict.fromkeys(macs, "260"),
    }
    assert mesh_rules.egress_elements([node]) == {"macs": {f"{0x2010104}": macs[1]}}


@pytest.mark.parametrize(("size", "in_turn"), [(MAX_IN_TURN - 1, MAX_IN_TURN), (MAX_IN_TURN, 1)])
def test_a_large_range_is_balanced_at_random_but_not_a_single_port_beside_it(size, in_turn):
    ports = (PORT, *(PortConfig(target_port=80, published_port=1000 + n) for n in range(size)))
    records = [
        EndpointRecord(name=name, endpoint_ip=str(IPS[name]), ingress_ports=ports) for name in "ab"
    ]
    service = MeshService(
        "", [MeshTask(Endpoint(record=record, local=False), True) for record in records], {}
    )
    claims, table = service.claims(), BackendTable()
    for task in service.tasks:
        for port, (backend,) in service.backends_of(task).ports.items():
            table.put(str(backend), claims[port].limit(backend), 0.0)
    assert sum(table.slots(frontend).in_turn for frontend in table.frontends) == in_turn


def test_engines_get_connections_at_the_published_port_and_we_at_the_target_port() -> None:
    """Nothing is sent to a task that is not reachable yet (d)."""
    tasks = [
        MeshTask(task, task.local or task.ip in REACHABLE, task.ip in ENGINES)
        for task in TASKS.values()
    ]
    service = MeshService("", tasks, {})
    ports = [service.backends_of(task).ports for task in tasks]
    backends = [backend for each in ports for backend in each.get(("udp", 30053), ())]
    assert {each.target: (each.serving, each.tier == SILENT) for each in backends} == {
        PortTarget(IPS["a"], 53): (True, True),
        PortTarget(IPS["b"], 30053): (True, False),
        PortTarget(IPS["c"], 53): (False, False),
    }
    assert mesh_rules.engine_elements(tasks) == {"engines4": {"10.0.1.11": ""}}
    assert mesh_rules.task_elements(service) == {
        "targets4": {"10.0.1.12 . udp . 30053": "10.0.1.12 . 53"},
        "open4": {"10.0.1.12 . udp . 53": ""},
    }
