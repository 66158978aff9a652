"""Overswarm beside tables that Debian 12's and 13's nft have written, and the reverse."""

import json
import os
import platform
import subprocess
import sys

import pytest
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.waiting import eventually

from agent.balancer.rules import PUBLISHED_PORTS
from agent.dataplane.drivers import firewalld
from agent.nft import Chain, Table
from agent.nft.writer import TableWriter
from agent.places import HOST
from swarm.linux.netns import in_netns, in_new_netns
from swarm.linux.nftables import Nftables
from swarmctl.lab.processes import is_running

pytestmark = [pytest.mark.netns, pytest.mark.long, pytest.mark.timeout(1200)]

SETS = """
table inet banning {
  set plain { type ipv4_addr; elements = { 192.0.2.9 }; }
  set pairs { type ipv4_addr . inet_service; flags interval; elements = { 192.0.2.0/24 . 5 }; }
  map addresses { type ifname : ipv4_addr; elements = { "x" : 192.0.2.9 }; }
  map verdicts { type inet_service : verdict; elements = { 4 : drop }; }
  chain input {
    type filter hook input priority 0
    ct state vmap { established : accept }
    meta mark set ip saddr map { 192.0.2.9 : 2 }
    ip saddr @plain tcp dport { 22, 23 } drop
    tcp dport 2377 drop
  }
}
"""
UNLISTABLE = """
table inet hashing {
  set buckets { typeof jhash ip saddr mod 2; }
  chain input { type filter hook input priority 0; }
}
"""
NEWER_RULE = "meta mark set meta mark | ct mark"
"""A rule on which Debian 12's library aborts. It needs Linux 6.13."""
OBJECTS = """
set used { type ipv4_addr; last; elements = { 198.51.100.1 }; }
set counted { type ipv4_addr; flags dynamic, timeout; timeout 1h; counter last; }
set rationed { type ipv4_addr; quota over 1 mbytes; elements = { 198.51.100.1 }; }
set limited { type ipv4_addr; limit rate 5/second; }
set buckets { typeof jhash ip saddr mod 2; }
set numbers { typeof numgen inc mod 4; elements = { 1 }; }
set inner { typeof vxlan ip saddr; elements = { 198.51.100.1 }; }
set raw { typeof ip saddr . @th,32,16; elements = { 198.51.100.1 . 7 }; }
set options { typeof tcp option maxseg size; elements = { 500 }; }
set ranges { type ipv4_addr . inet_service; flags interval; elements = { 198.51.100.0/24 . 1-9 }; }
set merged { type ipv4_addr; flags interval; auto-merge; elements = { 198.51.100.0/25, * }; }
set links { type ifname; flags interval; comment "ours"; elements = { "wg*" comment "all" }; }
set forever { type ipv4_addr; timeout 1h; elements = { 198.51.100.1 timeout never }; }
map verdicts { typeof ip saddr . tcp dport : verdict; elements = { 198.51.100.1 . 1 : drop }; }
map targets { type ipv4_addr : interval ipv4_addr . inet_service; flags interval; }
map queues { typeof ip saddr : queue; }
map counters { typeof ip saddr : counter; }
counter named { comment "x"; }
quota monthly { over 1 mbytes; }
limit slow { rate 3/minute; }
ct timeout short { protocol tcp; l3proto ip; policy = { established: 2m }; }
synproxy cookies { mss 1460; wscale 7; }
""".strip().splitlines()
RULES = f"""
{NEWER_RULE}
meta mark set meta mark & ct mark ^ meta cpu
ct mark set ip dscp << 2 | 0x10
last
ip saddr {{ 198.51.100.1 last, 198.51.100.2 counter }}
ct state vmap {{ established : accept, invalid : continue }}
meta mark set ip saddr . tcp dport map {{ 198.51.100.1 . 1 : 2 }}
meta mark set jhash ip saddr mod 2 map {{ 0 : 1, 1 : 2 }}
meta mark set numgen random mod 2 map {{ 0 : 1, 1 : 2 }}
meta mark 1-5 meta mark != 3
udp dport 4789 vxlan ip saddr 198.51.100.1
udp dport 6081 geneve vni 5
ip protocol gre gre ip daddr 198.51.100.1
@ih,0,32 0x01020304
tcp flags syn / syn,ack tcp option mptcp subtype 1
ip saddr 198.51.100.1 reset tcp option sack-perm
sctp chunk init exists
ip option ra exists
meta hour "22:00"-"23:00" meta day "Monday"
fib saddr . iif oif missing
ct count over 100
ct id 5 ct original packets > 9
ip saddr 198.51.100.1 meter flood {{ ip saddr limit rate 1/second }}
ip saddr 198.51.100.1 jump {{ counter; }}
""".strip().splitlines()
FIREWALLD = """
table inet firewalld {
  chain filter_FWD_trusted { accept; }
  chain filter_FORWARD_ZONES {
    iifname "gw*" goto filter_FWD_trusted
    iifname "ovmesh0" goto filter_FWD_trusted
  }
}
"""
WRITE = """
from agent.dataplane.kernel.features import try_tables
from swarm.linux.nftables import Nftables
try_tables()
nft = Nftables()
nft.run("table inet overswarm-test { set senders { type ipv4_addr; }; }")
nft.run("add element inet overswarm-test senders { 192.0.2.1 }")
"""
DIAGNOSE = """
from swarmctl.diagnose.local.firewall import check_firewall
print(check_firewall([("TCP", 2377)]))
"""


def run(*command, script=""):
    done = subprocess.run(command, input=script, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def programs(host_image, tmp_path_factory):
    """The command that runs nft, by Debian release."""
    root = tmp_path_factory.mktemp("trixie")
    names = "nftables libnftables1 libnftnl11 libmnl0 libc6 libxtables12 libjansson4 libgmp10"
    for name in names.split():
        (package,) = host_image.glob(f"opt/upgrade/archives/{name}_*.deb")
        run("dpkg-deb", "--extract", package, root)
    libraries = root / f"usr/lib/{platform.machine()}-linux-gnu"
    (loader,) = libraries.glob("ld-linux-*.so.?")
    return {12: ("nft",), 13: (loader, "--library-path", libraries, root / "usr/sbin/nft")}


@pytest.fixture(autouse=True)
def host():
    with in_new_netns():
        script = "link add eth0 up type veth\naddress add 192.0.2.1/24 dev eth0"
        run("ip", "-batch", "-", script=script)
        yield


@pytest.mark.parametrize("release", [12, 13])
def test_we_work_beside_its_sets_and_read_its_rules(programs, release):
    run(*programs[release], "-f", "-", script=SETS)
    assert "admits nobody to TCP 2377" in run(sys.executable, "-c", WRITE + DIAGNOSE)


@pytest.mark.parametrize("release", [12, 13])
def test_it_reads_our_sets(programs, release):
    run(sys.executable, "-c", WRITE)
    assert "192.0.2.1" in run(*programs[release], "list", "ruleset")


def test_a_table_that_crashes_the_library_is_named(programs):
    run(*programs[13], "-f", "-", script=UNLISTABLE)
    report = run(sys.executable, "-c", WRITE + DIAGNOSE)
    assert "libnftables crashes on the table inet hashing" in report
    assert "upgrade this host's nftables" in report


@pytest.fixture
def newer(programs):
    """Return a function that runs a script with the newer nft in this thread's namespace."""
    return lambda script: run(*programs[13], "-f", "-", script=script)


@pytest.fixture(scope="module")
def wide_range(programs):
    """The body of a table with all of ``OBJECTS`` and ``RULES`` that this kernel supports."""

    def is_supported(body):
        script = f"table ip t {{ {body}; }}"
        check = [*programs[13], "--check", script]
        return subprocess.run(check, capture_output=True, check=False).returncode == 0

    with in_new_netns():
        objects = list(filter(is_supported, OBJECTS))
        rules = [rule for rule in RULES if is_supported(f"chain c {{ {rule}; }}")]
    assert len(objects + rules) > 0.8 * len(OBJECTS + RULES)
    chain = "chain FORWARD { type filter hook forward priority 0"
    return "\n".join([*objects, chain, *rules, "}"])


@pytest.fixture
def newer_rule(wide_range):
    if NEWER_RULE not in wide_range:
        pytest.skip("this kernel lacks bitwise operations between two registers")
    return NEWER_RULE


@pytest.mark.lab
def test_a_daemon_works_beside_all_that_a_newer_nft_writes(newer, wide_range):
    def fill(netns, *tables):
        with in_netns(netns):
            newer("".join(f"table {table} {{\n{wide_range}\n}}\n" for table in tables))

    def has_table(netns, name):
        with in_netns(netns), Nftables() as nft:
            return nft.has_table(*name.split())

    def repairs(netns, name):
        with in_netns(netns), Nftables() as nft:
            nft.run(f"delete table {name}")
        eventually(lambda: has_table(netns, name), bool)

    def page():
        return lab.run("m1", "curl", "-sm2", f"http://{daemon.address}:8001/hostname")

    with clean_lab("newer") as lab:
        lab.up(managers=1, workers=0)
        cluster = Cluster(lab)
        host = lab.state.netns("m1")
        cluster.network("blue")
        cluster.serve("m1", "old", "blue")
        container = cluster.process_directory("m1", "old") / "ns/net"
        lab.kill("m1")
        with in_netns(host):
            newer(FIREWALLD)
        fill(host, "ip filter", "ip nat", "inet firewalld")
        fill(container, "ip filter", "ip nat", "inet app")
        lab.start("m1")
        daemon = lab.state.require("m1")

        cluster.eventually_fetches("m1", "blue", "http://old:8080/")
        service = "service create --detach --name web --network blue --publish 8001:80"
        cluster.swarm("m1", *f"{service} -- busybox httpd -f -p 80 -h /etc".split())
        eventually(page, lambda result: result.returncode == 0)
        repairs(host, PUBLISHED_PORTS.table.name)
        repairs(container, "ip overswarm_dns")
        cluster.eventually_executes("m1", "old", "getent", "hosts", "web")

        (report,) = json.loads(cluster.attempt("m1", "doctor", "--format", "json").stdout)
        assert report["Works"], report
        if NEWER_RULE in wide_range:
            assert "the rules of ip filter were not checked" in str(report)
        assert is_running(daemon.pid, daemon.started)
        assert "libnftables" not in lab.state.log("m1").read_text()

        with in_netns(host), Nftables() as nft:
            ours = [table for table in nft.tables() if table[1].startswith("overswarm")]
            assert len(ours) > 3
            for table in ours:
                run("nft", "list", "table", *table)


@pytest.fixture
def nft():
    with Nftables() as opened:
        yield opened


def test_a_table_of_ours_that_crashes_the_library_is_rewritten(nft, newer, newer_rule):
    table = Table(name="inet overswarm-test", chains={"c": Chain(rules=("tcp dport 1 drop",))})
    writer = TableWriter(lambda _, step: step(nft), companion=lambda _: None)
    writer.put(HOST, table, {})
    intact = nft.script(table.name)
    newer(f"add rule {table.name} c {newer_rule}")
    assert writer.check(HOST) == (1, [])
    assert nft.script(table.name) == intact


def test_a_users_rule_that_crashes_the_library_stays_and_is_reported(
    nft, newer, newer_rule, tmp_path
):
    table = PUBLISHED_PORTS.table
    newer(f"table {table.name} {{ chain user {{ {newer_rule}; }}; }}")
    writer = TableWriter(lambda _, step: step(nft), tmp_path, companion=lambda _: None)
    writer.put(HOST, table, {})
    repairs, (failure,) = writer.check(HOST)
    assert repairs == 0
    assert "your rules cannot be saved, because this host's libnftables crashes" in failure
    assert newer_rule in newer(f"list chain {table.name} user")
    newer(f"flush chain {table.name} user")
    assert writer.check(HOST) == (0, [])


def test_firewalld_is_asked_whenever_its_rules_have_changed(
    nft, newer, newer_rule, tmp_path, monkeypatch
):
    newer(f"{FIREWALLD}\nadd rule inet firewalld filter_FORWARD_ZONES {newer_rule}")
    command = tmp_path / "firewall-cmd"
    command.write_text('#!/bin/sh\n[ "$*" = "--zone=trusted --list-interfaces" ] && echo eth9 gw+')
    command.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    assert [item.interface for item in firewalld.observe(nft)] == ["gw+"]
    command.write_text("#!/bin/sh\necho ovmesh0")
    assert [item.interface for item in firewalld.observe(nft)] == ["gw+"]
    newer("flush ruleset\ntable inet firewalld { chain any_name { accept; }; }")
    assert [item.interface for item in firewalld.observe(nft)] == ["ovmesh0"]
