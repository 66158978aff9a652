"""Validation and reservations for the labels for published addresses, fixed addresses and names."""

from __future__ import annotations

from dataclasses import replace

import pytest
from support.managers.scheduling.services import Revision, make_spec

from manager.cluster.addresses import allocate_addresses, assign_load_balancer
from manager.cluster.endpoints import needs_ingress
from manager.cluster.networks import allocate_network
from manager.cluster.new_settings import check_new_settings
from manager.cluster.placement import place_tasks
from manager.cluster.requirements import why_refused
from manager.cluster.service_spec import check_service_spec
from manager.cluster.services import (
    create_service,
    remove_service,
    roll_back_service,
    update_service,
)
from manager.cluster.tasks import is_current
from manager.rpc.ports import PortFeeds
from swarm import model
from swarm.contract import AGENT_VERSION_LABEL
from swarm.docker.predefined import PREDEFINED
from swarm.errors import ConflictError, ExhaustedError, InvalidArgumentError, PreconditionError
from swarm.features import FEATURES_LABEL, SUPPORTED
from swarm.model import NetworkAttachmentConfig, PortConfig, PortProtocol, PublishMode, TaskState
from swarm.release import version
from swarm.scheduler.model import RefusalReason, TaskPlacement
from swarm.settings import addressing
from swarm.settings.allowlists import MAX_CLIENTS

PORT = PortConfig(target_port=80, published_port=8080)
HOST_PORT = replace(PORT, publish_mode=PublishMode.HOST)
CURRENT = {AGENT_VERSION_LABEL: version(), FEATURES_LABEL: SUPPORTED}
ENGINE = {}


def spec(labels, name="db", networks=("blue",), ports=(PORT,), base=None):
    base = base or make_spec(name)
    return replace(
        base,
        annotations=model.Annotations(
            name=name, labels={f"overswarm.{key}": value for key, value in labels.items()}
        ),
        task=replace(
            base.task, networks=tuple(NetworkAttachmentConfig(target=n) for n in networks)
        ),
        endpoint=model.EndpointSpec(ports=ports),
    )


def description(name, labels):
    plugins = (model.PluginDescription(type="Network", name="overlay"),)
    engine = model.EngineDescription(labels=labels, plugins=plugins)
    return model.NodeDescription(hostname=name, engine=engine)


class Swarm:
    """Networks blue (10.1.0.0/28 and fd00::/64), closed (internal) and ingress, and node n1."""

    def __init__(self, replicas):
        self.replicas, self.transact = replicas, replicas.transact
        self.network("ingress", "10.0.0.0/24", ingress=True)
        self.network("blue", "10.1.0.0/28", "fd00::/64", ipv6_enabled=True)
        self.network("closed", "10.2.0.0/24", internal=True)
        self.node("n1", CURRENT)

    @property
    def view(self):
        return self.replicas.view

    def network(self, name, *subnets, **settings):
        ipam = model.IPAMOptions(configs=tuple(model.IPAMConfig(subnet=each) for each in subnets))
        wanted = model.NetworkSpec(annotations=model.Annotations(name=name), ipam=ipam, **settings)
        self.transact(
            lambda tx: tx.create(allocate_network(tx, model.Network(id=name, spec=wanted)))
        )

    def node(self, name, labels):
        node = model.Node(
            id=name,
            description=None if labels is None else description(name, labels),
            status=model.NodeStatus(state=model.NodeState.READY),
        )
        self.transact(lambda tx: tx.create(node))

    def put(self, labels, name="db", **settings):
        wanted = spec(labels, name, **{"ports": (PORT,) if name == "db" else (), **settings})
        check_new_settings(wanted)
        check_new_settings(wanted, self.view.services.get(name))
        check_service_spec(wanted)
        if name in self.view.services:
            self.transact(lambda tx: update_service(tx, tx.services.require(name), wanted))
        else:
            self.transact(lambda tx: create_service(tx, wanted, service_id=name))
        return self.view.services.require(name)

    def place(self, slot, name="db", node="n1", addresses=()):
        networks = (
            (NetworkAttachmentConfig(target="blue", addresses=addresses),) if addresses else ()
        )
        placement = TaskPlacement(node_id=node, service_id=name, slot=slot, networks=networks)
        return self.transact(lambda tx: place_tasks(tx, [placement], [f"t{self.replicas.index}"]))[
            0
        ]

    def change(self, table, object_id, **fields):
        self.transact(
            lambda tx: tx.update(replace(getattr(tx, table).require(object_id), **fields))
        )

    def allocate(self, *requested):
        return self.transact(
            lambda tx: allocate_addresses(tx, tx.networks.require("blue"), requested)
        )


@pytest.fixture
def swarm(replicas):
    yield Swarm(replicas)
    replicas.check()


def virtual_ips(service):
    return [each.addr for each in service.endpoint.virtual_ips if each.network_id == "blue"]


@pytest.mark.parametrize(
    ("labels", "error"),
    [
        ({"publish": "10.1.0.0/33"}, "is not an IP address or prefix"),
        ({"publish": ""}, "is not an IP address or prefix"),
        ({"publish": "10.1.2.3/16"}, "write 10.1.0.0/16 or 10.1.2.3"),
        ({"publish": "fe80::/64"}, "link-local or multicast"),
        ({"publish": "::ffff:1.2.3.4"}, "write it as IPv4"),
        ({"publish": ",".join(f"10.0.0.{n}" for n in range(17))}, "at most 16 prefixes"),
        ({"publish.80": "127.0.0.1"}, "does not publish port 80; name the published port"),
        ({"publish.8080/udp": "127.0.0.1"}, "does not publish port 8080/udp"),
        ({"published": "127.0.0.1"}, "did you mean overswarm.publish"),
        ({"publlish.8080": "127.0.0.1"}, "did you mean overswarm.publish"),
        ({"Publish": "127.0.0.1"}, "did you mean overswarm.publish"),
        ({"address.1": "10.1.0.5/28"}, "is not an IP address"),
        ({"address.1": "10.1.0.5", "vip": "10.1.0.5"}, "10.1.0.5 more than once"),
        ({"address.1": "10.1.0.5,10.1.0.6"}, "one address for each network and IP version"),
        ({"vip": "10.2.0.5"}, r"not in a network of the service \(blue has 10.1.0.0/28"),
        ({"vip": "10.0.0.99"}, "not in a network of the service"),
        ({"vip": "10.1.0.1"}, "label overswarm.vip: .* in use by the gateway"),
        ({"address.2": "10.1.0.15"}, "label overswarm.address.2: .* the broadcast address"),
        ({"srv.http": "0"}, "not a port number"),
        ({f"srv.p{n}": "1" for n in range(65)}, "at most 64"),
    ],
)
def test_invalid_labels_are_refused(swarm, labels, error):
    with pytest.raises(InvalidArgumentError, match=error):
        swarm.put(labels)


def test_labels_that_the_rest_of_the_spec_contradicts_are_refused():
    slot = {"address.1": "10.1.0.5"}
    dnsrr = model.EndpointSpec(mode=model.EndpointResolutionMode.DNSRR)
    for wanted, error in (
        (spec(slot, base=make_spec("db", "global")), "only replicated services"),
        (spec(slot, base=make_spec("db", revision=Revision(start_first=True))), "stop-first"),
        (replace(spec({"vip": "10.1.0.5"}), endpoint=dnsrr), "has no virtual address"),
    ):
        with pytest.raises(InvalidArgumentError, match=error):
            check_service_spec(wanted)


def test_the_most_specific_label_applies_to_a_port():
    labels = {"publish": "::1", "publish.53": "10.0.0.0/8", "publish.53/udp": "0.0.0.0, ::"}
    settings = addressing.parse(spec(labels).annotations.labels)
    assert [
        list(map(str, settings.prefixes(port)))
        for port in (
            PORT,
            PortConfig(target_port=53),
            PortConfig(target_port=53, protocol=PortProtocol.UDP),
        )
    ] == [["::1/128"], ["10.0.0.0/8"], []]


def test_a_restricted_host_port_needs_one_of_our_networks(swarm):
    assert needs_ingress(swarm.put({"publish": "127.0.0.1"}, networks=(), ports=(HOST_PORT,)).spec)
    with pytest.raises(InvalidArgumentError, match="ingress has none"):
        swarm.put({"publish": "::1"}, networks=(), ports=(HOST_PORT,))
    with pytest.raises(InvalidArgumentError, match="one is not internal"):
        swarm.put({"publish": "127.0.0.1"}, networks=("closed",), ports=(HOST_PORT,))
    assert not needs_ingress(swarm.put({"publish": "::1"}, ports=(HOST_PORT,)).spec)


def test_a_virtual_address_is_chosen_changed_and_rolled_back(swarm):
    assert virtual_ips(swarm.put({"vip": "10.1.0.9"})) == ["10.1.0.9/28", "fd00::2/64"]
    task = swarm.view.tasks.require(swarm.place(1).task_id)
    changed = swarm.put({"vip": "fd00::99,10.1.0.8"})
    assert virtual_ips(changed) == ["10.1.0.8/28", "fd00::99/64"]
    assert not is_current(changed, task)
    with pytest.raises(InvalidArgumentError, match="reserved for a rollback of service db"):
        swarm.put({"vip": "10.1.0.9"}, "other")
    with pytest.raises(
        InvalidArgumentError, match="fd00::2 remains the virtual address of service db"
    ):
        swarm.put({"vip": "fd00::2"}, "other")
    swarm.transact(lambda tx: roll_back_service(tx, changed))
    assert virtual_ips(swarm.view.services.require("db"))[0] == "10.1.0.9/28"
    assert virtual_ips(swarm.put({}))[0] == "10.1.0.9/28"


@pytest.mark.parametrize("restored", [False, True])
def test_an_empty_slot_keeps_its_address_until_the_service_is_removed(swarm, restored):
    swarm.put({"address.1": "10.1.0.3", "address.7": "10.1.0.14"})
    if restored:
        swarm.replicas.restore()
    with pytest.raises(ConflictError, match="on network blue is reserved for slot 7 of service db"):
        swarm.allocate("10.1.0.14")
    with pytest.raises(InvalidArgumentError, match="reserved for slot 1 of service db"):
        swarm.put({"address.4": "10.1.0.3"}, "other")
    given = {virtual_ips(swarm.put({}, f"s{number}"))[0] for number in range(10)}
    assert given == {f"10.1.0.{number}/28" for number in range(4, 14)}
    with pytest.raises(ExhaustedError):
        swarm.allocate()
    swarm.transact(lambda tx: remove_service(tx, "db"))
    assert swarm.allocate("10.1.0.14")[0] == "10.1.0.14/28"


def test_a_reserved_address_is_not_reused_when_it_is_the_only_one_that_rests(swarm):
    swarm.put({"address.1": "10.1.0.3"})
    task = swarm.place(1).task_id
    for number in range(11):
        swarm.put({}, f"s{number}")
    swarm.change("tasks", task, status=model.TaskStatus(state=TaskState.FAILED))
    with pytest.raises(ExhaustedError):
        swarm.allocate()
    assert swarm.place(1).networks["blue"][0] == "10.1.0.3/28"


def test_a_conflict_names_the_owner(swarm):
    taken = virtual_ips(swarm.put({}, "web"))[0].removesuffix("/28")
    task = swarm.place(1, "web")
    swarm.node("d1", ENGINE)
    swarm.transact(lambda tx: assign_load_balancer(tx, "d1", tx.networks.require("blue")))
    of_node = swarm.view.nodes.require("d1").attachments[-1].addresses[0]
    for address, owner in (
        (taken, r"service web \(web\)"),
        (task.networks["blue"][0], rf"task {task.task_id} \(web.1.{task.task_id}\)"),
        (of_node, r"node d1 \(d1\)"),
    ):
        for label in ("vip", "address.1"):
            with pytest.raises(InvalidArgumentError, match=f"is in use by {owner}"):
                swarm.put({label: address.removesuffix("/28")})


def test_schedulers_get_the_address_of_the_slot_and_no_other(swarm):
    swarm.put({"address.1": "10.1.0.11,fd00::11", "address.2": "10.1.0.12"})
    first = swarm.place(1)
    assert first.networks["blue"] == ("10.1.0.11/28", "fd00::11/64")
    second = swarm.place(1)
    assert (second.reason, second.holder) == (RefusalReason.ADDRESS_TAKEN, f"task {first.task_id}")
    assert swarm.place(3, addresses=("10.1.0.12",)).holder == "service db"
    assert "fixed address 10.1.0.12" in swarm.place(2, addresses=("10.1.0.13",)).message


def test_an_address_leaves_a_stopped_task_only_if_its_node_is_down(swarm):
    swarm.node("n2", CURRENT)
    swarm.put({"address.1": "10.1.0.11"})
    old = swarm.place(1).task_id
    swarm.change("tasks", old, desired_state=TaskState.SHUTDOWN)
    assert swarm.place(1, node="n2").reason is RefusalReason.ADDRESS_TAKEN
    swarm.change("nodes", "n1", status=model.NodeStatus(state=model.NodeState.DOWN))
    assert swarm.place(1, node="n2").networks["blue"][0] == "10.1.0.11/28"
    assert [len(each.addresses) for each in swarm.view.tasks.require(old).networks] == [1, 1]


def test_a_service_can_be_deployed_again_while_its_tasks_still_stop(swarm):
    labels = {"address.1": "10.1.0.11", "vip": "10.1.0.10"}
    swarm.put(labels)
    swarm.place(1)
    swarm.transact(lambda tx: remove_service(tx, "db"))
    swarm.put(labels, "again")
    assert swarm.place(1, "again").reason is RefusalReason.ADDRESS_TAKEN


def test_which_labels_replace_a_task(swarm):
    vip = virtual_ips(swarm.put({}))[0].removesuffix("/28")
    task = swarm.view.tasks.require(swarm.place(1).task_id)
    own = task.networks[1].addresses[0].removesuffix("/28")
    for labels, stays in (
        ({"address.1": own, "vip": vip, "address.2": "10.1.0.12", "discovery": "healthy"}, True),
        ({"publish": "0.0.0.0,::"}, True),
        ({"address.1": "10.1.0.13"}, False),
        ({"publish": "127.0.0.1"}, False),
        ({"discovery": "early"}, False),
        ({"srv.http": "80"}, False),
    ):
        service = swarm.put(labels)
        assert (is_current(service, task), service.update_status is None) == (stays, stays), labels


SETTINGS = [
    {"clients.8080": "none"},
    {"publish": "127.0.0.1"},
    {"vip": "fd00::9"},
    {"discovery": "early"},
    {"srv.http": "80"},
]


@pytest.mark.parametrize("labels", SETTINGS)
def test_a_setting_and_a_docker_node_exclude_each_other(swarm, labels):
    swarm.node("new", None)
    assert not why_refused(swarm.view, "new", description("new", ENGINE))
    swarm.put(labels)
    for node in ("new", "n1"):  # it joins, or has returned to Docker
        reason = why_refused(swarm.view, node, description(node, ENGINE))
        assert f"{node} runs a Docker engine, which does not support label overswarm." in reason
        assert not why_refused(swarm.view, node, description(node, CURRENT))
    swarm.node("old", ENGINE)  # Docker's managers have let it in
    assert not why_refused(swarm.view, "old", description("old", ENGINE))
    assert "old runs a Docker engine" in swarm.place(1, node="old").message
    with pytest.raises(PreconditionError, match="old runs a Docker engine"):
        swarm.put(labels)


def test_engines_honour_fixed_ipv4_addresses(swarm):
    swarm.node("engine", ENGINE)
    swarm.put({"vip": "10.1.0.10", "address.1": "10.1.0.11"})
    assert swarm.place(1, node="engine").networks["blue"][0] == "10.1.0.11/28"


def addresses(count):
    return ",".join(f"fd00::{number + 1:x}" for number in range(count))


@pytest.mark.parametrize(
    ("labels", "settings", "error"),
    [
        ({"clients.8080": "10.0.0.1/8"}, {}, "write 10.0.0.0/8 or 10.0.0.1"),
        ({"clients.8080": "office.example"}, {}, "not an IP address"),
        ({"clients": "office, 10.0.0.1"}, {}, "not an IP address"),
        ({"clients": "none, 10.0.0.1"}, {}, "not an IP address"),
        ({"clients": "10.0.0.1 } accept"}, {}, "not an IP address"),
        ({"clients": "fe80::1%eth0"}, {}, "names an interface"),
        ({"clients": "::ffff:10.0.0.1"}, {}, "write it as IPv4"),
        ({"clients": "::"}, {}, "write ::/0"),
        ({"clients": ""}, {}, "the list is empty"),
        ({"clients": addresses(MAX_CLIENTS + 1)}, {}, f"at most {MAX_CLIENTS}"),
        ({"clients.9000-8000": "none"}, {}, "LOW-HIGH"),
        ({"clients.8000-70000": "none"}, {}, "LOW-HIGH"),
        ({"clients.8000-9000": "office"}, {}, "not an IP address"),
        ({"clients.8000-9000/udp": "none"}, {}, "does not publish port 8000-9000/udp"),
        ({"clients.8000-9000": "none", "clients.8080-9999/tcp": "any"}, {}, "overlap"),
        ({f"clients.{n}-9000": "none" for n in range(1, 66)}, {}, "at most 64"),
        ({"clients.http": "none"}, {}, "write overswarm.clients"),
        ({"clients.80": "none"}, {}, "does not publish port 80;"),
        ({"clients.8080/udp": "none"}, {}, "does not publish port 8080/udp"),
        ({"clients": "none"}, {"ports": (replace(HOST_PORT, published_port=0),)}, "choose the"),
        ({"clients": "none"}, {"ports": (HOST_PORT,), "networks": ("host",)}, "published=80,"),
        ({"clients": "none"}, {"ports": (), "networks": ("host",)}, "not publish any port"),
    ],
)
def test_an_allowlist_that_would_leave_its_port_open_is_refused(swarm, labels, settings, error):
    swarm.transact(lambda tx: [tx.create(network) for network in PREDEFINED])
    with pytest.raises(InvalidArgumentError, match=error):
        swarm.put(labels, **settings)


@pytest.mark.parametrize("typo", ["office.example", "non", "$OFFICE"])
def test_a_typo_in_place_of_an_allowlist_does_not_open_the_port(swarm, typo):
    swarm.put({"clients": "10.0.0.1"})
    with pytest.raises(InvalidArgumentError, match=r"overswarm\.clients: .* is not an IP address"):
        swarm.put({"clients": typo})


def test_an_allowlist_replaces_no_task(swarm):
    stored = spec({"clients": "acme", "clients.vip": "gold"})  # These are no allowlists.
    swarm.transact(lambda tx: create_service(tx, stored, service_id="db"))
    swarm.place(1)
    (task,) = swarm.view.tasks
    for labels in ({"clients": addresses(MAX_CLIENTS)}, {"clients.8080": "none"}, {}):
        service = swarm.put(labels)
        assert (is_current(service, task), service.update_status) == (True, None)


def test_nodes_get_the_most_specific_list_and_the_ports_of_outdated_tasks(swarm):
    feeds, sent = PortFeeds(), {}

    def news():
        return {
            (port.number, port.protocol, service.client_lists[port.client_list], port.retired)
            for service in feeds.changes(swarm.view, ["db"], sent).values()
            for port in service.ports
        }

    swarm.put({})
    swarm.place(1)
    ports = (PORT, replace(PORT, protocol=PortProtocol.UDP), PortConfig(target_port=81))
    labels = {"clients": "none", "clients.8080/udp": "any", "clients.81": "10.0.0.1"}
    swarm.put(labels, ports=ports)
    assert news() == {
        (8080, "tcp", "none", False),
        (8080, "udp", "any", False),
        (30000, "tcp", "10.0.0.1", False),
    }
    assert not news()
    swarm.put({}, ports=())
    assert news() == {(8080, "tcp", "none", True)}


def port_range(count, **fields):
    numbers = range(10000, 10000 + count)
    return tuple(PortConfig(**{"target_port": n, "published_port": n, **fields}) for n in numbers)


def test_the_narrowest_range_decides(swarm):
    labels = {
        "clients": "::1",
        "clients.10001-10004/tcp": "::2",
        "clients.10002-10003": "::3",
        "clients.10003": "::4",
    }
    swarm.put(labels, ports=port_range(6))
    feed = PortFeeds().changes(swarm.view, ["db"], {})["db"]
    lists = [feed.client_lists[port.client_list] for port in feed.ports]
    assert lists == ["::1", "::2", "::3", "::4", "::2", "::1"]


@pytest.mark.parametrize(("labels", "count"), [({}, 1025), ({"clients.10000-10001": "none"}, 2)])
def test_ranges_and_docker_nodes_exclude_each_other(swarm, labels, count):
    swarm.put(labels, ports=port_range(count))
    assert "a Docker engine" in why_refused(swarm.view, "n1", description("n1", ENGINE))
    swarm.node("old", ENGINE)
    swarm.put({}, ports=port_range(1024))
    with pytest.raises(PreconditionError, match="old runs a Docker engine"):
        swarm.put(labels, ports=port_range(count))


def test_a_range_beyond_the_automatic_pool_keeps_its_numbers(swarm):
    ports = (PortConfig(target_port=22), *port_range(2769, published_port=0))
    published = [port.published_port for port in swarm.put({}, ports=ports).endpoint.ports]
    assert published == [30000, *range(10000, 12769)]


def test_the_number_of_ports_is_limited(swarm):
    with pytest.raises(InvalidArgumentError, match="at most 17000"):
        swarm.put({}, ports=(PORT,) * 17001)
    with pytest.raises(InvalidArgumentError, match="in host mode"):
        swarm.put({}, ports=(HOST_PORT,) * 1025)
