"""SCTP through published ports, virtual addresses and policies, with real sockets."""

from __future__ import annotations

import time
from ipaddress import ip_address, ip_network

import pytest
from support.namespaces import balancers, sctp
from support.namespaces.ingress import CLIENT, SCTP, Ingress
from support.waiting import eventually

from agent.dataplane.names import outbound_name
from agent.endpoints import NetworkMember
from agent.gossip.records import Owner
from agent.linux import privileges
from agent.nft.table import replace_commands
from agent.policy import outbound
from agent.policy.directory import Description
from agent.policy.network import NetworkTable
from agent.ports import allowlist_rules
from agent.tasks.listening import versions_by_port
from swarm.settings.policy import Mode, parse_allow, parse_outbound

PUBLISHED, TARGET = SCTP.published_port, SCTP.target_port
NEAR, FAR = "203.0.113.1", "198.51.100.1"
"""The addresses of the task's node and of the other one."""
LARGE = 60_000
SEVERAL_HEARTBEATS = 2.0


def start(nodes):
    """Return the mesh and its task, on the second node.

    SCTP tells private addresses only to private peers, so the client has both kinds.
    """
    ingress = Ingress(nodes)
    for number, node in enumerate((nodes.one, nodes.two), 1):
        node.sh(f"ip addr add 192.168.{number}.1/24 dev c{number}")
        ingress.client.sh(f"ip addr add 192.168.{number}.9/24 dev c{number}")
    task = ingress.task(nodes.two, "10.0.1.12", "b")
    ingress.record(nodes.two, "10.0.1.12")
    for place in (task, ingress.client, nodes.one, nodes.two):
        place.call(sctp.shorten_timers)
    return ingress, task


def assert_echoes(size, *clients):
    errors = [client.call(sctp.broken, size) for client in clients]
    assert not any(errors), f"{size} bytes: {errors}"


def assert_lasting(*clients):
    assert_echoes(LARGE, *clients)
    time.sleep(SEVERAL_HEARTBEATS)
    assert_echoes(1000, *clients)


def load(file, table, elements):
    """Return the command that creates a table."""
    file.write_text("\n".join(replace_commands(table, elements)))
    return f"nft -f {file}"


@pytest.mark.usefixtures("ordinary_path")
def test_associations_pass_the_routing_mesh(nodes):
    ingress, task = start(nodes)
    task.call(sctp.serve, TARGET)
    # On the other node, this container has the task's outbound address.
    nodes.world.attach(nodes.one, nodes.net, "10.0.1.11/24", "fd00:1::11/64", out=True)
    # Path MTU discovery in the task would cost a client on the node a retransmission timeout.
    assert nodes.one.call(sctp.connect, "127.0.0.1", PUBLISHED) == "169.254.6.5"
    assert_echoes(LARGE, nodes.one)
    assert task.sh("nstat -asz IpFragFails").split()[-2] == "0"
    paths = [(ingress.client, entry, f"{entry[:-1]}9") for entry in (NEAR, FAR)]
    paths += [(ingress.client, f"::ffff:{FAR}", CLIENT)]
    for number, node in enumerate((nodes.one, nodes.two), 1):
        for prefix in (f"192.168.{number}.", f"2001:db8:{number}::"):
            paths += [(ingress.client, f"{prefix}1", f"{prefix}9")]
        paths += [(node, f"2001:db8:{number}::1", f"2001:db8:{number}::1")]
        paths += [(node, "127.0.0.1", "169.254.6.5"), (node, "::1", "fd6f:7673:7761:726e::5")]
    seen = [(entry, client.call(sctp.connect, entry, PUBLISHED)) for client, entry, _ in paths]
    assert seen == [(entry, source) for _, entry, source in paths], str(seen)
    assert nodes.two.plane.check().drift == nodes.two.call(balancers.drift) == 0
    clients = (ingress.client, nodes.one, nodes.two)
    assert_echoes(LARGE, *clients)
    # At a host's own IPv4 address, Linux does not lower a running association's MTU.
    for node, entry in ((nodes.one, "192.168.1.1"), (nodes.two, "192.168.2.1"), (nodes.two, NEAR)):
        assert node.call(sctp.connect, entry, PUBLISHED) == entry
    time.sleep(SEVERAL_HEARTBEATS)
    assert_echoes(1000, *clients)


@pytest.mark.release
@pytest.mark.usefixtures("ordinary_path")
def test_a_task_in_the_mesh_keeps_its_other_associations(nodes):
    ingress, task = start(nodes)
    client, address = ingress.client, "203.0.113.9"
    client.call(sctp.serve, 2905, address)
    assert task.call(sctp.open_from_listener, TARGET, address, 2905) == NEAR
    eventually(lambda: task.call(sctp.count_associations), 0)
    task.call(sctp.serve, TARGET, "0.0.0.0")
    assert versions_by_port(task.netns, [("sctp", TARGET)]) == {("sctp", TARGET): {4}}
    (endpoint_id,) = nodes.world.endpoints
    nodes.two.call(balancers.publish_on_host, endpoint_id, f"9000:{TARGET}/sctp", "172.30.192.2")
    # A client with a fixed port changes between the mesh and host mode.
    for port in (PUBLISHED, 9000, PUBLISHED):
        assert client.call(sctp.connect, NEAR, port, (address, 5000)) == address
        assert client.call(sctp.broken, LARGE) == {}
        client.call(sctp.close_all)
        eventually(lambda: client.call(sctp.count_associations), 0)
    assert client.call(sctp.connect, NEAR, 9000, (address, 0)) == address
    for source in (None, ("10.0.1.12", 0)):
        assert task.call(sctp.connect, address, 2905, source) == NEAR
    assert_lasting(client, task)


@pytest.mark.release
@pytest.mark.usefixtures("ordinary_path")
def test_allowlists_and_outbound_rules_apply_to_sctp(nodes, tmp_path):
    ingress, task = start(nodes)
    task.call(sctp.serve, TARGET)
    client = ingress.client

    def allow(prefix):
        port = allowlist_rules.Filter("sctp", PUBLISHED, (), (ip_network(prefix),))
        nodes.one.sh(load(tmp_path / "rules", allowlist_rules.table([port]), {}))

    (endpoint_id,) = nodes.world.endpoints
    rules = {outbound_name(endpoint_id): parse_outbound("2905/sctp, 2906 to any")}
    nodes.two.sh(load(tmp_path / "rules", *outbound.table(rules)))
    for port in (2905, 2906):
        client.call(sctp.serve, port, "203.0.113.9")
    for source in (None, ("10.0.1.12", 0)):
        assert task.call(sctp.connect, "203.0.113.9", 2905, source) == NEAR
        assert task.call(sctp.connect, "203.0.113.9", 2906, source, 0.5) == "TimeoutError"
    allow(CLIENT)
    assert client.call(sctp.connect, FAR, PUBLISHED) == CLIENT
    assert client.call(sctp.connect, "192.168.1.1", PUBLISHED, timeout=0.5) == "TimeoutError"
    assert_lasting(client, task)
    allow("192.168.1.9")
    assert len(client.call(sctp.broken, 100, timeout=0.5)) == 1
    assert client.call(sctp.connect, "192.168.1.1", PUBLISHED) == "192.168.1.9"


@pytest.mark.release
@pytest.mark.usefixtures("ordinary_path")
def test_a_policy_applies_to_sctp_behind_a_virtual_address(nodes, tmp_path):
    places = {"api": (nodes.one, "10.0.1.2"), "db": (nodes.two, "10.0.1.3")}
    api, db = (nodes.box(node, f"{address}/24") for node, address in places.values())
    nodes.service("10.0.1.100", "10.0.1.3")
    rules = {"db": parse_allow("2905/sctp, 2906 from container:api")}
    for node in (nodes.one, nodes.two):
        members = {
            ip_address(address): NetworkMember(owner=Owner(container=name), local=place is node)
            for name, (place, address) in places.items()
        }
        table = NetworkTable(1)
        table.update(Description(mode=Mode.ENFORCE, targets=rules), members)
        nodes.inside(node, load(tmp_path / "rules", table.layout, table.elements()))
    for box in (api, db):
        box.call(sctp.shorten_timers)
        for port in (2905, 2906):
            box.call(sctp.serve, port)
    for address in ("10.0.1.3", "10.0.1.100"):
        assert api.call(sctp.connect, address, 2905) == "10.0.1.2"
        assert api.call(sctp.connect, address, 2906, timeout=0.5) == "TimeoutError"
    assert db.call(sctp.connect, "10.0.1.2", 2905, timeout=0.5) == "TimeoutError"
    assert_lasting(api)


@pytest.mark.release
def test_a_task_is_the_client_of_a_published_port(nodes):
    """The server lists its outbound address, which the client has too, on its own node."""
    ingress, server = start(nodes)
    server.call(sctp.serve, TARGET)
    client = ingress.task(nodes.one, "10.0.1.11", "a")
    client.call(sctp.shorten_timers)
    assert client.call(sctp.connect, "192.0.2.2", PUBLISHED) == "192.0.2.1"
    assert_lasting(client)


@pytest.fixture
def without_header_rewriting(monkeypatch):
    """Nodes that are created afterwards act as in an unprivileged container."""
    monkeypatch.setattr(privileges, "can_rewrite_headers", lambda: False)


@pytest.mark.release
@pytest.mark.usefixtures("ordinary_path", "without_header_rewriting")
def test_sctp_clients_are_hidden_where_only_nat_is_allowed(nodes):
    ingress, task = start(nodes)
    task.call(sctp.serve, TARGET)
    for entry in (NEAR, FAR, "192.168.1.1"):
        assert ingress.client.call(sctp.connect, entry, PUBLISHED) == "10.0.1.1"
    assert ingress.client.call(sctp.connect, "2001:db8:1::1", PUBLISHED) == "fd00:1::1"
    assert_lasting(ingress.client)
