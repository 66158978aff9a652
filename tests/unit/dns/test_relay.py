"""What changes in a message between a container and an upstream server."""

from random import Random

import dns.flags
import dns.message
import dns.rcode
import dns.rrset
import pytest
from dns.edns import ECSOption, EDEOption, GenericOption, OptionType

from agent.dns import messages, relay

COOKIE = GenericOption(OptionType.COOKIE, b"c" * 24)
KEEPALIVE = GenericOption(OptionType.KEEPALIVE, b"\1\0")
PADDING = GenericOption(OptionType.PADDING, bytes(9))
END_TO_END = [ECSOption("192.0.2.0", 24), EDEOption(3), GenericOption(65001, b"x")]
QUERY = messages.parse_query_untrusted(dns.message.make_query("a.test", "A", 1, 0).to_wire())


def reply_with(count, *options):
    reply = dns.message.make_response(QUERY.message)
    reply.use_edns(0, dns.flags.DO, options=list(options))
    for number in range(count):
        reply.answer.append(dns.rrset.from_text("a.test.", 60, "IN", "A", f"192.0.2.{number}"))
    return reply


def test_only_hop_by_hop_options_are_removed():
    reply = reply_with(2, COOKIE, *END_TO_END, KEEPALIVE, PADDING).to_wire()
    assert relay.for_client(reply, QUERY) == reply_with(2, *END_TO_END).to_wire()


def test_records_after_the_edns_record_do_not_move():
    reply = bytearray(reply_with(1, COOKIE).to_wire())
    fields = bytes.fromhex("0001 0001 0000003c 0004 c0000235")
    reply += b"\2ns\0" + fields + (0xC000 | len(reply)).to_bytes(2) + fields
    reply[11] += 2
    relayed = dns.message.from_wire(relay.for_client(bytes(reply), QUERY))
    assert [option.otype for option in relayed.options] == [OptionType.PADDING]
    assert [str(rrset.name) for rrset in relayed.additional] == ["ns."]


def test_a_bare_error_gets_the_question_but_no_edns_record():
    relayed = relay.for_client(QUERY.data[:2] + b"\x81\x01" + bytes(8), QUERY)
    reply = dns.message.from_wire(relayed)
    assert (reply.rcode().name, reply.edns, reply.question) == ("FORMERR", -1, [QUERY.question])


@pytest.mark.parametrize("rcode", [dns.rcode.NOERROR, dns.rcode.NXDOMAIN, dns.rcode.BADVERS])
def test_truncation_keeps_the_response_code_and_the_answers_that_fit(rcode):
    reply = reply_with(40, *END_TO_END)
    reply.set_rcode(rcode)
    data = reply.to_wire()
    assert relay.truncate(data, QUERY, len(data)) == data
    short = dns.message.from_wire(relay.truncate(data, QUERY, 512))
    assert short.flags == reply.flags | dns.flags.TC
    assert (short.rcode(), short.ednsflags, len(short.answer[0])) == (rcode, reply.ednsflags, 29)


def test_a_damaged_reply_stays_within_the_limit():
    intact, rng = reply_with(3, COOKIE, *END_TO_END).to_wire(), Random(1)
    for _ in range(2000):
        damaged = bytearray(intact[: rng.randrange(12, 2 * len(intact))])
        damaged[rng.randrange(len(damaged))] = rng.choice((0, 1, 41, 0xC0, 0xFF))
        assert len(relay.truncate(relay.for_client(bytes(damaged), QUERY), QUERY, 70)) <= 70


def test_a_local_reply_echoes_the_dnssec_flags_and_no_option():
    asked = dns.message.make_query(
        "db", "A", want_dnssec=True, flags=dns.flags.CD, options=[COOKIE, PADDING]
    )
    query = messages.parse_query_untrusted(asked.to_wire())
    reply = dns.message.from_wire(messages.reply_code(query, dns.rcode.NXDOMAIN, 512))
    assert reply.flags & dns.flags.CD
    assert (reply.ednsflags, list(reply.options)) == (dns.flags.DO, [])
