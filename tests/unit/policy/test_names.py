"""Outbound rules with host names: syntax, DNS reply handling and the node's address cache."""

from __future__ import annotations

from ipaddress import ip_address

import dns.message
import dns.rcode
import dns.rrset
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.harness.examples import examples

from agent.dns import messages
from agent.dns.messages import Answer
from agent.policy import gate, resolved
from agent.policy.gate import NameGate
from agent.policy.resolved import Resolved
from swarm.errors import InvalidArgumentError
from swarm.settings import policy
from swarm.settings.policy import format_rules, parse_outbound

ONE, TWO, SIX = map(ip_address, ("192.0.2.1", "192.0.2.2", "2001:db8::1"))


def test_names_are_folded_and_mix_with_prefixes():
    rules = parse_outbound("443 to 10.0.0.0/8, API.Example.com., *.example.org; 80 to any, a.b")
    text = "443 to api.example.com, *.example.org, 10.0.0.0/8; 80 to a.b, any"
    assert format_rules(rules) == text
    assert parse_outbound(text) == rules


@pytest.mark.parametrize(
    ("name", "allowed"),
    [
        *((name, True) for name in ("api.example.com", "a.example.org", "a.b.example.org")),
        *((name, False) for name in ("example.org", "myexample.org", "x.api.example.com")),
    ],
)
def test_a_wildcard_stands_for_all_names_below_it(name, allowed):
    (rule,) = parse_outbound("443 to api.example.com, *.example.org")
    assert rule.allows(ONE, "tcp", 443, [name]) is allowed
    assert not rule.allows(ONE, "tcp", 80, [name])
    assert not rule.allows(ONE, "tcp", 443)


@pytest.mark.parametrize(
    "name",
    [
        *("db", "anny", "*", "*.", "*example.org", "a.*.org", "a..org", "-a.org", "10.1.2"),
        *("https://a.org", "a.org:443", "a.org/x", "a.org b.org", "bücher.de", "\u212a.org"),
        *(f"{'a' * 64}.org", f"{'a.' * 126}org"),
    ],
    ids=lambda name: name[:16],
)
def test_invalid_names(name):
    with pytest.raises(InvalidArgumentError, match=r"such as api\.example\.com"):
        parse_outbound(f"443 to {name}")


def test_the_number_of_names_is_limited():
    text = "443 to " + ", ".join(f"h{number}.org" for number in range(policy.MAX_NAMES))
    parse_outbound(f"{text}; 80 to h0.org")
    with pytest.raises(InvalidArgumentError, match="more than 64 host names"):
        parse_outbound(f"{text}; 80 to other.org")


QUERY = messages.parse_query_untrusted(dns.message.make_query("API.example.com", "A").to_wire())


def reply(*records, rcode=dns.rcode.NOERROR):
    response = dns.message.make_response(QUERY.message)
    response.set_rcode(rcode)
    for name, ttl, kind, data in map(str.split, records):
        response.answer.append(dns.rrset.from_text(name, int(ttl), "IN", kind, data))
    response.additional.append(dns.rrset.from_text("api.example.com.", 9, "IN", "A", "192.0.2.9"))
    return response.to_wire()


CHAIN = reply(
    "edge.cdn.net. 20 A 192.0.2.1",
    "other.net. 20 A 192.0.2.2",
    "api.example.com. 300 CNAME Mid.cdn.net.",
    "mid.cdn.net. 60 CNAME edge.cdn.net.",
    "edge.cdn.net. 900 AAAA 2001:db8::1",
)


def test_only_the_end_of_the_chain_counts_and_no_longer_than_its_links():
    assert messages.parse_answer_untrusted(CHAIN, QUERY) == Answer(
        "api.example.com", (("mid.cdn.net", 300), ("edge.cdn.net", 60)), ((ONE, 20), (SIX, 60))
    )


def test_errors_and_loops_have_no_addresses():
    failed = reply("api.example.com. 5 A 192.0.2.1", rcode=dns.rcode.NXDOMAIN)
    loop = reply("api.example.com. 5 CNAME a.org.", "a.org. 5 CNAME api.example.com.")
    for data in (failed, loop):
        assert not messages.parse_answer_untrusted(data, QUERY).addresses


def test_the_number_of_records_is_limited(monkeypatch):
    monkeypatch.setattr(messages, "MAX_ANSWERS", 1)
    data = reply("api.example.com. 5 A 192.0.2.1", "api.example.com. 5 A 192.0.2.2")
    assert messages.parse_answer_untrusted(data, QUERY).addresses == ((ONE, 5),)


@settings(max_examples=examples(50))
@given(st.integers(0, len(CHAIN)), st.binary(max_size=3), st.booleans())
def test_a_damaged_reply_raises_nothing(position, damage, is_cut):
    data = CHAIN[:position] + damage + (b"" if is_cut else CHAIN[position + len(damage) :])
    assert messages.parse_answer_untrusted(data, QUERY).name == "api.example.com"


def test_other_names_cannot_displace_the_allowed_ones(monkeypatch):
    monkeypatch.setattr(resolved, "MAX_ALLOWED", 2)
    monkeypatch.setattr(resolved, "MAX_OTHERS", 2)
    monkeypatch.setattr(resolved, "MAX_ALIASES", 2)
    known = Resolved()
    known.set_patterns(frozenset({"*.example.org"}))
    for name, address in (("a", ONE), ("b", TWO), ("a", ONE)):
        assert known.put(f"{name}.example.org", address, 9) is None
    for name in "xyz":
        assert known.put(f"{name}.net", SIX, 9) is None
        known.put_alias("cdn.net", f"{name}.example.org", 9)
    assert known.names(SIX, 0) == ["y.net", "z.net"]
    assert known.aliases("cdn.net", 0) == ["y.example.org", "z.example.org"]
    assert known.aliases("cdn.net", 9) == []
    assert known.put("c.example.org", ONE, 20) == TWO
    assert known.deadlines(ONE) == {"*.example.org": 20}


def watching(path, now):
    """Return a gate for rules without names, which needs no kernel."""
    made = NameGate(path, lambda: now[0])
    made.set_rules({"gw": parse_outbound("all to any")})
    return made


@pytest.mark.parametrize(("ttl", "seconds"), [(-1, 35), (0, 35), (60, 65), (2**31 - 1, 604805)])
async def test_how_long_an_answer_counts(tmp_path, ttl, seconds):
    now = [100.0]
    names = watching(tmp_path / "lookups", now)
    await names.admit("gw", Answer("a.org", (), ((ONE, ttl),)))
    now[0] += seconds
    assert (names.names("gw", ONE, age=0.5), names.names("gw", ONE)) == (["a.org"], [])


async def test_local_addresses_and_odd_names_do_not_count(tmp_path):
    names = watching(tmp_path / "lookups", [0.0])
    local = ("169.254.7.7", "127.0.0.1", "0.0.0.0", "224.0.0.1", "fe80::1", "::ffff:192.0.2.1")
    await names.admit("gw", Answer("a.org", (), tuple((ip_address(each), 5) for each in local)))
    await names.admit("gw", Answer(r"a\.example.org", (), ((ONE, 5),)))
    assert not any(names.names("gw", ip_address(each)) for each in (*local, ONE))


async def test_two_processes_share_a_journal_of_limited_size(tmp_path, monkeypatch):
    monkeypatch.setattr(gate, "_SPARE_LINES", 4)
    now, path = [0.0], tmp_path / "lookups"
    path.write_bytes(b"gw damaged\n\xff\n")
    agent, standby = watching(path, now), watching(path, now)
    await standby.admit("gw", Answer("b.org", (), ((TWO, 9999),)))
    for _ in range(30):
        now[0] += 10
        await agent.admit("gw", Answer("a.org", (), ((ONE, 5),)))
    assert len(path.read_bytes().splitlines()) <= 2 * 2 + 4
    for each in (agent, watching(path, now)):
        assert (each.names("gw", ONE), each.names("gw", TWO)) == (["a.org"], ["b.org"])
