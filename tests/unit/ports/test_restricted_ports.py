"""Ports published on some addresses only: from a task's labels to the frontends of a host."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from ipaddress import ip_address

import pytest

from agent.balancer.host_addresses import select
from agent.endpoints import Endpoint
from agent.gossip.records import decode_endpoint_untrusted
from agent.linux.sockets import Listener
from agent.networks import Attachment, Stage
from agent.networks.records import endpoint_records
from agent.ports import mesh_rules
from agent.ports.claims import MeshService, MeshTask, Port
from agent.ports.host_listeners import HostListeners
from agent.ports.hostports import HostPort
from agent.ports.lifecycle import HostUse, State, Status, advance
from agent.tasks import spec
from swarm import model
from swarm.api.networkdb import endpoint_pb2
from swarm.errors import InvalidArgumentError, WireError

OWN = [ip_address(each) for each in ("127.0.0.1", "::1", "10.1.0.5", "192.0.2.5", "fd01::5")]
INGRESS = model.NetworkAttachment(network=model.Network(spec=model.NetworkSpec(ingress=True)))
PORT = model.PortConfig(target_port=80, published_port=30000)
FREE = Status(port=Port("tcp", 30000))


def records(labels, *addresses, in_spec=PORT):
    endpoint = model.Endpoint(spec=model.EndpointSpec(ports=(in_spec,)), ports=(PORT,))
    task = model.Task(service_annotations=model.Annotations(labels=labels), endpoint=endpoint)
    attachment = Attachment(
        **dict.fromkeys(("attachment_id", "network_id", "target", "netns", "interface", "mac"), ""),
        endpoint_id=addresses[0],
        container_id="c",
        container_name="web",
        addresses=addresses,
        service=replace(spec.service_config(task, INGRESS), stage=Stage.SERVING),
    )
    return {
        key: Endpoint(record=decode_endpoint_untrusted(each.encode()), local=True)
        for key, each in endpoint_records(attachment).items()
    }


def service(tasks, name="web"):
    return MeshService(name, list(map(MeshTask, tasks.values())), {})


def status_of(*services, before=FREE, programs=()):
    claims = [claimant.claims()[FREE.port] for claimant in services]
    return advance(before, claims, HostUse(programs), partial(select, OWN))


def backends_of(status, *services):
    backends = status.host_backends()
    for claimant in services:
        for task in claimant.tasks:
            service_id, ports = claimant.backends_of(task)
            backends += status.router_backends(service_id, ports[status.port])
    return backends


def published(tasks):
    """Return the frontend addresses, and the relay's wildcard and specific addresses."""
    status = status_of(service(tasks))
    frontends = {str(backend.frontend.address or "all") for backend in status.host_backends()}
    return frontends, {str(address or "all") for address in status.relays()}


@pytest.mark.parametrize(
    ("prefixes", "addresses", "frontends", "relayed"),
    [
        ("10.1.0.0/16", 2, {"10.1.0.5"}, set()),
        ("127.0.0.1", 1, {"127.0.0.1"}, set()),
        ("127.0.0.9,172.16.0.0/12", 2, {"127.0.0.9"}, set()),
        ("172.16.0.0/12", 2, set(), set()),
        ("0.0.0.0", 2, {"127.0.0.1", "10.1.0.5", "192.0.2.5"}, set()),
        ("fd01::/64", 2, {"fd01::5", "127.0.6.5"}, set()),
        ("fd01::/64", 1, {"127.0.6.5"}, {"fd01::5"}),
        ("0.0.0.0,::", 1, {"all", "127.0.0.1"}, {"all"}),
    ],
)
def test_frontends_and_relays(prefixes, addresses, frontends, relayed):
    tasks = records({"overswarm.publish": prefixes}, *("10.0.0.9/24", "fd00::9/64")[:addresses])
    assert published(tasks) == (frontends, relayed)


def test_nodes_without_the_feature_see_no_port_and_other_tasks_do_not_reach_it():
    (task,) = records({"overswarm.publish.30000": "127.0.0.1"}, "10.0.0.9/24").values()
    assert not task.record.ingress_ports
    elements = mesh_rules.task_elements(service({"task": task}))
    assert elements == {"restricted4": {"10.0.0.9 . tcp . 80": ""}}


def test_a_port_that_the_managers_chose_is_named_by_its_target():
    labels = {"overswarm.publish.80": "127.0.0.1"}
    tasks = records(labels, "10.0.0.9/24", in_spec=replace(PORT, published_port=0))
    assert published(tasks) == ({"127.0.0.1"}, set())


def test_the_first_restricted_task_of_an_update_closes_the_port_for_all():
    tasks = records({}, "10.0.0.8/24") | records(
        {"overswarm.publish": "10.1.0.0/16"}, "10.0.0.9/24"
    )
    assert published(tasks) == ({"10.1.0.5"}, set())


def test_a_restricted_service_gets_no_clients_of_the_open_one_that_had_its_port():
    former = service(records({}, "10.0.0.8/24"), "former")
    restricted = service(records({"overswarm.publish": "10.1.0.0/16"}, "10.0.0.9/24"))
    closed = status_of(former, restricted, before=status_of(former))
    assert not any(stage.serving for stage in backends_of(closed, former, restricted))
    status = status_of(former, restricted, before=closed)
    stages = backends_of(status, former, restricted)
    assert [f"{stage.frontend} : {stage.target}" for stage in stages if stage.serving] == [
        "10.1.0.5 . tcp . 30000 : 172.30.192.0 . 30000",
        "172.30.192.0 . tcp . 30000 : 10.0.0.9 . 80",
    ]


def test_invalid_labels_and_records_open_nothing():
    with pytest.raises(InvalidArgumentError):
        records({"overswarm.publish": "nowhere"}, "10.0.0.9/24")
    for prefixes in ([], ["nowhere"]):
        message = endpoint_pb2.EndpointRecord(name="a", endpoint_ip="10.0.0.9")
        message.restricted_ports.add(prefixes=prefixes).ports.add(published_port=80)
        with pytest.raises(WireError):
            decode_endpoint_untrusted(message.SerializeToString())


@pytest.mark.parametrize(
    ("bound", "blocks"),
    [
        ("10.1.0.5", True),
        ("0.0.0.0", True),
        ("::", True),
        ("::ffff:10.1.0.5", True),
        ("192.0.2.5", False),
    ],
)
def test_a_program_of_the_host_keeps_its_address_only(bound, blocks):
    listeners = HostListeners()
    listeners.update([Listener(protocol="tcp", ip=ip_address(bound), port=30000, inode="1")], 0)
    restricted = service(records({"overswarm.publish": "10.1.0.0/16"}, "10.0.0.9/24"))
    status = status_of(restricted, programs=listeners.addresses(FREE.port))
    assert status.state is (State.PROGRAM if blocks else State.SERVING)


@pytest.mark.parametrize(
    ("other", "conflicts"),
    [
        ("", True),
        ("10.1.2.3:", True),
        ("10.0.0.0/8:", True),
        ("[::]:", True),
        ("10.2.0.0/16:", False),
    ],
)
def test_host_ports_conflict_if_their_prefixes_overlap(other, conflicts):
    text = "10.1.0.0/16,fd01::/64:80:80/tcp"
    assert str(HostPort.parse(text)) == text
    assert HostPort.parse(text).conflicts(HostPort.parse(f"{other}80:80/tcp")) is conflicts
