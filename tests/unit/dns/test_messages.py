"""Parsing queries, writing replies, and what malformed messages lead to."""

from __future__ import annotations

from contextlib import suppress
from ipaddress import ip_address
from random import Random

import dns.edns
import dns.flags
import dns.message
import dns.opcode
import dns.rcode
import dns.rrset
import dns.tsig
import dns.tsigkeyring
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from agent.dns import messages
from agent.dns.answers import answer
from agent.dns.names import NameRecord, NameTable
from swarm.errors import WireError

NETWORKS = ("n1",)


def make_table(tasks: int = 2) -> NameTable:
    table = NameTable(ttl=7)
    table.set_network("n1", "backend")
    for number in range(tasks):
        record = NameRecord(
            name=f"db.{number}",
            addresses=(ip_address((10 << 24) + number + 1),),
            service_name="db",
            service_id="s1",
        )
        table.put("n1", f"e{number}", record)
    return table


TABLE = make_table()


def ask(
    name: str, kind: str = "A", *, table: NameTable = TABLE, tcp: bool = False, edns: int = -1
) -> dns.message.Message | None:
    message = dns.message.make_query(name, kind, use_edns=edns, payload=1232)
    query = messages.parse_query_untrusted(message.to_wire())
    limit = messages.MAX_MESSAGE if tcp else query.udp_limit
    local = answer(query, table, NETWORKS, Random(1), limit)
    if local is None:
        return None
    data = local.reply
    assert len(data) <= limit
    reply = dns.message.from_wire(data)
    assert message.is_response(reply)
    assert reply.flags & dns.flags.RA
    return reply


def texts(reply: dns.message.Message | None) -> list[str]:
    assert reply is not None
    return sorted(str(record) for rrset in reply.answer for record in rrset)


def test_a_known_name_returns_its_addresses() -> None:
    reply = ask("db.")
    assert texts(reply) == ["10.0.0.1", "10.0.0.2"]
    assert reply is not None
    assert reply.answer[0].ttl == 7
    assert reply.flags & dns.flags.AA


@pytest.mark.parametrize("kind", ["AAAA", "MX", "TXT", "HTTPS", "ANY"])
def test_a_known_name_without_records_of_that_type_is_not_forwarded(kind: str) -> None:
    reply = ask("db.backend", kind)
    assert texts(reply) == []
    assert reply is not None
    assert reply.rcode() == dns.rcode.NOERROR


@pytest.mark.parametrize("kind", ["A", "AAAA", "MX", "TXT", "HTTPS"])
@pytest.mark.parametrize("name", ["nosuch", "tasks.nosuch", "NoSuch."])
def test_unknown_single_labels_are_not_forwarded(name: str, kind: str) -> None:
    reply = ask(name, kind)
    assert reply is not None
    assert reply.rcode() == dns.rcode.NXDOMAIN


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("example.org", "A"),
        (".", "NS"),
        ("9.9.9.9.in-addr.arpa", "PTR"),
        ("db.other", "A"),
        ("example.org", "PTR"),
    ],
)
def test_all_other_names_are_forwarded(name: str, kind: str) -> None:
    assert ask(name, kind) is None


def test_reverse_lookup() -> None:
    assert texts(ask("1.0.0.10.in-addr.arpa", "PTR")) == ["db.0.backend."]


def test_reverse_lookup_of_a_name_that_is_too_long_for_dns() -> None:
    table = NameTable()
    table.put("n1", "e1", NameRecord(name="x" * 70, addresses=(ip_address("10.0.0.9"),)))
    reply = ask("9.0.0.10.in-addr.arpa", "PTR", table=table)
    assert texts(reply) == []


def test_a_long_answer_over_udp_is_truncated() -> None:
    reply = ask("db", table=make_table(200))
    assert reply is not None
    assert reply.flags & dns.flags.TC
    assert 20 <= len(texts(reply)) < 200


def test_a_long_answer_over_tcp_is_complete() -> None:
    reply = ask("db", table=make_table(2000), tcp=True)
    assert reply is not None
    assert not reply.flags & dns.flags.TC
    assert len(texts(reply)) == 2000


@pytest.mark.parametrize("edns", [-1, 0])
@pytest.mark.parametrize("name", ["db", "DB.backend.", "db.backend"])
@pytest.mark.parametrize("kind", ["A", "AAAA"])
def test_address_records_are_written_as_dnspython_does(name: str, kind: str, edns: int) -> None:
    table = NameTable()
    table.set_network("n1", "backend")
    both = (ip_address("10.0.0.1"), ip_address("fd00::1"))
    table.put("n1", "e1", NameRecord(name="db", addresses=both))
    message = dns.message.make_query(name, kind, use_edns=edns)
    query = messages.parse_query_untrusted(message.to_wire())
    data = answer(query, table, NETWORKS, Random(1), 512).reply
    expected = dns.message.make_response(message, recursion_available=True, our_payload=4096)
    expected.flags |= dns.flags.AA
    text = "10.0.0.1" if kind == "A" else "fd00::1"
    owner = message.question[0].name
    expected.answer.append(dns.rrset.from_text(owner, table.ttl, "IN", kind, text))
    assert data == expected.to_wire()


def test_a_client_with_edns_gets_longer_answers() -> None:
    reply = ask("db", table=make_table(70), edns=0)
    assert reply is not None
    assert len(texts(reply)) == 70
    assert reply.edns == 0


def test_other_classes_are_refused() -> None:
    query = messages.parse_query_untrusted(
        dns.message.make_query("version.bind", "TXT", "CH").to_wire()
    )
    reply = dns.message.from_wire(answer(query, TABLE, NETWORKS, Random(1), 512).reply)
    assert reply.rcode() == dns.rcode.REFUSED


def refused(data: bytes) -> int:
    with pytest.raises(messages.BadQueryError) as caught:
        messages.parse_query_untrusted(data)
    assert caught.value.reply[:2] == data[:2]
    return dns.message.from_wire(caught.value.reply).rcode()


def test_other_opcodes_are_not_implemented() -> None:
    message = dns.message.make_query("db", "A")
    message.set_opcode(dns.opcode.NOTIFY)
    assert refused(message.to_wire()) == dns.rcode.NOTIMP


def test_several_questions_are_a_format_error() -> None:
    message = dns.message.make_query("db", "A")
    message.question += dns.message.make_query("db", "AAAA").question
    assert refused(message.to_wire()) == dns.rcode.FORMERR


def test_an_unknown_edns_version_is_rejected() -> None:
    message = dns.message.make_query("db", "A", use_edns=0)
    data = bytearray(message.to_wire())
    data[-5] = 1  # the version byte of an OPT record without options
    assert refused(bytes(data)) == dns.rcode.BADVERS


def test_signed_query_with_an_unknown_key_is_refused() -> None:
    message = dns.message.make_query("db", "A")
    message.use_tsig(dns.tsigkeyring.from_text({"k.": "MTIzNA=="}), "k.")
    assert refused(message.to_wire()) == dns.rcode.FORMERR


def test_responses_and_incomplete_headers_get_no_reply() -> None:
    response = dns.message.make_response(dns.message.make_query("db", "A")).to_wire()
    for data in (response, b"", b"\0" * 11):
        with pytest.raises(messages.BadQueryError) as caught:
            messages.parse_query_untrusted(data)
        assert caught.value.reply == b""


VALID = dns.message.make_query("db.backend", "A", use_edns=0).to_wire()
LOOP = VALID[:12] + b"\xc0\x0c\x00\x01\x00\x01"


@given(st.binary(max_size=200) | st.builds(bytes.__add__, st.just(VALID[:4]), st.binary()))
@example(LOOP)
@example(VALID[:12] + b"\xff" * 60)
def test_any_message_is_answered_or_a_wire_error(data: bytes) -> None:
    check(data)


@given(st.lists(st.tuples(st.integers(0, len(VALID) - 1), st.integers(0, 255)), max_size=6))
def test_a_damaged_query_is_answered_or_a_wire_error(damage: list[tuple[int, int]]) -> None:
    data = bytearray(VALID)
    for position, value in damage:
        data[position] = value
    check(bytes(data))


def check(data: bytes) -> None:
    try:
        query = messages.parse_query_untrusted(data)
    except messages.BadQueryError as error:
        if error.reply:
            dns.message.from_wire(error.reply)  # must be a valid message
        return
    for limit in (query.udp_limit, messages.MAX_MESSAGE):
        local = answer(query, TABLE, NETWORKS, Random(1), limit)
        if local is not None:
            assert len(local.reply) <= limit
            dns.message.from_wire(local.reply)


@given(st.binary(max_size=100))
def test_any_reply_is_accepted_or_a_wire_error(data: bytes) -> None:
    query = messages.parse_query_untrusted(VALID)
    for hostile in (data, VALID[:2] + b"\x80" + data):
        with suppress(WireError):
            messages.parse_reply_untrusted(hostile, query)


def test_reply_must_match_id_and_question() -> None:
    query = messages.parse_query_untrusted(
        dns.message.make_query("example.org", "A", id=77).to_wire()
    )
    good = dns.message.make_response(query.message)
    assert messages.parse_reply_untrusted(good.to_wire(), query) == dns.rcode.NOERROR
    other_id = dns.message.make_response(dns.message.make_query("example.org", "A", id=78))
    other_name = dns.message.make_response(dns.message.make_query("example.com", "A", id=77))
    for wrong in (other_id, other_name, query.message):
        with pytest.raises(WireError):
            messages.parse_reply_untrusted(wrong.to_wire(), query)


def test_a_refusal_may_omit_the_question() -> None:
    query = messages.parse_query_untrusted(VALID)
    refusal = dns.message.make_response(query.message)
    refusal.question = []
    refusal.set_rcode(dns.rcode.REFUSED)
    assert messages.parse_reply_untrusted(refusal.to_wire(), query) == dns.rcode.REFUSED


def with_padding(size):
    def query(length):
        padding = dns.edns.GenericOption(dns.edns.PADDING, bytes(length))
        return dns.message.make_query("db", "A", options=[padding], payload=65535).to_wire()

    return query(size - len(query(0)))


def with_options(count):
    options = [dns.edns.GenericOption(65001, b"x")] * count
    return dns.message.make_query("db", "A", options=options).to_wire()


def with_strings(count):
    message = dns.message.make_query("db", "A")
    message.additional.append(dns.rrset.from_text("db.", 0, "IN", "TXT", '"" ' * count))
    return message.to_wire()


@pytest.mark.parametrize(
    ("query", "limit"),
    [
        (with_padding, messages.MAX_QUERY),
        (with_options, messages.MAX_OPTIONS),
        (with_strings, messages.MAX_OTHER_DATA),
    ],
)
def test_a_query_beyond_a_limit_is_refused_without_parsing_it(monkeypatch, query, limit):
    assert messages.parse_query_untrusted(query(limit)).name == "db"
    monkeypatch.delattr(dns.message, "from_wire")
    with pytest.raises(messages.BadQueryError) as caught:
        messages.parse_query_untrusted(query(limit + 1))
    assert caught.value.reply[3] & 0xF == dns.rcode.FORMERR


def test_a_reply_with_thousands_of_questions_is_refused():
    query = messages.parse_query_untrusted(with_options(0))
    reply = query.data[:2] + b"\x80\0\x30\0" + bytes(6) + b"\0\0\1\0\1" * 0x3000
    with pytest.raises(WireError, match="several questions"):
        messages.parse_reply_untrusted(reply, query)


@pytest.mark.parametrize("options", [None, [], [dns.edns.GenericOption(10, b"cookie\n!")]])
def test_common_queries_are_parsed_as_dnspython_does(monkeypatch, options):
    def parse(data):
        try:
            return messages.parse_query_untrusted(data)
        except messages.BadQueryError as error:
            return error.reply

    intact = dns.message.make_query("_A-1.b", "A", options=options).to_wire()
    assert not parse(intact).is_parsed
    samples = [intact, intact + b"\0"]
    for length in (57, 58, 59, 60, 64):  # around the longest name and label
        labels = (b"\x3f" + b"a" * 63) * 3 + bytes([length]) + b"a" * length
        samples.append(intact[:12] + labels + intact[17:])
    for offset in range(len(intact)):
        samples.append(intact[:offset])
        for value in b"\0\1.\xc0":
            samples.append(intact[:offset] + bytes([value]) + intact[offset + 1 :])
    results = list(map(parse, samples))
    monkeypatch.setattr(messages, "_parse_common_query", lambda *_: None)
    assert results == list(map(parse, samples))
