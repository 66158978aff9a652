"""What doctor and trace say about the addresses and routes that containers have added."""

from __future__ import annotations

import shlex

import pytest

from agent.diagnostics.spoofing import REMEMBER_SECONDS, DropCount
from swarm.errors import InvalidArgumentError
from swarm.model import Annotations, Driver, IPAMConfig, IPAMOptions, Network, NetworkSpec
from swarm.reports.facts import EndpointFacts, ForeignFacts, ForeignUse
from swarm.settings import bridging
from swarm.settings.network_options import parse_options
from swarm.settings.router_settings import router_settings
from swarmctl.diagnose.paths.foreign import MAX_SHOWN, MIN_UNEXPLAINED, Report, judge_networks
from swarmctl.diagnose.paths.foreign_paths import judge_from_docker_node
from swarmctl.diagnose.paths.names import Located

FLOATING, ROUTES = "overswarm.floating", "overswarm.routes"


def use(kind, target="", gateway="box"):
    return ForeignUse(kind=kind, container="box", target=target, gateway=gateway, interface="eth0")


def judge(*uses, **more):
    facts = ForeignFacts(network="lan", subnets=("10.5.0.0/24",), uses=uses, **more)
    return list(judge_networks([Report("w1", facts)]))


@pytest.mark.parametrize(
    ("uses", "old", "new"),
    [
        ([use("address", "10.5.0.9")] * 2, {}, {FLOATING: "10.5.0.9"}),
        ([use("address", "10.5.0.9")], {FLOATING: "10.5.0.9 on other"}, {FLOATING: "10.5.0.9"}),
        ([use("address", "10.9.0.1")], {}, {ROUTES: "10.9.0.1/32 via box"}),
        ([use("route", "0.0.0.0/0", "VPN")], {}, {ROUTES: "0.0.0.0/0 via vpn"}),
        (
            [use("source", "10.9.0.1"), use("route", "10.9.0.0/16")],
            {FLOATING: "10.5.0.7 on db", "overswarm.multicast": "off"},
            {
                FLOATING: "10.5.0.7 on db",
                "overswarm.multicast": "off",
                ROUTES: "10.9.0.0/16 via box",
            },
        ),
        ([use("address", "10.5.0.9"), use("link")], {}, {}),
        ([use("source", "10.5.0.9")], {}, {}),
        ([use("address", "fd00::9")], {}, {}),
        ([use("route", "10.9.0.0/16", "")], {}, {}),
        ([use("route", "10.9.0.0/16", "a"), use("route", "10.9.0.0/16", "b")], {}, {}),
        ([use("from the future", "not an address")], {}, {}),
    ],
)
def test_router_options_are_advised_only_if_they_provide_for_everything(uses, old, new):
    (check,) = judge(*uses, options=old)
    assert (check.status, check.fault) == ("warning", "foreign-address")
    assert "box on w1" in check.text
    bridged, _, routed = check.fix.partition("as a routed network, with ")
    assert "--opt overswarm.l2=true" in bridged
    words = shlex.split(routed)
    assert dict(word.split("=") for word in words if word.startswith("overswarm.")) == new
    assert ("--subnet=10.5.0.0/24" in words) is (FLOATING in new)


def test_many_additions_make_one_short_warning():
    (check,) = judge(*(use("address", f"10.5.0.{10 + n}") for n in range(MAX_SHOWN + 2)))
    assert check.text.endswith("; and 2 more")


@pytest.mark.parametrize(
    ("options", "labels"),
    [
        ({}, {}),
        ({"overswarm.multicast.rate": "5", "encrypted": ""}, {"overswarm.policy": "open"}),
        ({"overswarm.multicast": "swarm"}, {}),
        ({FLOATING: "10.5.0.9"}, {}),
        ({ROUTES: "10.9.0.0/16 via vpn"}, {}),
        ({}, {"overswarm.policy": "audit"}),
        ({}, {"overswarm.allow.db": "80 from any"}),
    ],
)
def test_the_advice_drops_exactly_what_a_bridged_network_refuses(options, labels):
    settings = router_settings(options, labels)
    driver = Driver(name="overlay", options={**options, "overswarm.l2": "true"})
    try:
        parse_options(driver.options)
        bridging.check_spec(
            NetworkSpec(annotations=Annotations(labels=labels), driver_config=driver)
        )
    except InvalidArgumentError:
        (check,) = judge(use("link"), router_settings=tuple(settings))
        assert check.fix.endswith(f"and without its {settings[0]}")
    else:
        assert settings == []


def test_stray_packets_are_at_most_a_note():
    assert judge(dropped=MIN_UNEXPLAINED - 1) == []
    (many,) = judge(dropped=MIN_UNEXPLAINED)
    (suspected,) = judge(use("suspect"), dropped=1)
    assert many.is_note
    assert suspected.is_note
    assert suspected.text.endswith("on w1, probably from box")


def test_frames_over_the_limit_on_macs_are_reported():
    (check,) = judge(bridged=True, macs_dropped=700)
    assert (check.status, check.fault) == ("warning", "rate-limit")
    assert "700 frames on w1" in check.text


def test_a_docker_node_is_named_as_the_reason_why_an_added_address_is_unreachable():
    network = Network(
        id="n",
        spec=NetworkSpec(driver_config=Driver(options={"overswarm.l2": "true"})),
        ipam=IPAMOptions(configs=(IPAMConfig(subnet="10.5.0.0/24", gateway="10.5.0.1"),)),
    )
    source = Located(node="d1", endpoint=EndpointFacts(network_id="n", network="lan"))
    (check,) = judge_from_docker_node([source], [network], "10.5.0.200")
    assert "d1, a Docker Swarm node" in check.text
    for other in ("10.5.0.1", "192.0.2.1", ""):
        assert judge_from_docker_node([source], [network], other) == []


def test_drops_are_forgotten_unless_they_go_on():
    count = DropCount()
    readings = [(0, 0), (1, 5), (1, 5.9), (1, 6), (4, 7), (6, 7.9), (6, 8.5), (6, 9), (2, 9.1)]
    recent = [count.update(total, time * REMEMBER_SECONDS) for total, time in readings]
    assert recent == [0, 1, 1, 0, 3, 5, 5, 0, 2]
