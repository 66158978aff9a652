"""A prepared reply is, byte for byte, the one that parsing the query would have led to."""

from __future__ import annotations

from ipaddress import ip_address
from random import Random

import dns.edns
import dns.flags
import dns.message
import dns.rcode
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agent.dns import messages, prepared, server
from agent.dns.names import NameRecord, NameTable
from agent.dns.prepared import PreparedReplies

NAMES = (
    *("db", "db.backend", "tasks.db", "db.1", "one", "one.backend", "nosuch",
      "tasks.db.other", "."),
    *("example.org", "1.0.0.10.in-addr.arpa", "9.9.9.9.in-addr.arpa", "_80._tcp.db", r"a\000b.db"),
)  # fmt: skip
OPTIONS = (
    [],
    [dns.edns.GenericOption(dns.edns.COOKIE, b"Cookie\0\xc0")],
    [dns.edns.GenericOption(dns.edns.PADDING, b"\0" * 9)],
)


def make_table(tasks: int) -> NameTable:
    table = NameTable()
    table.set_network("n1", "backend")
    table.put("n1", "one", NameRecord(name="one", addresses=(ip_address("10.1.0.1"),)))
    for number in range(1, tasks + 1):
        addresses = (ip_address((10 << 24) + number), ip_address((0xFD << 120) + number))
        record = NameRecord(
            name=f"db.{number}.x", addresses=addresses, service_name="db", service_id="s1"
        )
        table.put("n1", f"e{number}", record)
    return table


TABLES = {tasks: make_table(tasks) for tasks in (1, 3, 40)}


def make_server(table: NameTable) -> server.Server:
    """Without upstreams, a query that would be forwarded gets SERVFAIL at once."""
    return server.Server(
        names=table, networks=("n1",), upstreams=(), forwarder=None, rng=Random(1), group=None
    )


def ask(served: server.Server, data: bytes, *, tcp: bool = False, seed: int | None = None) -> bytes:
    replies: list[bytes] = []
    if seed is not None:
        served._rng.seed(seed)
    served._handle(data, replies.append, tcp=tcp)
    (reply,) = replies
    return reply


def wire(name: str, kind: str = "A", **more: object) -> bytes:
    return dns.message.make_query(name, kind, **more).to_wire()


def addresses(reply: bytes) -> list[str]:
    return [str(each) for rrset in dns.message.from_wire(reply).answer for each in rrset]


SETTINGS = {
    "kind": ("A", "A", "AAAA", "PTR", "SRV", "TXT"),
    "rdclass": ("IN", "IN", "IN", "CH"),
    "flags": (0, dns.flags.RD, dns.flags.RD | dns.flags.AD, dns.flags.CD),
    "payload": (None, 100, 0x241, 0x261, 1232, 65535),  # two differ like upper and lower case
    "ednsflags": (0, dns.flags.DO),
    "options": OPTIONS,
    "tcp": (False, True),
}


def check_queries(rng: Random) -> None:
    """Send similar queries to one server, and each to a fresh server that must parse it."""
    table = rng.choice(list(TABLES.values()))
    served, name = make_server(table), rng.choice(NAMES)
    chosen = {key: rng.choice(values) for key, values in SETTINGS.items()}
    for _ in range(6):
        if rng.random() < 0.4:
            key = rng.choice(list(SETTINGS))
            chosen[key] = rng.choice(SETTINGS[key])
        more = dict(chosen, id=rng.randrange(1 << 16))
        tcp, seed = more.pop("tcp"), rng.randrange(1000)
        if more["payload"] is None:
            more |= {"ednsflags": None, "options": None}
        data = bytearray(wire("".join(rng.choice((c, c.upper())) for c in name), **more))
        if rng.random() < 0.2:
            data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        expected = ask(make_server(table), bytes(data), tcp=tcp, seed=seed)
        assert ask(served, bytes(data), tcp=tcp, seed=seed) == expected


@pytest.mark.parametrize("examples", [20, pytest.param(600, marks=pytest.mark.long)])
def test_prepared_replies_equal_those_of_the_library(examples: int) -> None:
    seeds = given(st.integers(0, 1 << 32))
    settings(max_examples=examples)(seeds(lambda seed: check_queries(Random(seed))))()


@pytest.mark.parametrize("more", [{}, {"payload": 1232}, {"options": OPTIONS[1]}])
def test_a_repeated_query_is_not_parsed_and_still_rotates(monkeypatch, more) -> None:
    served = make_server(TABLES[3])
    ask(served, wire("db", **more))
    monkeypatch.delattr(messages, "parse_query_untrusted")
    replies = [ask(served, wire("Db", id=number, **more)) for number in range(20)]
    assert {addresses(reply)[0] for reply in replies} == {"10.0.0.1", "10.0.0.2", "10.0.0.3"}
    last = dns.message.from_wire(replies[-1])
    assert (last.id, str(last.question[0].name)) == (19, "Db.")


def test_truncated_replies_rotate_through_all_addresses() -> None:
    served = make_server(TABLES[40])
    replies = [ask(served, wire("db")) for _ in range(8)]
    assert all(len(reply) <= 512 and reply[2] << 8 & dns.flags.TC for reply in replies)
    assert len({each for reply in replies for each in addresses(reply)}) == 40


def test_every_change_takes_effect_at_once() -> None:
    table = make_table(1)
    served = make_server(table)
    record = NameRecord(name="new", addresses=(ip_address("10.2.0.1"),))
    for change, expected in (
        (lambda: None, []),
        (lambda: table.put("n1", "new", record), ["10.2.0.1"]),
        (lambda: table.set_network("n1", "other"), []),
        (lambda: table.set_network("n1", "backend"), ["10.2.0.1"]),
        (lambda: served.configure(("n2",), ()), []),
        (lambda: served.configure(("n1",), ()), ["10.2.0.1"]),
        (lambda: table.remove("n1", "new"), []),
        (lambda: table.put("n1", "new", record), ["10.2.0.1"]),
        (lambda: table.remove_network("n1"), []),
    ):
        change()
        assert addresses(ask(served, wire("new.backend"))) == expected


def test_the_memory_is_limited(monkeypatch) -> None:
    monkeypatch.setattr(prepared, "MAX_PREPARED_BYTES", 2000)
    replies, asked = PreparedReplies(), [wire(f"n{number}.example.org") for number in range(10)]
    for data in asked:
        replies.put(messages.parse_query_untrusted(data), None, tcp=False)
    assert 0 < sum(replies.get(data, tcp=False) is not None for data in asked) <= 4
    large = messages.parse_query_untrusted(wire("db"))
    replies.put(large, bytes(2000), tcp=False)
    assert replies.get(large.data, tcp=False) is None
    replies.put(large, None, tcp=False)
    replies.cache(large, bytes(2000), 0, tcp=False, of_engine=False)
    assert replies.get(large.data, tcp=False) is None


def test_a_query_whose_meaning_depends_on_its_id_is_not_prepared() -> None:
    """The owner of the EDNS record is a pointer to the id, whose first byte is the root."""
    data = wire("example.org", id=0, payload=1232)
    data = data[:-11] + b"\xc0\0" + data[-10:]
    served = make_server(TABLES[1])
    assert dns.message.from_wire(ask(served, data)).rcode() == dns.rcode.SERVFAIL
    assert dns.message.from_wire(ask(served, b"\x7f" + data[1:])).rcode() == dns.rcode.FORMERR


def test_a_damaged_reply_is_cached_whole_or_not_at_all() -> None:
    query, rng = messages.parse_query_untrusted(wire("tasks.db", payload=1232, id=1)), Random(1)
    intact, kept = ask(make_server(TABLES[3]), query.data), 0
    for _ in range(2000):
        damaged, replies = bytearray(intact), PreparedReplies()
        damaged[rng.randrange(len(intact))] = rng.choice((0, 1, 41, 0xC0, rng.randrange(256)))
        reply = bytes(damaged[: rng.randrange(2 * len(intact))])
        replies.put(query, None, tcp=False)
        replies.cache(query, reply, 0, tcp=False, of_engine=False)
        cached = replies.get(query.data, tcp=False)
        if cached.is_cached:
            kept += 1
            assert len(cached.reply(query.data, rng)) == len(reply)
    assert 0 < kept < 1000
