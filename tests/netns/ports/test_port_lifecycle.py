"""Who owns a port: random histories against a model, with real sockets, and large ranges."""

import os
import random
from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest
from support.namespaces import port_hosts, service_traffic
from support.namespaces.overlay import Overlay, Proxy, network_of
from support.namespaces.port_hosts import REFUSED, SILENT, probe

from agent.gossip.records import EndpointRecord, RestrictedPorts
from agent.keeper.parking import QUEUE_SIZE
from swarm import model
from swarm.settings.balancing import Balancing

pytestmark = [pytest.mark.netns, pytest.mark.long]

NODE, FRIEND, STRANGER = "192.0.2.1", "192.0.2.2", "192.0.2.3"
RESOLVER = "127.0.0.53"
NUMBER = 8080
TASKS = {"open": "10.0.1.11", "guarded": "10.0.1.12", "restricted": "10.0.1.13"}
"""``guarded`` admits only FRIEND, and ``restricted`` is published only on NODE."""


class PublishingNode:
    """One node with a container for each service, and a machine for outside clients."""

    def __init__(self, world):
        self.world = world
        self.network = network_of(1, "10.0.1.0/24")
        self.node, self.client = world.pair(self.network, planes=1)
        self.node.sh("ip link set lo up; sysctl -qw net.ipv4.icmp_ratemask=0")
        self.client.sh(f"ip addr add {STRANGER}/24 dev eth0")
        for name, address in {**TASKS, "container": "10.0.1.14"}.items():
            mesh = ("tcp", "udp") if name in TASKS else ()
            box = world.attach(self.node, self.network, f"{address}/24", out=True, mesh=mesh)
            box.call(service_traffic.answer, "0.0.0.0", name)
        self.container = list(world.endpoints)[-1]
        self.outbound = ip_address(box.sh(f"ip route get {FRIEND}").split("src")[1].split()[0])
        self.node.call(port_hosts.create, self.node.settings, self.network)
        self.host = Proxy(self.node, port_hosts.call)

    def ask(self, protocol, number, source=FRIEND, expected=None):
        return self.client.call(probe, protocol, NODE, number, source, expected)

    def serve(self, service, protocol, numbers, **fields):
        self.host.describe({service: description(service, protocol, numbers)}, False)
        self.host.set_task(service, record(service, protocol, numbers, **fields))
        self.host.settle()


@pytest.fixture
def site(tmp_path):
    world = Overlay(tmp_path / "w")
    try:
        made = PublishingNode(world)
        yield made
        made.host.close()
    finally:
        world.close()


def config(protocol, number, **fields):
    kind = model.PortProtocol[protocol.upper()]
    return model.PortConfig(protocol=kind, published_port=number, target_port=8000, **fields)


def record(service, protocol, numbers, **fields):
    ports = tuple(config(protocol, number) for number in numbers)
    if service == "restricted":
        fields["restricted_ports"] = (RestrictedPorts(prefixes=(ip_network(NODE),), ports=ports),)
    else:
        fields["ingress_ports"] = ports
    return EndpointRecord(name=service, service_id=service, endpoint_ip=TASKS[service], **fields)


def description(service, protocol, numbers, mode="mesh"):
    addresses = [NODE] if service == "restricted" else []
    port = {"protocol": protocol, "in_mesh": mode != "host", "addresses": addresses}
    return {
        "ports": [{**port, "number": number} for number in numbers],
        "client_lists": [FRIEND if service == "guarded" else "any"],
        "idle": mode == "idle",
    }


class History:
    """Applies events to a real node, and predicts the outcome from the manual's rules."""

    def __init__(self, site, protocol):
        self.site, self.host, self.protocol = site, site.host, protocol
        self.service = self.mode = None  # of the spec that has the port
        self.is_serving = {}  # the tasks in the mesh, by service
        self.user = None  # "program", "container" or "engine"
        self.engine_service = None
        self.has_resolver = self.had_resolver = False

    @property
    def owner(self):
        """The service that has the port in the mesh."""
        if self.user:
            return None
        serving = [name for name in TASKS if self.is_serving.get(name)]
        has_task = self.service in self.is_serving
        is_wanted = self.mode == "mesh" or (self.mode == "idle" and has_task)
        if is_wanted and (self.service in serving or not serving):
            return self.service
        return max(serving, default=None)

    def deploy(self, service, mode):
        self.service, self.mode = service, mode
        self.host.describe({service: description(service, self.protocol, [NUMBER], mode)})

    def remove(self):
        self.service = self.mode = None
        self.host.describe({})

    def start_task(self):
        if self.mode == "mesh":
            self.is_serving[self.service] = True
            self.host.set_task(self.service, record(self.service, self.protocol, [NUMBER]))
        elif self.mode == "host" and not self.user and not self.has_resolver:
            port = config(self.protocol, NUMBER, publish_mode=model.PublishMode.HOST)
            endpoint = model.Endpoint(ports=(port,))
            task = model.Task(id="task", service_id=self.service, endpoint=endpoint)
            assert self.host.start_engine_task(task, self.protocol, NUMBER)
            self.user, self.engine_service = "engine", self.service

    def stop_task(self, service):
        """Drain a serving task, or remove a draining one."""
        draining = None
        if self.is_serving.pop(service, False):
            self.is_serving[service] = False
            draining = record(service, self.protocol, [NUMBER], service_disabled=True)
        self.host.set_task(service, draining)

    def start_user(self, user):
        if user == self.user:
            return
        if user == "program":
            has_port = self.host.listen(user, self.protocol, "::", NUMBER)
        else:
            port = f"{NUMBER}:8000/{self.protocol}"
            has_port = self.host.publish(self.site.container, port, self.site.outbound)
        assert has_port == (not (self.user or self.owner or self.has_resolver))
        if has_port:
            self.user = user

    def stop_user(self):
        if self.user == "program":
            self.host.hang_up("program")
        elif self.user == "container":
            self.host.withdraw(self.site.container)
        elif self.user == "engine":
            self.host.stop_engine_task("task")
        self.user = self.engine_service = None

    def toggle_resolver(self):
        if self.has_resolver:
            self.host.hang_up("resolver")
            self.has_resolver = False
            return
        self.has_resolver = self.host.listen("resolver", self.protocol, RESOLVER, NUMBER)
        if not self.user and (self.had_resolver or self.owner in {None, "restricted"}):
            assert self.has_resolver

    def restart(self):
        self.host.stop()
        self.check_outside()
        self.start_user("program")
        self.host.start()

    def check_outside(self):
        owner = self.owner
        answer = self.user or (owner if self.is_serving.get(owner) else REFUSED)
        assert self.site.ask(self.protocol, NUMBER) == answer
        is_draining = "guarded" in self.is_serving and not (self.user or owner)
        expected = SILENT if is_draining or "guarded" in {owner, self.engine_service} else answer
        assert self.site.ask(self.protocol, NUMBER, STRANGER, expected) == expected
        return answer

    def check(self):
        answer = self.check_outside()
        local = {RESOLVER: "resolver"} if self.has_resolver else {}
        if self.owner == "restricted":
            local |= {"127.0.0.1": REFUSED, "::1": REFUSED}
        elif answer != REFUSED or not self.owner or self.protocol == "tcp":
            local |= {"127.0.0.1": answer, "::1": REFUSED if answer == "container" else answer}
        for address, expected in local.items():
            assert self.site.node.call(probe, self.protocol, address, NUMBER) == expected, address

    def run(self, events):
        for name, *arguments in events:
            print(name, *arguments)  # noqa: T201  # shown if the test fails
            getattr(self, name)(*arguments)
            self.host.settle()
            is_everywhere = self.owner in {"open", "guarded"}
            self.had_resolver = is_everywhere and (self.had_resolver or self.has_resolver)
            self.check()


EVENTS = {
    **{("deploy", name, mode): 1 for name in TASKS for mode in ("idle", "host")},
    **{("deploy", name, "mesh"): 2 for name in TASKS},
    **{("stop_task", name): 3 for name in TASKS},
    ("remove",): 2,
    ("start_task",): 10,
    ("start_user", "program"): 3,
    ("start_user", "container"): 3,
    ("stop_user",): 6,
    ("toggle_resolver",): 3,
    ("restart",): 3,
}
"""The events of a random history, with their weights."""

SERVE = [("deploy", "open", "mesh"), ("start_task",)]
SCALE_TO_ZERO = [("deploy", "open", "idle"), ("stop_task", "open"), ("stop_task", "open")]
COMMON_EVENTS = [
    *SERVE, ("deploy", "open", "host"), ("start_task",), ("restart",), *SERVE, ("stop_user",),
    *SCALE_TO_ZERO, ("start_user", "container"), ("stop_user",),
    ("start_user", "program"), ("stop_user",),
    ("toggle_resolver",), *SERVE, ("toggle_resolver",), ("restart",), ("toggle_resolver",),
]  # fmt: skip
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 6))]


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
@pytest.mark.parametrize("seed", SEEDS)
def test_a_port_has_one_owner_after_every_event(site, protocol, seed):
    events = random.Random(f"{protocol} {seed}").choices(list(EVENTS), EVENTS.values(), k=250)
    History(site, protocol).run(COMMON_EVENTS + events)


def test_a_service_is_removed_while_a_container_has_its_port(site):
    contest = [("start_user", "container"), ("deploy", "open", "mesh"), ("remove",)]
    History(site, "tcp").run([*contest, ("stop_user",), *SERVE])


def test_a_stub_resolver_can_start_after_a_dns_service(site):
    site.serve("open", "udp", [53])
    assert site.host.listen("resolver", "udp", RESOLVER, 53)
    assert not site.host.listen("program", "udp", NODE, 53)
    site.host.settle()
    assert site.node.call(probe, "udp", RESOLVER, 53) == "resolver"
    assert site.ask("udp", 53) == "open"


def test_a_connection_through_the_mesh_survives_the_change_to_host_mode(site):
    history = History(site, "tcp")
    history.run(SERVE)
    assert site.client.call(service_traffic.hold, NODE, NUMBER) == "open"
    history.run([("deploy", "open", "host"), ("stop_task", "open"), ("start_task",)])
    assert site.client.call(service_traffic.held)


def test_a_new_container_does_not_make_the_agent_list_the_ports(site):
    site.serve("open", "tcp", [NUMBER])
    site.host.listed_tables()
    site.world.attach(site.node, site.network, "10.0.1.99/24", out=True, mesh=("tcp",))
    assert "inet overswarm-ports" not in site.host.listed_tables()


@pytest.mark.parametrize("count", [200, 2001, pytest.param(10001, marks=pytest.mark.release)])
def test_a_range_costs_other_services_nothing(site, count):
    def count_descriptors():
        return len(site.node.call(os.listdir, "/proc/self/fd"))

    serving = record("open", "tcp", [NUMBER])
    update = [replace(serving, service_disabled=True), None, serving]
    site.serve("open", "tcp", [NUMBER])
    calls, descriptors = site.host.count_calls("open", update), count_descriptors()

    numbers = range(10000, 10000 + count)
    is_held = count <= 1024
    site.serve("guarded", "udp", [5060, *numbers], balancing=Balancing(sticky=not is_held))
    assert site.host.count_calls("open", update) < 2 * calls
    for_ports = 3 * count + 2 * (count // QUEUE_SIZE)  # The keeper's queues are socket pairs.
    assert count_descriptors() < descriptors + 20 + for_ports * is_held
    assert f"10000-{numbers[-1]}" in site.node.sh("nft list table inet overswarm-clients")
    assert site.host.listen("late", "udp", NODE, 10001) != is_held
    site.host.settle()
    assert site.ask("udp", 10001) == "guarded"
    site.host.stop()
    assert not site.host.listen("program", "udp", NODE, 5060)
    assert site.host.listen("program", "udp", NODE, 10002) != is_held
    site.host.start()
    site.host.settle()
    if not is_held:
        assert site.ask("udp", 10002, STRANGER) == "program"
    for number in (numbers[0], numbers[-1]):
        assert site.ask("udp", number) == "guarded"
        assert site.ask("udp", number, STRANGER, SILENT) == SILENT
    assert site.ask("udp", numbers.stop, STRANGER) == REFUSED
