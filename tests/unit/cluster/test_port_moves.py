"""Restrictions follow their ports through updates that have no labels."""

import random
from itertools import pairwise

import pytest

from manager.cluster.allowlists import check_allowlists
from manager.cluster.service_addressing import check_addressing
from manager.rpc.ports import describe
from swarm import model
from swarm.errors import InvalidArgumentError
from swarm.settings import addressing, allowlists
from swarm.settings.addressing import PUBLISH
from swarm.settings.allowlists import CLIENTS
from swarm.settings.port_moves import KEPT, MAX_KEPT_PORTS, Port, PortLabels

OFFICE, VPN = "192.0.2.0/24", "10.8.0.0/16"


def tcp(*pairs):
    return [Port(number, "tcp", target) for number, target in pairs]


def spec_of(labels, ports):
    configs = tuple(
        model.PortConfig(
            published_port=number, protocol=model.PortProtocol[name.upper()], target_port=target
        )
        for number, name, target in ports
    )
    return model.ServiceSpec(
        annotations=model.Annotations(labels=labels), endpoint=model.EndpointSpec(ports=configs)
    )


def allowed(family, labels, port):
    """Return the prefixes that the nodes enforce, or None."""
    if family == CLIENTS:
        return allowlists.clients_of(labels, port.number, port.protocol)
    return addressing.parse(labels).prefixes_of(port.number, port.protocol) or None


def updated(labels, *steps, family=CLIENTS):
    """Return the labels after some sets of ports, each of which the managers must accept."""
    for old, new in pairwise(steps):
        labels = PortLabels(family, labels, old).for_ports(new)
        check_allowlists(spec_of(labels, new), ())
        check_addressing(spec_of(labels, new))
    return labels


@pytest.mark.long
@pytest.mark.parametrize("repeats_targets", [False, True])
@pytest.mark.parametrize("family", [CLIENTS, PUBLISH])
def test_no_sequence_of_updates_opens_a_restricted_target(family, repeats_targets):
    def draw_ports(least):
        ports = []
        for protocol in ("tcp", "udp"):
            count = dice.randint(least, 3)
            choose = dice.choices if repeats_targets else dice.sample
            pairs = zip(dice.sample(range(1, 7), count), choose(range(1, 6), k=count), strict=True)
            ports += [Port(number, protocol, target) for number, target in pairs]
        return ports

    for seed in range(150):
        dice = random.Random(seed)
        ports = draw_ports(1)
        names = ["", *(f".{port.number}" for port in ports)]
        names += [f".{port.number}/{port.protocol}" for port in ports]
        names += [f".{ports[0].number}-{ports[0].number + 2}"] if family == CLIENTS else []
        values = [OFFICE, VPN, "any" if family == CLIENTS else "0.0.0.0/0, ::/0"]
        labels = {family + name: dice.choice(values) for name in dice.sample(names, 3)}
        original = {}
        for port in ports:
            original.setdefault(port[1:], set()).add(allowed(family, labels, port))
        for _ in range(8):
            old, ports = ports, draw_ports(0)
            before, labels = labels, updated(labels, old, ports, family=family)
            for port in ports:
                if port in old:
                    assert allowed(family, labels, port) == allowed(family, before, port), seed
                if None not in original.get(port[1:], {None}):
                    assert allowed(family, labels, port) in original[port[1:]], seed


@pytest.mark.parametrize(
    ("steps", "key"),
    [
        ([tcp((8080, 5432), (5433, 80))], f"{CLIENTS}.8080/tcp"),
        ([[], tcp((6543, 5432))], f"{CLIENTS}.6543/tcp"),
        ([[], tcp((5433, 5432))], f"{CLIENTS}.5433"),
        ([tcp((8080, 80))], f"{KEPT}.clients.5433:5432/tcp"),
        ([tcp((8080, 80)), tcp((81, 80)), tcp((81, 80), (1, 5432))], f"{CLIENTS}.1/tcp"),
    ],
)
def test_a_restriction_follows_its_target_and_leaves_others_open(steps, key):
    first = tcp((5433, 5432), (8080, 80))
    assert updated({f"{CLIENTS}.5433": VPN}, first, *steps) == {key: VPN}


def test_a_restricted_number_stays_restricted_with_a_new_target():
    labels = updated({f"{CLIENTS}.1": VPN}, tcp((1, 1)), tcp((2, 2)), tcp((1, 3)))
    assert labels[f"{CLIENTS}.1/tcp"] == VPN


def test_a_label_on_a_service_without_ports_names_a_target_too():
    assert updated({f"{CLIENTS}.1": VPN}, [], tcp((2, 1))) == {f"{CLIENTS}.2/tcp": VPN}


def test_a_range_needs_one_label():
    first, second = (tcp(*((n + shift, n) for n in range(1000, 1500))) for shift in (0, 7))
    kept = updated({f"{CLIENTS}.1000-1499": VPN}, first, tcp((80, 80)))
    assert kept == {f"{KEPT}.clients.1000-1499:1000-1499/tcp": VPN}
    assert updated(kept, tcp((80, 80)), second) == {f"{CLIENTS}.1007-1506/tcp": VPN}


def test_the_number_of_kept_ports_is_limited():
    labels = {f"{KEPT}.clients.1-60000:{target}/tcp": VPN for target in range(1, 6)}
    with pytest.raises(InvalidArgumentError, match=f"more than {MAX_KEPT_PORTS} ports"):
        PortLabels(CLIENTS, labels, [])


@pytest.mark.parametrize("new", [tcp((2, 5432), (1, 80)), tcp((3, 5432))])
def test_the_old_number_stays_restricted_while_an_old_task_has_it(new):
    def endpoint(spec):
        return model.Endpoint(spec=spec.endpoint, ports=spec.endpoint.ports)

    def lists(*tasks):
        described = describe(service, tasks)
        return {port.number: described.client_lists[port.client_list] for port in described.ports}

    labels, old = {CLIENTS: "any", f"{CLIENTS}.1": VPN}, tcp((1, 5432), (2, 80))
    before, after = spec_of(labels, old), spec_of(updated(labels, old, new), new)
    service = model.Service(spec=after, previous_spec=before, endpoint=endpoint(after))
    task = model.Task(
        endpoint=endpoint(before),
        service_annotations=before.annotations,
        desired_state=model.TaskState.RUNNING,
        status=model.TaskStatus(state=model.TaskState.RUNNING),
    )
    assert lists(task)[1] == lists(task)[new[0].number] == VPN
    assert lists().get(1, "any") == "any"
