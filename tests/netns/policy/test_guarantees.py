"""Policy guarantees under late records, rule changes, agent downtime and a damaged table."""

from __future__ import annotations

import ipaddress

import pytest
from support.namespaces import balancers, packets, policing, policy_traffic
from support.namespaces.policy_routers import routers_in, task
from support.waiting import eventually

from agent.dataplane.names import outbound_name
from agent.endpoints import NetworkMember
from agent.gossip.records import Owner
from agent.policy.matches import MAX_FLOWS
from swarm.settings import policy
from swarm.settings.policy import ALLOW, OUTBOUND
from swarmctl.lab.processes import wait_until

pytestmark = pytest.mark.long

SHOP = {"api": {}, "web": {}, "db": {ALLOW: "5432, 5432/udp from api"}}


@pytest.fixture
def routers(tmp_path):
    with routers_in(tmp_path) as routers:
        yield routers


@pytest.fixture
def shop(routers):
    """``api`` and ``web`` on one node, ``db`` on the other."""
    routers.describe("enforce", SHOP)
    one, two = routers.nodes
    places = ((one, "api"), (one, "web"), (two, "db"))
    return [routers.box(node, task(name)) for node, name in places]


def test_an_open_network_has_no_table(routers):
    for mode, count in (("open", 0), ("audit", 1), ("enforce", 1), ("open", 0)):
        routers.describe(mode, SHOP)
        assert routers.one.in_router(routers.net, "nft list tables").count("policy") == count
    assert "outbound" not in routers.one.sh("nft list tables")


def test_the_clients_node_decides_while_the_servers_has_not_heard_of_it(routers, shop):
    db = shop[2]
    new = routers.box(routers.one)
    routers.own((new, task("api")), nodes=[routers.one])
    assert new.reaches(db.v4, 5432)
    assert not new.reaches(db.v6, 80)


def test_a_reused_address_has_no_rights_even_if_one_node_is_behind(routers, shop):
    api, _, db = shop
    flow = (db.v4, "udp", 5432)
    assert api.connect([flow], [flow])[0]
    routers.own((api, task("web")), nodes=[routers.one])
    assert not api.connect([flow], reuse=True)[0]
    assert not api.reaches(db.v4, 5432)
    routers.own((api, task("api")), nodes=[routers.one])
    routers.own((db, task("web")), nodes=[routers.two])
    target = (db.v4, "tcp", 5432)
    assert api.connect([flow, target], silent=[target]) == (set(), set())


def test_unknown_rights_are_no_rights_but_cause_no_reset(routers, shop):
    api, _, db = shop
    target = (db.v4, "tcp", 5432)
    routers.own((db, task("undescribed")))
    assert api.connect([target], silent=[target]) == (set(), set())
    routers.own((db, task("db")))
    starting = NetworkMember(owner=Owner(container="new"), local=True, pending=True)
    routers.one.call(policing.policy_update, members={ipaddress.ip_address(api.v4): starting})
    assert api.connect([target], silent=[target]) == (set(), set())


def test_tasks_of_a_removed_service_keep_their_connections(routers, shop):
    api, _, db = shop
    assert api.reaches(db.v4, 5432)
    routers.describe("enforce", {"db": SHOP["db"]})
    assert api.reaches(db.v4, 5432, reuse=True)


def test_a_connection_from_before_tracking_survives_if_the_server_speaks_first(routers):
    api, db = routers.box(routers.one, task("api")), routers.box(routers.two, task("db"))
    assert api.reaches(db.v4, 5432)
    routers.describe("enforce", SHOP)
    db.process.call(policy_traffic.speak_first)
    assert api.process.call(policy_traffic.hear, (db.v4, "tcp", 5432)) == b"first"
    assert api.reaches(db.v4, 5432, reuse=True)
    assert routers.recorded("allowed4") == {(api.v4, db.v4, "tcp", 5432): 1}
    assert not db.reaches(api.v4, 5432)


def test_such_a_connection_also_survives_audit_and_ends_with_its_rule(routers):
    api, db = routers.box(routers.one, task("api")), routers.box(routers.two, task("db"))
    assert api.reaches(db.v4, 5432)
    routers.describe("audit", {"api": {}, "db": {}})
    db.process.call(policy_traffic.speak_first)
    assert api.process.call(policy_traffic.hear, (db.v4, "tcp", 5432)) == b"first"
    assert routers.recorded("audited4") == {(api.v4, db.v4, "tcp", 5432): 1}
    routers.describe("enforce", SHOP)
    assert api.reaches(db.v4, 5432, reuse=True)
    routers.describe("enforce", {"api": {ALLOW: "all from db"}, "db": {}})
    assert not api.reaches(db.v4, 5432, reuse=True)


def test_allowed_traffic_loses_nothing_while_policies_change(routers, shop):
    api, web, db = shop
    rules = {**SHOP, "db": {ALLOW: "icmp from api"}}
    routers.describe("enforce", rules)
    assert api.process.call(packets.ping_until, db.v4, 10)
    api.process.call(packets.ping_start, db.v4)
    for number in range(12):
        other = {"web": {ALLOW: f"{number + 1} from db, label:n={number}"}}
        routers.describe(("enforce", "audit", "enforce", "open")[number % 4], rules | other)
        routers.own((web, task(("web", "api")[number % 2])))
    sent, answered = api.process.call(packets.ping_stop)
    assert sent == answered > 0


def test_each_connection_is_recorded_once(routers, shop):
    api, web, db = shop
    routers.virtual("10.0.9.9", db)
    engine = routers.box(routers.one)
    routers.own((engine, None), nodes=[routers.two])
    routers.describe("audit", SHOP, nodes=[routers.two])
    routers.describe("open", SHOP, nodes=[routers.one])
    assert engine.reaches(db.v4, 81)
    routers.describe("audit", SHOP)
    assert api.reaches("10.0.9.9", 5432)
    assert web.reaches(db.v6, 5432)
    assert web.process.ping(api.v4, timeout=10)
    routers.describe("audit", {**SHOP, "web": {ALLOW: "1 from db"}})
    assert web.reaches(db.v6, 5432, reuse=True)
    routers.describe("enforce", SHOP)
    assert api.reaches("10.0.9.9", 5432, reuse=True)
    assert not web.reaches(db.v6, 5432, reuse=True)
    assert routers.recorded("allowed4") == {(api.v4, db.v4, "tcp", 5432): 1}
    audited = {(engine.v4, db.v4, "tcp", 81): 1, (web.v4, api.v4, "icmp", 0): 1}
    assert routers.recorded("audited4") == audited
    assert routers.recorded("audited6") == {(web.v6, db.v6, "tcp", 5432): 1}
    assert routers.recorded("refused6") == {(web.v6, db.v6, "tcp", 5432): 1}


def test_multicast_is_recorded_for_each_receiver(routers, shop):
    api, web, _ = shop
    other = routers.box(routers.one, task("db"))
    api.process.sh("ip route add 224.0.0.0/4 dev eth0")
    for address in ("224.0.0.251", "239.1.2.3"):
        api.process.call(packets.send_payload, address, 5432, b"x")
    eventually(lambda: routers.recorded("allowed4"), {(api.v4, other.v4, "udp", 5432): 2})
    eventually(lambda: routers.recorded("refused4"), {(api.v4, web.v4, "udp", 5432): 2})


def test_a_full_record_changes_no_verdict(routers, shop):
    api, web, db = shop
    web.process.sh(
        'python3 -c "import socket; s = socket.socket(type=socket.SOCK_DGRAM)\n'
        f"for port in range(1, {MAX_FLOWS + 101}): s.sendto(b'', ('{db.v4}', port))\""
    )
    assert len(routers.recorded("refused4")) == MAX_FLOWS
    listed = routers.one.in_router(routers.net, "nft list counter inet overswarm-policy unrecorded")
    assert "packets 100 " in listed
    assert not web.reaches(db.v4, 5432)
    assert api.reaches(db.v4, 5432)


def test_rules_hold_without_the_agent_and_the_next_one_needs_no_manager(routers, shop):
    api, web, db = shop
    assert api.reaches(db.v4, 5432)
    for node in routers.nodes:
        node.stop()
    assert not web.reaches(db.v4, 5432)
    routers.two.in_router(routers.net, "nft delete table inet overswarm-policy")
    for node in routers.nodes:
        node.start()
        node.plane.reconcile(routers.world.wanted(node, routers.net))
        routers.start(node)
    assert api.reaches(db.v4, 5432, reuse=True)
    assert not db.reaches(api.v4)
    assert routers.recorded("refused4")[web.v4, db.v4, "tcp", 5432] == 1


def test_damage_is_repaired(routers, shop):
    api, web, _ = shop
    table = "inet overswarm-policy"
    for count, damage in enumerate(
        (
            "flush ruleset",
            f"flush chain {table} forward",
            f"insert rule {table} judge accept",
            f"add element {table} self4 {{ {web.v4} . {api.v4} }}",
        ),
        1,
    ):
        routers.one.in_router(routers.net, f"nft '{damage}'")
        wait_until(
            lambda n=count: routers.one.call(balancers.table_repairs).get("policy", 0) >= n,
            seconds=30,
            what=damage,
        )
        routers.one.call(policing.policy_update)
        assert not web.reaches(api.v4)


def test_the_largest_rules_load_and_users_text_stays_out_of_them(routers, shop):
    api, web, db = shop
    text = 'label:a"}#$=\\"@x{accept}'
    ports = ",".join(str(5432 + 2 * n) for n in range(policy.MAX_ITEMS))
    names = ",".join(f"s{n}" for n in range(policy.MAX_ITEMS))
    rules = [f"{ports} from {text}", f"1 from {names}"]
    rules += (f"{n} from s{n}" for n in range(2, policy.MAX_RULES))
    labels = {"db": {ALLOW: ";".join(rules)}, "api": {'a"}#$': '\\"@x{accept}'}}
    routers.describe("enforce", SHOP | labels)
    assert api.reaches(db.v4, 5432)
    assert not web.reaches(db.v4, 5432)
    assert "@x" not in routers.one.in_router(routers.net, "nft list ruleset")


def test_outbound_rules(routers):
    host, site = routers.nodes
    host.sh("ip -6 addr add 2001:db8:1::1/64 dev eth0 nodad")
    site.sh("ip -6 addr add 2001:db8:1::2/64 dev eth0 nodad")
    for each in routers.nodes:
        each.call(policy_traffic.echo, [80, 81])
    api, web = (routers.box(host, task(name), out=True) for name in ("api", "web"))
    outside = (str(site.vtep), "2001:db8:1::2", str(host.vtep))
    targets = {(a, p, n) for a in outside for p, n in (("tcp", 80), ("tcp", 81), ("udp", 80))}
    limited = {outbound_name(api.endpoint_id): (task("api"), f"all to {site.vtep}")}
    host.call(policing.policy_update, limited=limited)  # the managers have not described it yet
    allowed = {each for each in targets if each[0] == str(site.vtep)}
    assert api.connect(targets, allowed)[0] == allowed

    routers.describe("open", {"api": {OUTBOUND: f"80 to {site.vtep}/32, 2001:db8::/32"}})
    kept, ended = (str(site.vtep), "tcp", 80), (str(site.vtep), "tcp", 81)
    assert api.connect(allowed, reuse=True) == ({kept}, {ended})
    assert api.connect(targets)[0] == {kept, ("2001:db8:1::2", "tcp", 80)}
    assert web.connect(targets - {(str(host.vtep), "udp", 80)})[1] == set()
    assert api.reaches(web.v4, 81)
    assert host.call(policing.policy_check) == 0

    host.sh("nft flush ruleset")
    wait_until(lambda: host.call(balancers.drift), seconds=30, what="nobody notices")
    host.call(policing.policy_update)
    assert not api.reaches(str(site.vtep), 81)

    routers.describe("open", {"api": {}})
    assert api.reaches(str(site.vtep), 81)
    assert "overswarm-outbound" not in host.sh("nft list tables")
