"""Whose answer a container gets."""

from ipaddress import ip_address
from random import Random

import dns.message
import dns.rrset
import pytest

from agent.dns.answers import Precedence, answer, has_overlay_address, overrides
from agent.dns.messages import parse_query_untrusted
from agent.dns.names import ENGINE_NETWORKS, NameRecord, NameTable

ADDRESS = ip_address("10.0.1.2")


@pytest.fixture
def names():
    table = NameTable()
    table.set_network("n1", "blue")
    table.put("n1", "e1", NameRecord(name="db", addresses=(ADDRESS,)))
    return table


@pytest.mark.parametrize(("name", "wanted"), [("DB", Precedence.AFTER_ENGINE), ("db.blue", None)])
def test_a_link_on_one_of_the_engines_networks_comes_first(names, name, wanted):
    query = parse_query_untrusted(dns.message.make_query(name, "A").to_wire())
    local = answer(query, names, ["n1"], Random(0), 512, links={(ENGINE_NETWORKS, "db"): ""})
    assert local.precedence is wanted


@pytest.mark.parametrize(("kind", "data"), [("SRV", "0 1 80 far.example."), ("A", "192.0.2.9")])
def test_only_records_of_the_requested_type_override_ours(kind, data):
    message = dns.message.make_query("db.example.", kind)
    query = parse_query_untrusted(message.to_wire())
    reply = dns.message.make_response(message)
    reply.answer.append(dns.rrset.from_text("db.example.", 0, "IN", "CNAME", "example."))
    reply.additional.append(dns.rrset.from_text("ns.example.", 0, "IN", kind, data))
    assert not overrides(query, reply.to_wire())
    reply.answer.append(dns.rrset.from_text("example.", 0, "IN", kind, data))
    assert overrides(query, reply.to_wire())


@pytest.mark.parametrize(("address", "wanted"), [(str(ADDRESS), True), ("172.18.0.2", False)])
def test_the_engines_partial_view_of_an_overlay_is_told_from_a_link(names, address, wanted):
    reply = dns.message.make_response(dns.message.make_query("db.", "A"))
    reply.answer.append(dns.rrset.from_text("db.", 0, "IN", "A", address))
    assert has_overlay_address(reply.to_wire(), names, ["n1"]) is wanted


def test_names_keep_resolving_while_the_table_is_rebuilt(names):
    with names.rebuilding():
        names.remove_network("n1")
        names.put("n1", "e2", NameRecord(name="web", addresses=(ADDRESS,)))
        assert names.lookup(["n1"], "db", "A") == (ADDRESS,)
        version = names.version
    assert names.version > version
    assert [names.lookup(["n1"], name, "A") for name in ("db", "web")] == [None, (ADDRESS,)]
