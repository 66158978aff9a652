"""The language of network policies."""

from ipaddress import ip_address, ip_network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.errors import InvalidArgumentError
from swarm.settings import policy
from swarm.settings.policy import Identity, Mode, format_rules, parse_allow, parse_outbound

API = policy.service_identity("shop_api", {policy.STACK_LABEL: "shop", "role": "backend"})
ADDRESS = ip_address("10.0.1.5")


def allows(text, client=API, protocol="tcp", port=80, stack=""):
    return any(r.allows(client, ADDRESS, protocol, port, stack=stack) for r in parse_allow(text))


@pytest.mark.parametrize(
    ("client", "stack", "expected"),
    [
        ("shop_api", "", True),
        ("shop_api", "blog", True),
        ("api", "shop", True),
        ("api", "blog", False),
        ("api", "", False),
        ("service:api", "shop", False),
        ("service:shop_api", "", True),
        ("container:shop_api", "", False),
        ("stack:shop", "", True),
        ("stack", "shop", True),
        ("stack", "blog", False),
        ("label:role=backend", "", True),
        ("label:role=back", "", False),
        ("10.0.1.0/24", "", True),
        ("10.0.2.5", "", False),
        ("fd00::/8", "", False),
        ("any", "", True),
        ("web, shop_api", "", True),
    ],
)
def test_clients(client, stack, expected):
    assert allows(f"80 from {client}", stack=stack) is expected


def test_a_container_does_not_get_the_rights_of_a_service_with_its_name():
    assert not allows("80 from api", Identity(container="api"))
    assert allows("80 from container:api", Identity(container="api"))


def test_only_addresses_select_a_container_without_identity():
    assert not allows("80 from stack", Identity())
    assert allows("80 from any", Identity())


@pytest.mark.parametrize(
    ("ports", "protocol", "port", "expected"),
    [
        ("80", "tcp", 80, True),
        ("80", "udp", 80, False),
        ("53/udp, 80", "udp", 53, True),
        ("8000-8080", "tcp", 8080, True),
        ("8000-8080", "tcp", 8081, False),
        ("icmp", "icmp", 0, True),
        ("icmp", "tcp", 0, False),
        ("all", "vrrp", 0, True),
    ],
)
def test_ports(ports, protocol, port, expected):
    assert allows(f"{ports} from any", protocol=protocol, port=port) is expected


def test_rules_are_separated_by_semicolons_or_lines():
    text = "80/tcp,443 from a,b\n  53/udp   from 10.0.0.1;\n"
    assert format_rules(parse_allow(text)) == "80, 443 from a, b; 53/udp from 10.0.0.1/32"
    assert parse_allow("none") == parse_outbound("none") == ()


def test_outbound_rules():
    web, site = parse_outbound("443 to any; all to 10.1.0.0/16")
    assert web.allows(ip_address("2001:db8::1"), "tcp", 443)
    assert not web.allows(ip_address("192.0.2.1"), "tcp", 80)
    assert site.allows(ip_address("10.1.2.3"), "udp", 1)
    assert format_rules([web, site]) == "443 to any; all to 10.1.0.0/16"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "is empty"),
        ("api", "rules look like '5432 from api'"),
        ("none; 80 from a", "rules look like"),
        ("0 from a", "is not a port"),
        ("65536 from a", "is not a port"),
        ("90-80 from a", "is not a port"),
        ("http from a", "is not a port"),
        ("80 from a b", "separated by commas"),
        ("80 from a,", "is not a client"),
        ("80 from label:role", "is not a client"),
        ("80 from stak:shop", "is not a client"),
        ('80 from a" accept', "is not a client"),
        ("80 from 10.0.0.1/24", "without host bits"),
        ("80 from fe80::1%eth0", "is not a client"),
        ("80 from a;" * (policy.MAX_RULES + 1), "more than 64 rules"),
        ("80 from a" + ",a" * policy.MAX_ITEMS, "more than 64 items"),
        ("80 from a" + " " * policy.MAX_TEXT, "longer than 8192"),
    ],
    ids=lambda value: value[:24],
)
def test_invalid_rules(text, message):
    with pytest.raises(InvalidArgumentError, match=message):
        parse_allow(text)


@pytest.mark.parametrize("text", ["443 to example", "443 from any", "443 to fe80::1%x"])
def test_invalid_outbound_rules(text):
    with pytest.raises(InvalidArgumentError, match="invalid rule"):
        parse_outbound(text)


@pytest.mark.parametrize(
    "key", ["overswarm.allows", "overswarm.allow.web", "overswarm.policy", "Overswarm.Outbound"]
)
def test_misspelt_and_misplaced_keys_are_refused(key):
    with pytest.raises(InvalidArgumentError, match="a container has no label"):
        policy.check_labels({key: "none"}, standalone=True)


def test_other_labels_are_left_alone():
    labels = {"overswarm.affinity": "client", "allow": "x", "overswarm.publish": ""}
    policy.check_labels(labels, standalone=True)


def test_the_own_stack_needs_a_stack():
    policy.check_labels({policy.ALLOW: "80 from stack", policy.STACK_LABEL: "shop"})
    with pytest.raises(InvalidArgumentError, match="use stack:NAME"):
        policy.check_labels({policy.ALLOW: "80 from stack"})


def test_rules_of_a_container_have_a_lower_limit():
    labels = {policy.ALLOW: "80 from " + ", ".join(f"service-{n}" for n in range(40))}
    policy.check_labels(labels)
    with pytest.raises(InvalidArgumentError, match="limited to 400 bytes"):
        policy.check_labels(labels, standalone=True)


def test_labels_of_a_network():
    labels = {policy.MODE: "audit", "overswarm.allow.10.8.0.0/24": "22 from admin"}
    policy.check_network_labels(labels)
    assert policy.mode_of(labels) is Mode.AUDIT
    assert list(map(policy.parse_target, policy.targets_of(labels))) == [ip_network("10.8.0.0/24")]
    for invalid in ({policy.MODE: "on"}, {"overswarm.allow.a b": "none"}):
        with pytest.raises(InvalidArgumentError):
            policy.check_network_labels(invalid)


WORDS = ["80", "1-9/udp", "all", " from ", ",", ";", " ", "a", "any", "stack", "label:", ":", "="]


@given(st.lists(st.sampled_from(WORDS) | st.text(max_size=3), max_size=6).map("".join))
def test_any_text_is_refused_or_survives_formatting(text):
    try:
        rules = parse_allow(f"80 from {text}")
    except InvalidArgumentError:
        return
    assert parse_allow(format_rules(rules)) == rules


def test_no_name_allows_a_metadata_service():
    allowed = {"100.100.100.201", "fd00:1::254", "64:ff9b::192.0.2.1"}
    services = {"169.254.169.254", "100.100.100.200", "168.63.129.16", "64:ff9b::169.254.169.254"}
    services |= {"fd00:ec2::254", "fd00:ec2::23", "fd20:ce::254", "fe80::a9fe:a9fe"}
    assert {text for text in allowed | services if policy.can_be_named(ip_address(text))} == allowed
