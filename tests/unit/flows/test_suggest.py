"""Rules that allow exactly the observed flows."""

from __future__ import annotations

import ipaddress
import itertools
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.harness.examples import examples
from support.samples.flows import flow, network, service

from swarm.settings.policy import (
    ALLOW,
    MAX_RULES,
    OUTBOUND,
    STACK_LABEL,
    Identity,
    label_digest,
    parse_allow,
    parse_outbound,
    service_identity,
    targets_of,
)
from swarmctl.flows import stack_file
from swarmctl.flows.collect import Gap, Observed
from swarmctl.flows.suggest import suggest

NETWORKS = (network("blue"), network("red"))
SHOP = [service(f"shop_{name}") for name in ("web", "api", "db")]


def suggested(services, *flows, gaps=(), **options):
    flows = tuple(flow(each) if isinstance(each, str) else each for each in flows)
    return suggest(
        NETWORKS[0], services, Observed(flows=flows, networks=NETWORKS, gaps=gaps), **options
    )


def rules(suggestion, label=ALLOW):
    return {
        each.service: each.labels[label] for each in suggestion.services if label in each.labels
    }


NAMES = ("shop_api", "api", "shop_shop_api", "blog_api", "any", "shop_any", "stack", "shop_1")
PORTS = ("79/tcp", "80/tcp", "81/tcp", "82/tcp", "81/udp", "82/sctp", "icmp")
EVERYTHING = list(itertools.product(NAMES, NAMES[:2], PORTS))


@given(st.sets(st.sampled_from(EVERYTHING)))
def test_the_rules_allow_what_was_observed_and_nothing_else(seen):
    """The names are chosen to be mistaken for each other and for keywords."""
    services = {name: service(name) for name in NAMES}
    labels = {name: each.spec.annotations.labels for name, each in services.items()}
    suggestion = suggested(list(services.values()), *(f"{' '.join(each)} audited" for each in seen))
    parsed = {name: parse_allow(rules(suggestion).get(name, "none")) for name in NAMES}
    identities = {name: service_identity(name, labels[name]) for name in NAMES}
    address = ipaddress.ip_address("10.0.1.9")

    def is_allowed(client, server, ports):
        port, _, protocol = ports.rpartition("/")
        stack = labels[server].get(STACK_LABEL, "")
        return any(
            rule.allows(identities[client], address, protocol, int(port or 0), stack=stack)
            for rule in parsed[server]
        )

    assert {each for each in EVERYTHING if is_allowed(*each)} == seen
    assert suggestion.gaps == []


ROLE = frozenset({label_digest("role", "job")})
CLIENTS = {  # as a flow names it: what a router knows about it
    "shop_web": (Identity(service="shop_web", stack="shop"), "10.0.1.2"),
    "shop_db": (Identity(service="shop_db", stack="shop"), "10.0.1.3"),
    "removed": (Identity(service="removed", labels=ROLE), "10.0.1.4"),
    "container=job": (Identity(container="job", labels=ROLE), "10.0.1.5"),
    "container=a,b": (Identity(container="a,b", labels=ROLE), "10.0.1.6"),
    "unknown=10.0.1.7": (Identity(service="shop_web", stack="shop"), "10.0.1.7"),
    "unknown=10.8.0.5": (Identity(), "10.8.0.5"),
    "unknown=fe80::1": (Identity(), "fe80::1"),
}
SERVERS = ("shop_db", "container=mail", "unknown=10.8.0.6", "outside=192.0.2.1")
RULE_PORTS = st.sampled_from(["all", "icmp", "80", "79-81, 5353/udp", "5353/udp, 9/sctp"])
SELECTORS = ("any", "stack:shop", "label:role=job", "shop_web, container:job", "10.0.0.0/8")
TRAFFIC = st.tuples(
    st.sampled_from(list(CLIENTS)),
    st.sampled_from(SERVERS),
    st.sampled_from(["80/tcp", "81/tcp", "5353/udp", "udp", "9/sctp", "icmp", "vrrp", "gre"]),
)


def label(keyword, peers):
    rule = st.builds(f"{{}} {keyword} {{}}".format, RULE_PORTS, st.sampled_from(peers))
    return st.lists(rule, min_size=1, max_size=3).map("; ".join)


def passes(labels, client, server, ports):
    """Judge a connection as a node would; ``labels`` are by server."""
    port, _, protocol = ports.rpartition("/")
    kind, _, name = server.rpartition("=")
    if kind == "outside":
        address = ipaddress.ip_address(name)
        found = parse_outbound(labels["outbound"])
        return any(rule.allows(address, protocol, int(port or 0)) for rule in found)
    identity, address = CLIENTS[client]
    stack = "" if kind else "shop"
    return any(
        rule.allows(identity, ipaddress.ip_address(address), protocol, int(port or 0), stack=stack)
        for rule in parse_allow(labels[name])
    )


@pytest.mark.long
@settings(max_examples=examples(300))
@given(
    st.fixed_dictionaries(
        {name: label("from", SELECTORS) for name in ("shop_db", "mail", "10.8.0.6")}
        | {"outbound": label("to", ("any", "192.0.2.0/24", "198.51.100.1"))}
    ),
    st.lists(TRAFFIC, max_size=8),
    st.integers(0, 8),
)
def test_the_rules_never_break_traffic(before, traffic, recorded):
    """Allowed traffic stays allowed, even if a node has lost its record.

    Audited traffic is allowed too, unless the records have a gap.
    """
    targets = {f"{ALLOW}.{name}": before[name] for name in ("mail", "10.8.0.6")}
    blue = NETWORKS[0]
    annotations = replace(blue.spec.annotations, labels=blue.spec.annotations.labels | targets)
    blue = replace(blue, spec=replace(blue.spec, annotations=annotations))
    db = service("shop_db", {ALLOW: before["shop_db"], OUTBOUND: before["outbound"]})
    traffic = [
        ("shop_db" if "outside" in server else client, server, ports)
        for client, server, ports in traffic
    ]
    verdicts = {
        each: "allowed"
        if passes(before, *each)
        else "refused"
        if "outside" in each[1]
        else "audited"
        for each in traffic
    }
    observed = Observed(
        flows=tuple(flow(f"{' '.join(each)} {verdicts[each]}") for each in traffic[:recorded]),
        networks=(blue,),
        gaps=(Gap(text="a node has lost flows"),) if traffic[recorded:] else (),
    )
    suggestion = suggest(blue, [SHOP[0], db], observed)
    after = targets_of(targets) | suggestion.targets
    after |= {
        "shop_db": rules(suggestion)["shop_db"],
        "outbound": rules(suggestion, OUTBOUND)["shop_db"],
    }
    for each, verdict in verdicts.items():
        if verdict == "allowed" or (verdict == "audited" and not suggestion.gaps):
            assert passes(after, *each), each


def test_present_rules_are_kept_while_flows_are_missing():
    services = [service("shop_db", {ALLOW: "80 from label:price=$5"})]
    gaps = (Gap(text="the flows of w1 are missing"),)
    lines = list(stack_file.lines(suggested(services, "web shop_db 81/tcp audited", gaps=gaps)))
    assert lines[1:3] == ["# INCOMPLETE:", "#   the flows of w1 are missing"]
    assert lines[-1].strip() == 'overswarm.allow: "80 from label:price=$$5; 81 from web"'


def test_selectors_stay_wide_where_the_next_container_will_differ():
    services = [service("db", {ALLOW: "80, 81 from label:role=job, web; 5353/udp from any"})]
    suggestion = suggested(
        services, "container=eager db 80/tcp allowed", "unknown=fe80::1 db 5353/udp allowed"
    )
    assert rules(suggestion) == {
        "db": "80 from label:role=job; 80 from container:eager; 5353/udp from fe80::/10"
    }


def test_flows_before_the_start_are_listed():
    old = flow("shop_api shop_db 5432/tcp allowed", last=1)
    suggestion = suggested(
        SHOP, old, flow("shop_web shop_db 80/tcp allowed", last=9), since=5 * 10**9
    )
    assert rules(suggestion) == {"shop_db": "80 from web"}
    assert suggestion.earlier == ["shop_api -> shop_db 5432/tcp"]


def test_the_output_is_a_stack_file_with_commands_for_the_rest():
    services = [
        *SHOP[:2],
        service("shop_db", {ALLOW: "all from any\n80 from web\n"}),
        service("shop_no"),
        service("cache"),
    ]
    suggestion = suggested(
        services,
        "shop_web shop_api 8080/tcp audited",
        "shop_web shop_api 8081/tcp audited",
        "shop_web shop_api icmp audited",
        "shop_api shop_db 5432/tcp allowed",
        "container=backup shop_db 5432/tcp allowed",
        "shop_web shop_db 5432/tcp refused",
        "shop_web shop_no 53/udp audited",
        "shop_api cache 6379/tcp audited",
        "shop_api container=mail 25/tcp audited",
        "shop_no shop_no vrrp audited",
    )
    assert (
        "\n".join(stack_file.lines(suggestion))
        == """\
# These labels allow the connections that were observed on blue.
# These need rules that allow more than was observed:
#   shop_no -> shop_no vrrp: only 'all' allows it
# Left out, because they were refused (see --include-refused):
#   shop_web -> shop_db 5432/tcp
# Stack shop
services:
  api:
    deploy:
      labels:
        overswarm.allow: "8080-8081, icmp from web"
  db:
    deploy:
      labels:
        # was: all from any; 80 from web
        overswarm.allow: "5432 from api, container:backup"
  "no":
    deploy:
      labels:
        overswarm.allow: "all from no; 53/udp from web"
# For servers that are not part of a stack, run:
#   swarm service update --label-add 'overswarm.allow=6379 from shop_api' cache
#   swarm network update --allow 'mail=25 from shop_api' blue"""
    )


def test_refused_connections_are_allowed_only_on_request():
    refused = "shop_web shop_db 5432/tcp refused"
    assert rules(suggested(SHOP, refused)) == {}
    assert rules(suggested(SHOP, refused, include_refused=True)) == {"shop_db": "5432 from web"}


def test_the_label_keeps_the_clients_on_the_other_networks_of_a_service():
    services = [service("api", networks=("blue", "red")), service("db", networks=("red",))]
    red = [flow(text, network="red") for text in ("db api 1/tcp allowed", "api db 2/tcp allowed")]
    suggestion = suggested(services, "web api 80/tcp audited", *red)
    assert rules(suggestion) == {"api": "1 from db; 80 from web"}


def test_rules_without_traffic_are_taken_away_and_outbound_rules_narrowed():
    services = [service("api", {ALLOW: "80 from any", OUTBOUND: "all to any"})]
    suggestion = suggested(
        services, "api outside=192.0.2.9 443/tcp allowed", "api outside=2001:db8::1 443/tcp allowed"
    )
    assert suggestion.services[0].labels == {
        ALLOW: "none",
        OUTBOUND: "443 to 192.0.2.9/32, 2001:db8::1/128",
    }


def test_addresses_behind_a_gateway_get_rules():
    suggestion = suggested(
        SHOP, "unknown=10.8.0.5 shop_db 22/tcp audited", "shop_web unknown=10.8.0.6 80/tcp audited"
    )
    assert rules(suggestion) == {"shop_db": "22 from 10.8.0.5/32"}
    assert suggestion.targets == {"10.8.0.6": "80 from shop_web"}


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("unknown=10.0.1.7 shop_db 80/tcp", "the owner of 10.0.1.7 is unknown"),
        ("shop_web unknown=10.0.1.7 80/tcp", "the owner of 10.0.1.7 is unknown"),
        ("unknown=veth0 outside=192.0.2.1 80/tcp", "its client is unknown"),
        ("container=a,any shop_db 80/tcp", "rules cannot express this name"),
        ("shop_web container=a;b 80/tcp", "neither a container name nor a prefix"),
    ],
)
def test_what_no_exact_rule_can_allow_is_named(text, reason):
    limited = service("api", {ALLOW: "1 from any", OUTBOUND: "2 to any"})
    suggestion = suggested([*SHOP, limited], f"{text} audited")
    assert [each.labels for each in suggestion.services] == [limited.spec.annotations.labels]
    assert suggestion.targets == {}
    assert [reason in gap for gap in suggestion.gaps] == [True]


def test_long_lists_are_split_and_too_many_rules_are_reported():
    many = suggested(SHOP, *(f"c{number} shop_db 80/tcp audited" for number in range(70)))
    assert [len(rule.clients) for rule in parse_allow(rules(many)["shop_db"])] == [64, 6]
    flows = (f"c{number} shop_db {number + 1}/tcp audited" for number in range(MAX_RULES + 1))
    suggestion = suggested(SHOP, *flows)
    assert rules(suggestion) == {}
    assert "shop_db needs wider rules" in suggestion.gaps[0]


def outside(address, port, *names):
    found = flow(f"api outside={address} {port}/tcp allowed")
    return replace(found, key=replace(found.key, server_names=names))


def test_hosts_that_were_looked_up_are_suggested_by_name():
    suggestion = suggested(
        [service("api", {OUTBOUND: "all to any; 443 to *.example.org, *.unused.org"})],
        outside("192.0.2.1", 443, "api.example.com"),
        outside("192.0.2.2", 443, "api.example.com", "www.example.com"),
        outside("192.0.2.3", 443, "a.example.org"),
        outside("192.0.2.4", 25),
        outside("192.0.2.5", 25, "x; all to any"),
    )
    assert rules(suggestion, OUTBOUND)["api"] == (
        "443 to *.example.org, api.example.com, www.example.com; 25 to 192.0.2.4/32, 192.0.2.5/32"
    )


def test_a_rule_with_names_stays_if_it_has_allowed_a_flow_without_any():
    services = [service("api", {OUTBOUND: "80, 443 to *.example.org"})]
    suggestion = suggested(services, outside("192.0.2.1", 443))
    assert rules(suggestion, OUTBOUND)["api"] == "443 to *.example.org; 443 to 192.0.2.1/32"
