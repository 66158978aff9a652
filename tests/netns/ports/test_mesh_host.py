"""The routing mesh on a real host: its other networks, its own clients, and tracked connections."""

from __future__ import annotations

import ipaddress

import pytest
from support.namespaces import balancers, service_traffic
from support.namespaces.balanced import Nodes
from support.namespaces.ingress import CLIENT, PORTS, Ingress
from support.namespaces.peers import start_probing
from support.waiting import eventually

from agent.gossip.records import EndpointRecord, RestrictedPorts
from swarm.settings.balancing import Balancing
from swarmctl.lab.processes import wait_until

pytestmark = pytest.mark.netns

TASK = "10.0.1.12"
ENTRIES = {"198.51.100.1": CLIENT, "2001:db8:1::1": "2001:db8:1::9"}
CLOSE_WAIT = 5


@pytest.fixture
def ingress(nodes: Nodes) -> Ingress:
    made = Ingress(nodes)
    for node in (nodes.one, nodes.two):
        node.sh("ip link set lo up; sysctl -qw net.ipv4.conf.all.rp_filter=1")
    return made


@pytest.mark.long
def test_the_ingress_subnet_does_not_hide_a_network_of_the_site(ingress: Ingress) -> None:
    """A machine behind the default route has the task's address.

    It is a client of the task, too.
    """
    one, site = ingress.pair.one, ingress.client
    ingress.task(ingress.pair.two, TASK, "task")
    ingress.record(ingress.pair.two, TASK)
    assert site.call(service_traffic.ask, "198.51.100.1", 30080) == ("task", CLIENT), (
        "without a default route"
    )
    site.sh(f"ip addr add {TASK}/32 dev lo")
    one.sh(f"ip route add default via {CLIENT}")
    site.call(service_traffic.answer, TASK, "site")
    assert one.call(service_traffic.hold, TASK) == "site"
    assert one.call(service_traffic.ask, "192.0.2.1", 30080) == ("task", "192.0.2.1")
    assert (
        site.call(service_traffic.ask_from, TASK, 4444, "198.51.100.1", 30080) == "task 169.254.6.5"
    )
    one.sh(
        "nft 'table inet fw { chain in { type filter hook input priority 0; "
        "tcp sport 8000 ct state new drop; }; }'"
    )
    one.ingress.remove(TASK)
    assert one.call(service_traffic.held), (
        "the end of the task is not that of the host's connection"
    )


@pytest.mark.long
def test_the_firewall_sees_the_published_port_and_a_private_destination(ingress) -> None:
    """As under Docker. This firewall admits nothing else, and keeps its own marks."""
    one, client = ingress.pair.one, ingress.client
    box = ingress.task(ingress.pair.two, TASK, "task")
    ingress.record(ingress.pair.two, TASK)
    allowed = "iifname c1 th dport { 30080, 30868 } meta mark 7 ct mark 0 accept"
    one.sh(f"""nft 'table inet firewall {{
        chain early {{ type filter hook prerouting priority -150; iifname c1 meta mark set 7; }}
        chain filter {{
            type filter hook forward priority 0; policy drop; ct direction reply accept
            ip saddr {CLIENT} ip daddr 172.16.0.0/12 {allowed}
            ip6 saddr 2001:db8:1::9 ip6 daddr fd00::/8 {allowed}
        }}
    }}'""")
    for version, (entry, source) in zip((4, 6), ENTRIES.items(), strict=True):
        assert client.call(service_traffic.ask, entry, 30080) == ("task", source)
        assert client.call(service_traffic.ask_udp, entry, 30080) == f"task {source}"
        box.call(service_traffic.sctp_open, version)
        client.call(service_traffic.sctp_knock, entry, 30868)
        assert box.call(service_traffic.sctp_heard) == (source, 3868)


@pytest.mark.long
@pytest.mark.parametrize("egress_hook", [True, False])
def test_routing_rules_of_other_programs_do_not_cut_the_mesh(nodes, egress_hook) -> None:
    """A VPN claims all but the host's own links, and another program every marked packet."""
    ingress = Ingress(nodes, egress_hook=egress_hook)
    ingress.task(nodes.two, TASK, "task")
    ingress.record(nodes.two, TASK, balancing=Balancing(sticky=True))  # slots above 0
    for node in (nodes.one, nodes.two):
        node.sh(
            "for ip in 'ip -4' 'ip -6'; do $ip route add blackhole default table 52;"
            " $ip rule add table 52;"
            " $ip rule add table main suppress_prefixlength 0;"
            " $ip rule add not fwmark 0/0xffffffff table 52; done;"
            " ip rule add to 172.30.192.0/31 table 52"
        )
    for entry, source in ENTRIES.items():
        for _ in range(8):
            assert ingress.client.call(service_traffic.ask_udp, entry, 30080) == f"task {source}"


@pytest.mark.long
def test_a_client_with_another_address_of_the_task_is_answered(ingress) -> None:
    one, two, client = ingress.pair.one, ingress.pair.two, ingress.client
    box = ingress.task(two, TASK, "task")
    box.sh(
        "ip link add blue up type veth peer name peer; ip link set peer up;"
        " ip addr add 10.0.7.5/24 dev blue; ip addr add 2001:db8:1::9/128 dev blue nodad"
    )
    ingress.record(two, TASK)
    client.sh("ip route add local 10.0.7.0/24 dev lo")
    seen = {"10.0.7.5": "169.254.6.5", "10.0.7.255": "169.254.6.5", "10.0.7.6": "10.0.7.6"}
    for node, link in ((one, "198.51.100"), (two, "203.0.113")):
        node.sh(f"ip route add default via {link}.9")
        for source, expected in seen.items():
            answer = client.call(service_traffic.ask_from, source, 4444, f"{link}.1", 30080)
            assert answer == f"task {expected}"
    answer = client.call(service_traffic.ask_udp, "2001:db8:1::1", 30080)
    assert answer == "task fd6f:7673:7761:726e::5"


def test_ports_answer_on_loopback(ingress: Ingress) -> None:
    one, two = ingress.pair.one, ingress.pair.two
    ingress.task(two, TASK, "task")
    ingress.record(two, TASK)
    for node in (one, two):
        for address, seen in (("127.0.0.1", "169.254.6.5"), ("::1", "fd6f:7673:7761:726e::5")):
            assert node.call(service_traffic.ask, address, 30080) == ("task", seen)
            assert node.call(service_traffic.ask_udp, address, 30080) == f"task {seen}"


def test_a_program_on_loopback_keeps_only_that_address(ingress: Ingress) -> None:
    one, two = ingress.pair.one, ingress.pair.two
    one.call(service_traffic.answer, "127.0.0.1", "host", 30080)
    ingress.task(two, TASK, "task")
    ingress.record(two, TASK)
    with pytest.raises(OSError, match="in use"):
        one.call(service_traffic.answer, "198.51.100.1", "late", 30080)
    assert one.call(service_traffic.ask, "127.0.0.1", 30080)[0] == "host"
    assert ingress.client.call(service_traffic.ask, "198.51.100.1", 30080)[0] == "task"


@pytest.mark.long
def test_ipv6_clients_on_loopback_reach_a_task_without_ipv6(ingress: Ingress) -> None:
    one = ingress.pair.one
    ingress.task(one, TASK, "task")
    record = EndpointRecord(name="t", endpoint_ip=TASK, ingress_ports=PORTS)
    one.ingress.put(TASK, record, local=True)
    one.call(
        balancers.mesh_refresh
    )  # the relay's own sockets are not taken for a program of the host
    assert one.call(service_traffic.hold, "::1", 30080) == "task"
    assert one.call(service_traffic.held)
    assert one.call(service_traffic.ask_udp, "::1", 30080) == "task 169.254.6.5"
    assert (
        ingress.client.call(service_traffic.refused, "2001:db8:1::1", 30080)[0]
        == "ConnectionRefusedError"
    )
    one.ingress.remove(TASK, local=True)
    assert one.call(service_traffic.refused, "::1", 30080)[0] == "ConnectionRefusedError"


@pytest.mark.long
def test_a_udp_flow_that_began_before_the_port_reaches_it_with_replies_of_any_size(
    ingress: Ingress,
) -> None:
    two, client = ingress.pair.two, ingress.client
    box = ingress.task(two, TASK, "task")
    entries = {"198.51.100.1": CLIENT, "2001:db8:1::1": "2001:db8:1::9"}
    for entry in entries:
        assert client.call(service_traffic.ask_udp, entry, 30080, 5555) == "ConnectionRefusedError"
    ingress.record(two, TASK)
    for entry, source in entries.items():
        assert client.call(service_traffic.ask_udp, entry, 30080, 5555) == f"task {source}"
        for size in (1440, 4000):  # the first attempts may only discover the path's MTU
            answers = (
                client.call(service_traffic.ask_udp, entry, 30080, timeout=3, size=size)
                for _ in range(4)
            )
            assert f"task {source}" in answers, size
    client.call(service_traffic.answer, "203.0.113.9", "outside", 53)
    assert box.call(service_traffic.ask_udp, "203.0.113.9", 53) == "outside 203.0.113.1", (
        "other UDP leaves as before"
    )


@pytest.mark.long
def test_a_half_closed_connection_is_tracked_for_an_hour(nodes: Nodes) -> None:
    client, server = nodes.box(nodes.one, "10.0.1.2/24"), nodes.box(nodes.two, f"{TASK}/24")
    server.call(service_traffic.accept_silently, 8000)
    nodes.service("10.0.1.200", TASK)
    assert client.call(service_traffic.hold, "10.0.1.200") == "silent"
    client.call(service_traffic.half_close)

    def timeouts() -> list[int]:
        return nodes.one.call(service_traffic.tracked_in, nodes.router(nodes.one), CLOSE_WAIT)

    wait_until(timeouts, seconds=10, what="the server does not acknowledge the end")
    assert timeouts()[0] > 3000
    assert nodes.one.balancer.count_connections(nodes.net.id, [ipaddress.ip_address(TASK)]) == 1


@pytest.mark.long
def test_a_host_without_tasks_or_agent_answers_on_the_ingress_network(ingress: Ingress) -> None:
    one, two = ingress.pair.one, ingress.pair.two
    start_probing(one, ingress.net.id)
    two.stop()
    eventually(lambda: one.plane.answering({two.vtep}), {two.vtep})


@pytest.mark.long
def test_a_udp_flow_ends_when_its_address_is_no_longer_published(ingress) -> None:
    one, client = ingress.pair.one, ingress.client
    ingress.task(one, TASK, "task")
    ingress.record(one, TASK)
    flow = (service_traffic.ask_udp, "198.51.100.1", 30080, 5555)
    assert client.call(*flow) == f"task {CLIENT}"
    ports = RestrictedPorts(prefixes=(ipaddress.ip_network("192.0.2.0/24"),), ports=PORTS)
    record = EndpointRecord(name="t", service_id="s", endpoint_ip=TASK, restricted_ports=(ports,))
    one.ingress.put(TASK, record, local=True)
    eventually(lambda: client.call(*flow), "ConnectionRefusedError")
    assert one.call(service_traffic.ask_udp, "192.0.2.1", 30080) == "task 192.0.2.1"
