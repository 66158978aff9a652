"""Rules that allow exactly the observed flows."""

from __future__ import annotations

import ipaddress
import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.flows import flow, network, service

from swarm.policy import ALLOW, MAX_RULES, OUTBOUND, STACK_LABEL, parse_allow, service_identity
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
        gaps=(Gap(text="the flows of w1 are missing"),),
    )
    assert (
        "\n".join(stack_file.lines(suggestion))
        == """\
# These labels allow the connections that were observed on blue.
# INCOMPLETE:
#   the flows of w1 are missing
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
        overswarm.allow: "53/udp from web"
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
        ("shop_web shop_db gre", "only 'all' would allow it"),
        ("container=a,any shop_db 80/tcp", "rules cannot express this name"),
        ("shop_web container=a;b 80/tcp", "neither a container name nor a prefix"),
    ],
)
def test_what_no_exact_rule_can_allow_is_named(text, reason):
    suggestion = suggested(SHOP, f"{text} audited")
    assert (set(rules(suggestion).values()) - {"none"}, suggestion.targets) == (set(), {})
    assert [reason in gap for gap in suggestion.gaps] == [True]


def test_long_lists_are_split_and_too_many_rules_are_reported():
    many = suggested(SHOP, *(f"c{number} shop_db 80/tcp audited" for number in range(70)))
    assert [len(rule.clients) for rule in parse_allow(rules(many)["shop_db"])] == [64, 6]
    flows = (f"c{number} shop_db {number + 1}/tcp audited" for number in range(MAX_RULES + 1))
    suggestion = suggested(SHOP, *flows)
    assert rules(suggestion) == {}
    assert "shop_db needs wider rules" in suggestion.gaps[0]
