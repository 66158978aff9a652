"""Doctor and trace name the containers that need a bridged network, and their advice works."""

from __future__ import annotations

import contextlib
import shlex
import subprocess

import pytest
from support.lab.traces import trace as trace_command
from support.waiting import eventually

from swarmctl.diagnose.doctor import examine
from swarmctl.diagnose.trace import trace

pytestmark = [pytest.mark.lab, pytest.mark.long]

SUBNETS = ("--subnet=10.61.0.0/24", "--subnet=fd61::/64", "--ipv6")
ADDED, BEHIND, BEHIND6, VIRTUAL = "10.61.0.200", "198.18.0.1", "fd62::1", "10.61.0.201"


class Site:
    """A client on w1, and a container on w2 that adds addresses."""

    def __init__(self, cluster):
        self.cluster = cluster

    def argv(self, name, script):
        host = "w1" if name == "fa-client" else "w2"
        netns = self.cluster.process_directory(host, name) / "ns/net"
        return ["nsenter", f"--net={netns}", "sh", "-ec", script]

    def sh(self, name, script):
        subprocess.run(self.argv(name, script), check=True, timeout=60)

    def add_addresses_and_routes(self):
        self.sh(
            "fa-vpn",
            f"ip address add {ADDED}/24 dev eth0; ip address add {BEHIND}/32 dev lo;"
            f" ip address add {BEHIND6}/128 dev lo",
        )
        self.sh(
            "fa-client",
            "ip route add 198.18.0.0/24 via 10.61.0.22;"
            " ip route add fd62::/64 via fd61::22 dev eth0 onlink",
        )

    def add_macvlan(self):
        self.sh(
            "fa-vpn",
            f"ip link add vmac link eth0 up type macvlan; ip address add {VIRTUAL}/32 dev vmac",
        )

    def trace(self, target, source="fa-client", host="m1"):
        with self.cluster.lab.client(host) as client:
            return trace(client, source, target)

    def works(self, target):
        return eventually(lambda: self.trace(target), lambda found: not found.failure).hops

    def doctor(self):
        lab = self.cluster.lab
        with lab.client("m1") as client:
            checks = examine(client, lab.state.state_dir("m1"))
            return [c for c in checks if c.fault == "foreign-address" and "fa-lan" in c.text]


@contextlib.contextmanager
def site_with(cluster, *flags):
    cluster.network("fa-lan", *flags)
    for host, name, number in (("w1", "fa-client", 21), ("w2", "fa-vpn", 22)):
        addresses = (f"--ip=10.61.0.{number}", f"--ip6=fd61::{number}")
        cluster.swarm(
            host, "process", "run", "-d", "--name", name, "--network=fa-lan", *addresses, "sleep",
            "900",
        )  # fmt: skip
    try:
        site = Site(cluster)
        assert {hop.status for hop in site.works("fa-vpn") if hop.name != "process"} == {"ok"}
        yield site
    finally:
        cluster.remove("w1", "fa-client")
        cluster.remove("w2", "fa-vpn")
        cluster.remove_network("fa-lan")


def test_a_routed_network_names_what_it_drops_and_the_options_that_carry_it(cluster):
    with site_with(cluster, *SUBNETS) as site:
        site.add_addresses_and_routes()
        printed = trace_command(cluster, "fa-client", ADDED)
        assert printed["Fault"] == "foreign-address"
        assert f"fa-vpn on w2 has added {ADDED} to eth0" in printed["Hops"][-1]["Text"]
        assert site.trace("fa-client", source=ADDED).failure.fault == "foreign-address"
        for target, prefix in ((BEHIND, "198.18.0.0/24"), (BEHIND6, "fd62::/64")):
            text = site.trace(target, host="w1").failure.text
            assert f"fa-client on w1 routes {prefix} through fa-vpn" in text

        with contextlib.ExitStack() as stack:
            for source, target in ((BEHIND6, "fd61::21"), (BEHIND, "10.61.0.21")):
                ping = site.argv("fa-vpn", f"exec ping -q -i 0.2 -w 300 -I {source} {target}")
                sender = stack.enter_context(subprocess.Popen(ping))
                stack.callback(sender.kill)
            (warning,) = eventually(site.doctor, lambda found: "sends from 198" in found[0].text)
        assert f"fa-vpn on w2 sends from {BEHIND6}" in warning.text

        site.add_macvlan()
        failure = site.trace(VIRTUAL).failure
        assert failure.fix == "create network fa-lan again with --opt overswarm.l2=true"
        site.sh("fa-client", "ip route del 198.18.0.0/24; ip route del fd62::/64")
        site.sh("fa-vpn", f"ip link del vmac; ip address del {ADDED}/24 dev eth0")
        found = site.trace("fa-vpn")
        assert not found.failure
        assert found.hops[-1].text.endswith("source address on w2, probably from fa-vpn")

    with site_with(cluster, *shlex.split(warning.fix.partition("routed network, with")[2])) as site:
        site.add_addresses_and_routes()
        for target in (ADDED, BEHIND, BEHIND6):
            site.works(target)
        assert [check for check in site.doctor() if not check.is_note] == []


def test_a_trace_follows_added_addresses_and_routes_on_a_bridged_network(cluster):
    with site_with(cluster, *SUBNETS, "--opt", "overswarm.l2=true") as site:
        assert "no container has it on bridged network" in site.trace(ADDED).failure.text
        site.add_addresses_and_routes()
        site.add_macvlan()
        for target, first in ((ADDED, "added"), (VIRTUAL, "added"), (BEHIND6, "gateway")):
            hops = {hop.name: hop.text for hop in site.works(target)}
            assert "fa-vpn" in hops[first]
            assert hops["router"] == "of bridged network fa-lan on w1"
            assert hops["destination"] == f"{target} answers on bridged network fa-lan"
        site.works(BEHIND)
        assert "gateway 10.61.0.22" in site.trace("198.18.0.2").failure.fix
        assert site.doctor() == []
        site.sh("fa-client", "ip link set eth0 down; ip link set eth0 name lan up")
        site.works(ADDED)
        assert (
            "bridged networks are not recorded" in cluster.attempt("m1", "flows", "fa-lan").stderr
        )
        assert "is bridged" in cluster.refused("m1", "policy", "suggest", "fa-lan")
