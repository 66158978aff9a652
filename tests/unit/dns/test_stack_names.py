"""A task finds the services of its own stack first, from the managers' store to the DNS reply."""

from __future__ import annotations

from ipaddress import ip_address
from random import Random

import dns.message
import dns.rcode
import pytest

from agent.dns import messages
from agent.dns.answers import answer
from agent.dns.names import NameRecord, NameTable
from agent.networks import service_names
from manager.rpc.service_names import service_name
from swarm import model
from swarm.contract import STACK_LABEL
from swarm.settings.one_off import ONE_OFF_LABEL, Origin

NETWORKS = ("proxy", "own")
OWN, OTHER, PLAIN = 10, 20, 30
"""The last part of a service's virtual addresses. Its task has the next number."""


def addresses(number):
    return ip_address(f"10.0.0.{number}"), ip_address(f"fd00::{number}")


def add(table, name, network, number=0, *, vip=True, running=True, replicas=1, labels=None):
    """Add a service with one task. A name such as ``shop_db`` puts it into a stack."""
    stack, _, alias = name.rpartition("_")
    vips = addresses(number) if vip and number else ()
    attachment = model.NetworkAttachmentConfig(target=network, aliases=(alias,))
    spec = model.ServiceSpec(
        annotations=model.Annotations(name=name, labels=labels or {STACK_LABEL: stack}),
        task=model.TaskSpec(networks=(attachment,)),
        replicated=model.ReplicatedService(replicas=replicas),
    )
    endpoint = model.Endpoint(
        virtual_ips=tuple(model.VirtualIP(network_id=network, addr=str(ip)) for ip in vips)
    )
    service = model.Service(id=name, spec=spec, endpoint=endpoint)
    service_names.put(table, service_name(service, model.Network(id=network), ()))
    if number and running and replicas:
        record = NameRecord(
            name=f"{name}.1.task",
            addresses=addresses(number + 1),
            service_name=name,
            service_id=name,
            virtual_ips=vips,
            aliases=(alias,),
            task_aliases=(f"{alias}-host",),
        )
        table.put(network, name, record)


@pytest.fixture
def table():
    made = NameTable()
    for network in NETWORKS:
        made.set_network(network, network)
    add(made, "shop_app", "own")
    add(made, "blog_db", "proxy", OTHER)
    return made


def reply(table, name, kind, client):
    query = messages.parse_query_untrusted(dns.message.make_query(name, kind).to_wire())
    local = answer(query, table, NETWORKS, Random(1), 4096, service_id=client, forward_labels=True)
    return local and dns.message.from_wire(local.reply)


def ask(table, name, client="shop_app"):
    """Return the numbers that a name leads to, which must be the same in both IP versions."""
    found = []
    for kind in ("A", "AAAA"):
        message = reply(table, name, kind, client)
        records = message.answer[0] if message and message.answer else ()
        found.append({int(record.address[-2:]) for record in records})
    assert found[0] == found[1]
    return found[0]


@pytest.mark.parametrize("network", NETWORKS)
@pytest.mark.parametrize("vip", [True, False])
def test_all_names_of_a_service_stay_in_the_stack(table, network, vip):
    add(table, "shop_db", network, OWN, vip=vip)
    add(table, "db", "proxy", PLAIN)
    for name in ("db", "DB.", f"db.{network}"):
        assert ask(table, name) == {OWN if vip else OWN + 1}
    for name in ("tasks.db", "db.1", "db-host"):
        assert ask(table, name) == {OWN + 1}
    (record,) = reply(table, "_80._tcp.db", "SRV", "shop_app").answer[0]
    assert str(record.target) == f"shop_db.1.{network}."
    assert ask(table, "blog_db") == {OTHER}


@pytest.mark.parametrize("network", NETWORKS)
@pytest.mark.parametrize("vip", [True, False])
@pytest.mark.parametrize("replicas", [0, 1])
def test_a_service_without_tasks_keeps_its_names(table, network, vip, replicas):
    add(table, "shop_db", network, OWN, vip=vip, running=False, replicas=replicas)
    assert ask(table, "db") == ({OWN} if vip else set())
    assert ask(table, "tasks.db") == ask(table, "db.1") == set()
    srv = reply(table, "db", "SRV", "shop_app")
    assert not (srv and srv.answer)


def test_nothing_else_answers_for_a_service_that_should_run(table):
    add(table, "db", "proxy", PLAIN)
    add(table, "shop_db", "own", OWN, vip=False, running=False)
    for name in ("db", "tasks.db"):
        assert reply(table, name, "A", "shop_app").rcode() == dns.rcode.NXDOMAIN


@pytest.mark.parametrize(("replicas", "expected"), [(0, PLAIN), (1, OWN)])
def test_a_container_stands_in_only_for_a_stopped_service(table, replicas, expected):
    add(table, "shop_db", "own", OWN, running=False, replicas=replicas)
    table.put("own", "c", NameRecord(name="db", addresses=addresses(PLAIN)))
    assert ask(table, "db") == {expected}


def test_a_stack_without_the_name_finds_that_of_another(table):
    assert ask(table, "db") == {OTHER}
    add(table, "shop_db", "own", OWN)
    assert ask(table, "db.proxy") == {OTHER}
    table.remove("own", "shop_db")
    service_names.put(table, service_names.pb.ServiceName(network_id="own", service_id="shop_db"))
    assert ask(table, "db") == {OTHER}


@pytest.mark.parametrize("client", ["", "nginx", "edge_traefik"])
def test_a_proxy_finds_both(table, client):
    add(table, "shop_db", "proxy", OWN)
    add(table, client or "unused", "proxy")
    assert ask(table, "db", client) == {OWN, OTHER}
    assert ask(table, "tasks.db", client) == {OWN + 1, OTHER + 1}


def test_a_one_off_task_has_the_stack_of_its_origin(table):
    add(table, "shop_db", "own", OWN)
    origin = Origin(
        service_id="shop_app",
        name="shop_app",
        slot=1,
        labels={STACK_LABEL: "shop"},
        container_labels={},
    )
    add(table, "job", "own", labels={ONE_OFF_LABEL: str(origin)})
    assert ask(table, "db", "job") == {OWN}
