"""Random policies in real routers, compared with a simple, independent model."""

from __future__ import annotations

import ipaddress
import itertools
import random

import pytest
from support.namespaces import policing
from support.namespaces.policy_routers import PORTS, routers_in

from agent.gossip.records import Owner
from swarm.settings.policy import ALLOW, STACK_LABEL, label_digest

SERVICES = {"shop_api": "shop", "shop_db": "shop", "blog_api": "blog", "api": "", "proxy": ""}
CONTAINERS = ("api", "tool")
CLIENTS = (
    *("any", "api", "db", "proxy", "shop_api", "service:api", "stack", "stack:shop", "stack:blog"),
    *("container:api", "container:tool", "label:role=a", "label:role=b"),
    *("10.0.0.2/31", "10.0.0.3", "fd00:1::4/127"),
)
RANGES = {
    "80": ("tcp", {80}),
    "80-81": ("tcp", {80, 81}),
    "81-6000/tcp": ("tcp", {81, 5432}),
    "80/udp": ("udp", {80}),
    "81-5432/udp": ("udp", {81, 5432}),
    "80/sctp": ("sctp", {80}),
    "icmp": ("icmp", {0}),
    "all": (None, None),
}
PROBES = (("icmp", 0), *itertools.product(("tcp", "udp"), PORTS))


class Model:
    """A random policy, and random owners for some addresses."""

    def __init__(self, rng, count):
        def rules():
            return [
                (
                    rng.sample(sorted(RANGES), rng.randint(1, 3)),
                    rng.sample(CLIENTS, rng.randint(1, 2)),
                )
                for _ in range(rng.randint(0, 3))
            ]

        everyone = [*(("service", n) for n in SERVICES), *(("container", n) for n in CONTAINERS)]
        self.mode = rng.choices(["enforce", "audit", "open"], [10, 1, 1])[0]
        self.roles = {who: rng.choice("abc") for who in everyone}
        self.rules = {who: rules() for who in everyone}
        self.targets = {name: rules() for name in CONTAINERS}
        self.owners = rng.choices(everyone, k=count)

    def allows(self, client, server, address, protocol, port):
        if self.mode != "enforce" or client == server:
            return True
        who, target = self.owners[client], self.owners[server]
        rules = self.rules[target] + (self.targets[target[1]] if target[0] == "container" else [])
        return any(
            any(p == "all" or (RANGES[p][0] == protocol and port in RANGES[p][1]) for p in ports)
            and any(self._selects(text, who, address, _stack(target)) for text in clients)
            for ports, clients in rules
        )

    def _selects(self, text, who, address, own_stack):
        if text[0].isdigit() or text.startswith("fd"):
            return ipaddress.ip_address(address) in ipaddress.ip_network(text)
        kind, name = who
        names = {"any", f"{kind}:{name}", f"label:role={self.roles[who]}"}
        if kind == "service":
            names |= {name, f"stack:{_stack(who)}"}
        if own_stack and _stack(who) == own_stack:
            names |= {"stack", name.partition("_")[2]}
        return text in names

    def install(self, routers, boxes):
        services = {
            name: {
                "role": self.roles["service", name],
                ALLOW: _text(self.rules["service", name]),
                **({STACK_LABEL: stack} if stack else {}),
            }
            for name, stack in SERVICES.items()
        }
        targets = {name: _text(rules) for name, rules in self.targets.items()}
        # Rules and owners do not change at once, and what lies between must not be tested.
        routers.describe(self.mode, services, targets)
        routers.own(*zip(boxes, map(self._owner, self.owners), strict=True))

    def _owner(self, who):
        if who[0] == "service":
            return Owner(service_id=who[1])
        labels = (label_digest("role", self.roles[who]),)
        return Owner(container=who[1], labels=labels, allow=_text(self.rules[who]))


def _stack(who):
    return SERVICES[who[1]] if who[0] == "service" else ""


def _text(rules):
    return "; ".join(f"{','.join(p)} from {','.join(c)}" for p, c in rules) or "none"


def compare(directory, seeds):
    """New connections follow each policy, and so do those that are open from the one before."""
    with routers_in(directory) as routers:
        boxes = [routers.box(node) for node in (*routers.nodes, *routers.nodes)]
        addresses = {}
        for number, box in enumerate(boxes):
            vips = f"10.0.9.{number + 1}", f"fd00:1::9:{number + 1}"
            for vip in vips:
                routers.virtual(vip, box)
            addresses |= dict.fromkeys((box.v4, box.v6, *vips), number)
        established = [set() for _ in boxes]
        outcomes = set()
        for seed in seeds:
            model = Model(random.Random(seed), len(boxes))
            model.install(routers, boxes)
            for client, box in enumerate(boxes):
                own = box.v4, box.v6
                targets = {(a, *probe) for a in addresses if a not in own for probe in PROBES}
                allowed = {
                    (address, *probe)
                    for address, *probe in targets
                    if model.allows(client, addresses[address], own[":" in address], *probe)
                }
                for tried, reuse in ((established[client], True), (targets, False)):
                    answered, reset = box.connect(tried, allowed & tried, reuse=reuse)
                    about = f"seed {seed}, client {client}, open before: {reuse}"
                    assert answered == allowed & tried, about
                    assert reset == {each for each in tried - allowed if each[1] == "tcp"}, about
                    outcomes |= {(reuse, each in allowed) for each in tried}
                established[client] = {each for each in allowed if each[1] != "icmp"}
        assert len(outcomes) == 4
        assert [node.call(policing.policy_check) for node in routers.nodes] == [0, 0]


def test_a_few_random_policies(tmp_path):
    compare(tmp_path, range(3))


@pytest.mark.release
def test_many_random_policies(tmp_path):
    first = random.randrange(1 << 32)
    compare(tmp_path, range(first, first + 80))
