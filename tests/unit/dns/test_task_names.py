"""Tests slot names, tasks that are not yet healthy, and SRV records, from endpoint to DNS reply."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address
from random import Random

import dns.flags
import dns.message
import dns.rcode
import pytest

from agent.dns import messages
from agent.dns.answers import Precedence, answer
from agent.dns.names import NameTable
from agent.dns.records import name_record
from agent.gossip.records import EndpointRecord, decode_endpoint_untrusted
from agent.networks import Attachment, ServiceConfig, Stage, service_names
from agent.networks.records import endpoint_records
from swarm.api.overswarm.v1.networks_pb2 import ServiceName

SERVICE = ServiceConfig(
    service_id="s",
    service_name="shop_db",
    aliases=("db",),
    stage=Stage.SERVING,
    named_ports=("pg:5432/tcp",),
)


@pytest.fixture
def table():
    made = NameTable()
    made.set_network("n", "blue")
    return made


def add(table, slot, number, *, reach=None, **changes):
    attachment = Attachment(
        **dict.fromkeys(("attachment_id", "network_id", "target", "netns", "interface", "mac"), ""),
        endpoint_id=f"e{number}",
        container_id=f"c{number}",
        container_name=f"shop_db.{slot or 'node'}.t{number}",
        addresses=(f"10.0.0.{number}/24", f"fd00::{number}/64"),
        aliases=("host",),
        service=replace(SERVICE, slot=slot, **changes),
    )
    for key, sent in endpoint_records(attachment).items():
        record = decode_endpoint_untrusted(sent.encode())
        vip = ip_address(record.virtual_ip) if record.virtual_ip else None
        table.put("n", key, name_record(record, vip, **reach or {}))


def ask(table, name, kind="A", limit=4096):
    query = messages.parse_query_untrusted(dns.message.make_query(name, kind).to_wire())
    local = answer(query, table, ("n",), Random(1), limit)
    data = local and local.reply
    assert len(data or b"") <= limit
    return data and dns.message.from_wire(data)


def values(table, name, kind="A"):
    return sorted(each.to_text() for rrset in ask(table, name, kind).answer for each in rrset)


def test_a_slot_has_a_name_under_each_name_of_its_service(table):
    add(table, 1, 11)
    add(table, 2, 12)
    for name in ("db.1", "shop_db.1", "DB.1.blue"):
        assert values(table, name) == ["10.0.0.11"]
    assert values(table, "db.2", "AAAA") == ["fd00::12"]
    add(table, 1, 11, stage=Stage.DRAINING)
    assert values(table, "db.1") == ["10.0.0.11"]
    add(table, 1, 21)
    assert values(table, "db.1") == ["10.0.0.21"]
    assert ask(table, "db.3").rcode() == dns.rcode.NXDOMAIN


def test_the_slot_of_a_task_on_an_engine_is_in_its_name(table):
    record = EndpointRecord(
        name="db.3.xyz", service_name="db", service_id="s", endpoint_ip="10.0.0.3"
    )
    table.put("n", "e", name_record(record, None))
    assert values(table, "db.3") == ["10.0.0.3"]


@pytest.mark.parametrize("vips", [(), ("10.0.0.99",)])
def test_early_tasks_have_names_but_do_not_serve(table, vips):
    add(table, 1, 11, virtual_ips=vips)
    add(table, 2, 12, virtual_ips=vips, stage=Stage.STARTING, early=True)
    add(table, 3, 13, virtual_ips=vips, stage=Stage.STARTING)
    assert values(table, "tasks.db") == ["10.0.0.11", "10.0.0.12"]
    assert values(table, "db.2") == ["10.0.0.12"]
    assert len(values(table, "db", "SRV")) == 2
    assert values(table, "db") == list(vips or ["10.0.0.11"])


FALLBACK = {"stage": Stage.STARTING, "fallback": True}
SHARED = ("db", "shop_db", "db.blue", "tasks.db", "host", "db.1")
ABSENT = [{"silent": True}, {"unreachable": True}]


@pytest.mark.parametrize("name", SHARED)
@pytest.mark.parametrize("reach", [{}, *ABSENT])
def test_a_name_leads_to_a_starting_task_only_while_no_healthy_one_has_it(table, name, reach):
    add(table, 1, 21, **FALLBACK)
    assert values(table, name) == ["10.0.0.21"]
    assert values(table, name, "AAAA") == ["fd00::21"]
    add(table, 1, 11, reach=reach)
    assert values(table, name) == ["10.0.0.11"]


@pytest.mark.parametrize("name", ["db", "tasks.db", "host"])
@pytest.mark.parametrize("reach", ABSENT)
def test_starting_tasks_that_can_be_reached_precede_others(table, name, reach):
    add(table, 1, 11, stage=Stage.DRAINING, fallback=True)
    add(table, 2, 12, reach=reach, **FALLBACK)
    assert values(table, name) == ["10.0.0.12"]
    add(table, 3, 13, **FALLBACK)
    add(table, 4, 14, **FALLBACK)
    assert values(table, name) == ["10.0.0.13", "10.0.0.14"]


def test_a_starting_task_keeps_the_names_that_only_it_has(table):
    add(table, 2, 12, virtual_ips=("10.0.0.99",), **FALLBACK)
    assert values(table, "db") == ["10.0.0.99"]
    add(table, 1, 11, virtual_ips=("10.0.0.99",))
    assert values(table, "db.2") == values(table, "shop_db.2.t12") == ["10.0.0.12"]
    assert table.reverse(("n",), ip_address("10.0.0.12")) == "shop_db.2.t12.blue"


def test_the_fallback_combines_with_early_discovery(table):
    add(table, 2, 12, early=True, **FALLBACK)
    assert values(table, "db") == ["10.0.0.12"]
    add(table, 1, 11)
    assert values(table, "db") == ["10.0.0.11"]
    assert values(table, "tasks.db") == ["10.0.0.11", "10.0.0.12"]


def test_with_start_first_the_serving_task_keeps_the_name(table):
    add(table, 1, 11)
    add(table, 1, 21, stage=Stage.STARTING, early=True)
    assert values(table, "db.1") == ["10.0.0.11"]
    assert len(values(table, "db", "SRV")) == 1


@pytest.mark.parametrize(
    ("name", "port"),
    [("db", 5432), ("tasks.db.blue", 5432), ("_pg._tcp.db", 5432), ("_53._udp.tasks.db", 53)],
)
def test_srv_records_list_the_tasks_with_their_addresses(table, name, port):
    add(table, 1, 11, weight=3)
    add(table, 0, 12)
    assert values(table, name, "SRV") == [
        f"0 1 {port} shop_db.node.t12.blue.",
        f"0 3 {port} shop_db.1.blue.",
    ]
    additional = {(str(each.name), str(each[0])) for each in ask(table, name, "SRV").additional}
    assert len(additional) == 4
    assert {("shop_db.1.blue.", "10.0.0.11"), ("shop_db.node.t12.blue.", "fd00::12")} < additional
    assert values(table, "shop_db.node.t12.blue") == ["10.0.0.12"]


def test_other_names_with_underscores_are_forwarded(table):
    add(table, 1, 11)
    assert values(table, "_pg._tcp.db") == []
    for name in ("_pg._udp.db", "_65536._tcp.db", "_ldap._tcp.example.org"):
        assert ask(table, name, "SRV") is None


@pytest.mark.parametrize(
    ("network", "name", "kind", "precedence"),
    [
        ("shop.example", "db", "TXT", Precedence.WITHOUT_UPSTREAM),
        ("shop.example", "idle", "A", Precedence.AFTER_UPSTREAM),
        ("shop.example", "db", "A", None),
        ("shop.example", "db.2", "A", None),
        ("shop.example", "tasks.db", "TXT", None),
        ("shop.example_default", "db", "TXT", None),
        ("blue", "db", "TXT", None),
    ],
)
def test_a_network_named_like_a_domain_hides_no_records(table, network, name, kind, precedence):
    table.set_network("n", network)
    add(table, 1, 11)
    idle = ServiceName(
        network_id="n", service_id="i", name="idle", virtual_ips=["10.0.0.99"], idle=True
    )
    service_names.put(table, idle)
    wire = dns.message.make_query(f"{name}.{network}", kind).to_wire()
    local = answer(messages.parse_query_untrusted(wire), table, ("n",), Random(1), 4096)
    assert local.precedence is precedence


def test_only_missing_answers_truncate_an_srv_reply(table):
    for slot in range(1, 13):
        add(table, slot, slot)
    reply = ask(table, "db", "SRV", limit=512)
    assert (len(reply.answer[0]), bool(reply.flags & dns.flags.TC)) == (12, False)
    assert len(reply.additional) < 24
    for slot in range(13, 20):
        add(table, slot, slot)
    assert ask(table, "db", "SRV", limit=512).flags & dns.flags.TC


@pytest.mark.parametrize("vips", [[], ["10.0.0.99"]])
def test_names_of_absent_tasks_are_not_forwarded(table, vips):
    service = ServiceName(network_id="n", service_id="s", name="db", virtual_ips=vips)
    service_names.put(table, service)
    absent = ["db.1.blue", "tasks.DB.blue", *([] if vips else ["db.blue"])]
    for name in absent:
        for kind in ("A", "AAAA", "SRV"):
            assert ask(table, name, kind).rcode() == dns.rcode.NXDOMAIN
    for name in ("web.1.blue", "tasks.web.blue", "db.x.blue", "tasks.db.red"):
        assert ask(table, name) is None
    service_names.put(table, ServiceName(network_id="n", service_id="s"))
    assert all(ask(table, name) is None for name in absent)
