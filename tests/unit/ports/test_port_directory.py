"""Gossip and the managers tell a node about a port in any order."""

import pytest

from agent.endpoints import Endpoint
from agent.gossip.records import EndpointRecord
from agent.ports.allowlist_filter import ClientFilter
from agent.ports.claims import MeshService, MeshTask
from agent.ports.mesh_rules import task_elements
from swarm.api.overswarm.v1.policy_pb2 import WatchPortsResponse
from swarm.model import PortConfig

PORT = ("tcp", 5432)
TASK = Endpoint(
    local=True,
    record=EndpointRecord(
        name="db.1",
        service_id="db",
        endpoint_ip="10.0.0.5",
        ingress_ports=(PortConfig(published_port=5432, target_port=5432),),
    ),
)


def message(clients, **fields):
    port = {"protocol": "tcp", "number": 5432, **fields}
    return WatchPortsResponse(services={"db": {"ports": [port], "client_lists": [clients]}})


def started(run_dir):
    clients = ClientFilter(None, run_dir)
    clients.load()
    return clients.directory


def service(directory, tasks=(TASK,)):
    described = directory.services.get("db", {})
    return MeshService("db", list(map(MeshTask, tasks)), described, directory.is_required)


def test_a_port_stays_closed_until_its_list_is_known(tmp_path):
    assert not service(started(tmp_path)).claims()
    directory = started(tmp_path)
    assert not service(directory).claims()
    assert not task_elements(service(directory))
    directory.update(message("none", in_mesh=True), {})
    restarted = started(tmp_path)
    assert service(restarted).claims()[PORT].is_serving
    assert service(restarted, ()).claims()[PORT].is_current
    assert task_elements(service(restarted)).keys() == {"restricted4"}


@pytest.mark.parametrize("news", [WatchPortsResponse(complete=True), message("any", retired=True)])
def test_a_removed_port_keeps_its_list_while_a_task_has_it(tmp_path, news):
    directory = started(tmp_path)
    directory.update(message("none", in_mesh=True), {})
    directory.update(news, {PORT: {"db"}})
    claim = service(directory).claims()[PORT]
    assert claim.has_allowlist
    assert not claim.is_current
    directory.update(WatchPortsResponse(complete=True), {})
    assert not directory.services
