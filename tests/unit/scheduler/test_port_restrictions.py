"""Mistyped labels, deployments and rollbacks must not open a port unnoticed."""

import cProfile
from dataclasses import replace

import pytest
from support.managers.scheduling.services import labelled

from manager.cluster.networks import create_network
from manager.cluster.services import create_service, roll_back_service
from manager.rpc.service_requests import apply_update
from swarm import model
from swarm.api import codec
from swarm.errors import InvalidArgumentError
from swarm.settings.addressing import PUBLISH
from swarm.settings.allowlists import CLIENTS, clients_of
from swarm.specs import container_of
from swarm.util.port_ranges import MAX_PORTS
from swarmctl.warnings.access_warnings import access_warnings
from swarmctl.warnings.policy import Specs

PORTS = tuple(model.PortConfig(target_port=port, published_port=port) for port in (80, 5432))
DB = f"{CLIENTS}.5432"
RANGE = f"{CLIENTS}.5000-6000"


@pytest.fixture
def spec(world):
    if world.store.view.networks.ingress() is None:
        ingress = model.NetworkSpec(annotations=model.Annotations(name="ingress"), ingress=True)
        world.call(lambda tx: create_network(tx, ingress, network_id="ingress"))
    spec = replace(world.spec("web"), endpoint=model.EndpointSpec(ports=PORTS))
    world.call(lambda tx: create_service(tx, spec, service_id="web"))
    return spec


def update(world, spec):
    world.call(lambda tx: apply_update(tx, tx.services.require("web"), spec))


@pytest.mark.parametrize(
    ("key", "value", "cause"),
    [
        (CLIENTS, '"192.0.2.2/32"', "remove the quotes"),
        (CLIENTS, "\u201cfd00::/8\u201d", "remove the quotes"),
        (CLIENTS, "'none'", "remove the quotes"),
        (CLIENTS, '""', "remove the quotes"),
        (CLIENTS, "[10.0.0.0/8]", "remove the brackets"),
        (CLIENTS, "\ufeff10.0.0.1", "invisible"),
        (CLIENTS, "10\uff0e0\uff0e0\uff0e1", "non-ASCII"),
        (CLIENTS, "office.example.com", "not resolved"),
        (CLIENTS, "localhost", "not resolved"),
        (CLIENTS, "office;10.0.0.1", "with commas"),
        (CLIENTS, "5432=10.0.0.1", "a port belongs"),
        (CLIENTS, "192.168.*", "as a prefix"),
        (CLIENTS, '"203.0.113"', "remove the quotes"),
        (CLIENTS, '"45.1.2/24"', "remove the quotes"),
        (CLIENTS, '"45.1.2.x"', "remove the quotes"),
        (CLIENTS, '"64:10:20::1"', "remove the quotes"),
        ("overswarm.client.80", "none", "did you mean overswarm.clients"),
        (CLIENTS, "10/8", "not an IP address"),
        (CLIENTS, "${OFFICE}", "not substituted"),
        (f"{CLIENTS}.99", '"10.0.0.1"', "remove the quotes"),
        (f"{CLIENTS} ", " 10.0.0.1", "did you mean overswarm.clients"),
        (f"{CLIENTS}: 10.0.0.1", "", "in a list of labels"),
        (f'"{CLIENTS}', '10.0.0.1"', "did you mean overswarm.clients"),
        ("Overswarm_client", "10.0.0.1", "did you mean overswarm.clients"),
        ("overswam.clients", "10.0.0.1", "did you mean overswarm.clients"),
        ("com.overswarm.clients.80", "none", "did you mean overswarm.clients"),
        ("overswarm.client", "office", "did you mean overswarm.clients"),
        ("overswarm.whitelist", "office", "did you mean overswarm.clients"),
        ("overswarm.firewall", "10.0.0.0/8", "did you mean overswarm.clients"),
        ("overswam.publish", "127.0.0.1", "did you mean overswarm.publish"),
        ("overswarm.egress", "none", "did you mean overswarm.outbound"),
        ("overswarm.allowed", "web", "did you mean overswarm.allow"),
        ("swarm.allow", "80 from web", "did you mean overswarm.allow"),
        ("overswarm.policy", "strict", "is a label of a network"),
        (PUBLISH, '"10.0.0.1"', "remove the quotes"),
        (f"{PUBLISH}: 10.0.0.1", "", "in a list of labels"),
        ("overswarm.outbound", '"none"', "invalid rule"),
        ("overswarm.outbound: none", "", "in a list of labels"),
        ("overswarm.alow", '"none"', "did you mean"),  # codespell:ignore
    ],
)
def test_a_mistyped_restriction_is_refused_unless_it_is_stored(world, spec, key, value, cause):
    mistyped = labelled(spec, {key: value})
    with pytest.raises(InvalidArgumentError, match=cause):
        update(world, mistyped)

    world.call(lambda tx: tx.update(replace(tx.services.require("web"), spec=mistyped)))
    update(world, labelled(mistyped, {"team": "shop"}))
    assert clients_of({key: value}, 5432, "tcp") is None
    findings = Specs([codec.encode(mistyped)]).of_service("web")
    assert any(key in str(finding) for finding in findings)


@pytest.mark.parametrize(
    ("key", "value"), [(CLIENTS, '"::1"'), (PUBLISH, '"::1"'), ("overswarm.outbound", '"none"')]
)
def test_a_quoted_restriction_among_the_container_labels_is_refused(world, spec, key, value):
    container = container_of(spec.task)
    container.image = "nginx"
    container.labels[key] = value
    task = replace(spec.task, container=container.SerializeToString())
    with pytest.raises(InvalidArgumentError, match=r"under deploy\.labels"):
        update(world, replace(spec, task=task))


@pytest.mark.parametrize(
    "value", ["office", '"acme"', "Acme Inc., Initech", "250", "v1.2", "24/7", "$5 plan"]
)
def test_a_value_without_an_address_is_refused_unless_it_is_stored(world, spec, value):
    unclear = labelled(spec, {CLIENTS: value})
    with pytest.raises(InvalidArgumentError, match="not an IP address"):
        update(world, unclear)
    world.call(lambda tx: tx.update(replace(tx.services.require("web"), spec=unclear)))
    update(world, labelled(unclear, {"team": "shop"}))
    (finding,) = Specs([codec.encode(unclear)]).of_service("web")
    assert ("has no effect" in str(finding), finding.is_problem) == (True, True)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("dockerswarm.ingress", "true"),
        ("swarm.cronjob.skip", "none"),
        ("swarm.description", "copies from a to b"),
    ],
)
def test_other_tools_labels_are_not_restrictions(world, spec, key, value):
    update(world, labelled(spec, {key: value}))
    assert world.store.view.services.require("web").spec.annotations.labels[key] == value


def test_a_stored_mistake_does_not_let_an_update_open_a_port(world, spec):
    mistyped = labelled(spec, {CLIENTS: '"10.0.0.1"'})
    closed = replace(mistyped, endpoint=None)
    world.call(lambda tx: tx.update(replace(tx.services.require("web"), spec=closed)))
    with pytest.raises(InvalidArgumentError, match="remove the quotes"):
        update(world, mistyped)
    update(world, labelled(spec, {CLIENTS: "10.0.0.1"}))
    with pytest.raises(InvalidArgumentError, match="remove the quotes"):
        update(world, mistyped)


@pytest.mark.parametrize(
    ("previous", "current", "expected"),
    [
        ({}, {DB: "10.0.0.1"}, {DB: "10.0.0.1"}),
        ({}, {PUBLISH: "10.0.0.1"}, {PUBLISH: "10.0.0.1"}),
        ({DB: "10.0.0.0/8"}, {DB: "10.0.0.1"}, {DB: "10.0.0.1"}),
        ({DB: "10.0.0.1"}, {DB: "10.0.0.0/8, ::1"}, {DB: "10.0.0.1"}),
        ({DB: "any"}, {RANGE: "none"}, {RANGE: "none"}),
        ({DB: "none"}, {}, {DB: "none"}),
        ({DB: "any"}, {CLIENTS: "none"}, {CLIENTS: "none"}),
        ({}, {CLIENTS: "none", DB: "any"}, {CLIENTS: "none", f"{DB}/tcp": "any"}),
    ],
)
def test_an_automatic_rollback_opens_no_port(world, spec, previous, current, expected):
    update(world, labelled(spec, previous))
    update(world, labelled(spec, current))
    world.call(lambda tx: roll_back_service(tx, tx.services.require("web"), failure="failed"))
    assert world.store.view.services.require("web").spec == labelled(spec, expected)


@pytest.mark.parametrize(
    ("old", "text"),
    [
        ({DB: "none"}, "port 5432/tcp of service web is now open to all clients"),
        ({RANGE: "none"}, "port 5432/tcp of service web is now open to all clients"),
        ({f"{PUBLISH}.80": "::1"}, "port 80/tcp of service web is now open on all"),
    ],
)
def test_lifting_a_restriction_gets_a_warning(spec, old, text):
    before, after = codec.encode(labelled(spec, old)), codec.encode(spec)
    (warning,) = access_warnings(before, after)
    assert text in warning
    assert not any(access_warnings(after, before))


@pytest.mark.long
def test_the_largest_range_can_be_updated_and_does_not_slow_other_services(world, spec):
    def running(name):
        tasks = world.store.view.tasks.by_service(name)
        return {task.id for task in tasks if task.status.state is model.TaskState.RUNNING}

    def replace_tasks(name, change):
        before = running(name)
        world.update(name, change)
        world.run(60)
        assert running(name)
        assert running(name).isdisjoint(before)

    def publishing(numbers, **fields):
        ports = tuple(model.PortConfig(target_port=n, published_port=n, **fields) for n in numbers)
        return lambda old: replace(old, endpoint=model.EndpointSpec(ports=ports))

    def calls_for_other(port):
        with cProfile.Profile() as profile:
            replace_tasks("other", publishing([port], publish_mode=model.PublishMode.HOST))
        return sum(entry.callcount for entry in profile.getstats())

    world.create(world.spec("other"))
    world.run(60)
    alone = calls_for_other(81)
    for first in (40000, 40001):
        numbers = range(first, first + MAX_PORTS)
        replace_tasks("web", publishing(numbers, protocol=model.PortProtocol.UDP))
    assert calls_for_other(82) < alone + MAX_PORTS
