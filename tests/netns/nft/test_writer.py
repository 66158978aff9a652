"""The writer of nftables tables, with a real kernel."""

from dataclasses import replace
from unittest import mock

import pytest

from agent.nft import Chain, Table, compare, direct
from agent.nft.writer import TableWriter
from agent.places import HOST
from swarm.linux.netns import in_netns
from swarm.linux.nftables import Nftables, NftablesError

RULES = ("ip saddr @s counter drop", "udp dport { 1, 2 } update @seen { ip saddr }")
TABLE = Table(
    name="inet t",
    chains={"in": Chain("input priority 0", RULES), "other": Chain()},
    sets={"s": "ipv4_addr"},
    logs={"seen": "ipv4_addr; flags dynamic,timeout; timeout 1h; size 8"},
)
ELEMENTS = {"s": {"10.0.0.1": ""}}


@pytest.fixture
def nft(netns):
    with in_netns(netns), Nftables() as nft:
        yield nft


@pytest.fixture
def writer(nft):
    return TableWriter(lambda _, step: step(nft), companion=lambda _: None)


def test_every_kind_of_change_is_found_and_undone_and_logs_stay(nft, writer):
    writer.put(HOST, TABLE, ELEMENTS)
    nft.run("add element inet t seen { 10.9.9.9 }")
    swapped = "".join(f"; add rule inet t in {rule}" for rule in reversed(RULES))
    for edit in (
        "flush chain inet t in",
        f"flush chain inet t in{swapped}",
        "add rule inet t other accept",
        "delete chain inet t other",
        "add chain inet t more { type filter hook input priority 1; policy drop; }",
        "add chain inet t in { type filter hook input priority 0; policy drop; }",
        "flush set inet t s",
        "add element inet t s { 10.0.0.2 }",
    ):
        assert writer.check(HOST, force=False) == (0, [])
        nft.run(edit)
        assert writer.check(HOST, force=False) == (1, []), edit
    assert writer.check(HOST) == (0, [])
    assert "10.9.9.9" in nft.text("list set inet t seen")
    nft.run("delete table inet t")
    assert writer.check(HOST) == (1, [])
    assert writer.repairs == {"dataplane": 9}


def test_the_next_agent_keeps_the_maps_that_the_old_rules_still_use(nft, writer):
    table = replace(TABLE, sets={"s": "ipv4_addr", "m": "ipv4_addr : classid"})

    def handles():
        return [item["map"]["handle"] for item in nft.list_table("inet", "t") if "map" in item]

    writer.put(HOST, table, {"m": {"10.0.0.1": "6000:10", "10.0.0.2": "6000:10"}, **ELEMENTS})
    before = handles()
    writer.forget()
    writer.put(HOST, table, {"m": {"10.0.0.1": "6000:10", "10.0.0.2": "6fff:fff0"}})
    assert handles() == before
    assert writer.check(HOST) == (0, [])


def test_a_periodic_check_lists_nothing_without_a_transaction(writer, monkeypatch):
    writer.put(HOST, TABLE, ELEMENTS)
    writer.check(HOST)
    monkeypatch.delattr(compare, "read")
    assert writer.check(HOST, force=False) == (0, [])


def test_only_foreign_transactions_make_a_periodic_check_list(nft, writer, monkeypatch):
    writer.put(HOST, TABLE, ELEMENTS)
    writer.check(HOST)
    nft.run("add rule inet t other accept")
    writer.put(HOST, TABLE, {})
    assert writer.check(HOST, force=False) == (1, [])
    writer.check(HOST)
    writer.put(HOST, TABLE, ELEMENTS)
    monkeypatch.delattr(compare, "read")
    assert writer.check(HOST, force=False) == (0, [])


def test_what_users_add_to_a_table_with_their_chain_stays(nft, writer):
    table = replace(TABLE, logs={}, chains={"in": Chain(rules=("jump user",))}, user_chain="user")
    writer.put(HOST, table, ELEMENTS)
    nft.run("add chain inet t theirs; add rule inet t user jump theirs")
    assert writer.check(HOST) == (0, [])
    nft.run("add rule inet t in drop")
    assert writer.check(HOST) == (1, [])
    assert writer.check(HOST) == (0, [])
    assert "jump theirs" in nft.text("list chain inet t user")


def test_a_change_of_a_damaged_table_restores_it_and_a_rejected_one_is_forgotten(nft, writer):
    writer.put(HOST, TABLE, ELEMENTS)
    nft.run("delete table inet t")
    writer.put(HOST, TABLE, {"s": {"10.0.0.2": ""}}, {})
    with pytest.raises(NftablesError):
        writer.put(HOST, TABLE, {"s": {"1 . 2": ""}}, ELEMENTS)
    assert writer.check(HOST) == (0, [])
    assert "10.0.0.1, 10.0.0.2" in nft.text("list set inet t s")


@pytest.mark.parametrize(
    ("types", "old", "new"),
    [
        ("ipv6_addr", {"fd00::1": ""}, {"fd00::2": ""}),
        ("inet_service : mark", {"80": "1"}, {"80": "65537"}),
        ("ipv4_addr . mark : ipv4_addr", {}, {"10.0.0.1 . 258": "10.0.0.2"}),
        ("ether_addr", {"02:00:00:00:00:01": ""}, {"02:42:0a:00:01:fe": ""}),
        ("ifname . mark", {"a . 1": ""}, {"fifteen-letters . 258": ""}),
        ("inet_proto . inet_service : verdict", {}, {"sctp . 80": "goto other"}),
        (
            "ipv6_addr . inet_proto . inet_service . mark : ipv6_addr . inet_service",
            {"fd00::1 . tcp . 80 . 0": "fd00::2 . 8080"},
            {"fd00::1 . udp . 80 . 1": "fd00::3 . 8080"},
        ),
    ],
)
def test_a_small_change_needs_no_library(nft, writer, monkeypatch, types, old, new):
    table = replace(TABLE, sets={**TABLE.sets, "m": types})
    writer.put(HOST, table, {"m": old})
    with monkeypatch.context() as patch:
        patch.delattr(Nftables, "run")
        writer.put(HOST, table, {"m": new})
    assert writer.check(HOST) == (0, [])


@pytest.mark.parametrize("extra", [0, 1])
def test_a_large_change_takes_the_library(nft, writer, extra):
    addresses = {f"fd00::{number + 1:x}": "" for number in range(direct.MAX_ELEMENTS + extra)}
    table = replace(TABLE, sets={**TABLE.sets, "m": "ipv6_addr"})
    writer.put(HOST, table, {})
    with mock.patch.object(nft, "run", wraps=nft.run) as run:
        writer.put(HOST, table, {"m": addresses})
    assert run.call_count == extra
    assert writer.check(HOST) == (0, [])


def test_a_table_that_cannot_be_restored_is_a_problem_until_it_is(nft, writer):
    writer.put(HOST, TABLE, ELEMENTS)
    with Nftables() as other:
        other.run("delete table inet t; add table inet t { flags owner; }")
        restored, failures = writer.check(HOST, force=False)
        assert (restored, list(writer.problems.values())) == (0, failures)
        assert "cannot restore the nftables table inet t" in failures[0]
        other.run("delete table inet t")
    assert writer.check(HOST, force=False) == (1, [])
    assert not writer.problems


def test_the_number_of_remembered_tables_is_limited(writer, monkeypatch):
    monkeypatch.setattr(compare, "MAX_REMEMBERED", 2)
    for port in range(1, 5):
        writer.put(HOST, Table(name="ip t", chains={"c": Chain(rules=(f"tcp dport {port}",))}), {})
        assert writer.check(HOST) == (0, [])
        assert len(compare._remembered) <= 2


def test_tables_that_differ_only_in_chain_names_share_an_expected_listing(nft, writer, monkeypatch):
    monkeypatch.setattr(compare, "_remembered", {})
    for name in ("a", "z"):
        chains = {name: Chain(rules=("drop",)), "m": Chain()}
        writer.put(HOST, Table(name="ip t", chains=chains), {})
        assert writer.check(HOST) == (0, [])
    assert len(compare._remembered) == 1
    nft.run("flush chain ip t z; add rule ip t m drop")
    assert writer.check(HOST) == (1, [])


def test_a_companion_lasts_as_long_as_any_other_table(nft):
    companion = replace(TABLE, name="inet companion")
    writer = TableWriter(lambda _, step: step(nft), companion=lambda _: companion)
    names = ("inet one", "inet two")
    for name in names:
        writer.put(HOST, replace(TABLE, name=name), {})
    for name in names:
        assert nft.list_table("inet", "companion")
        writer.remove(HOST, name)
    assert nft.query("list tables") == []
