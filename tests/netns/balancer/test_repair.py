"""Every kind of object is removed or overwritten in turn. All periodic checks are an hour away."""

from __future__ import annotations

import difflib
import re
import shutil
from typing import Any

import pytest
from support.namespaces import balancers, dataplanes, packets, service_traffic
from support.namespaces.balanced import Nodes
from support.namespaces.ingress import CLIENT, Ingress

from swarm.errors import DeadlineError
from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.long]

GW = "$(ls /proc/sys/net/ipv4/conf | grep ^gw)"
PORT = "$(ls /proc/sys/net/ipv4/conf | grep ^ep)"
VXLAN = "vx-001010"
WRONG_MAC = "02:00:00:00:00:99"

ON_HOST = (
    "nft flush ruleset",
    *(
        f"nft delete table inet overswarm{each}"
        for each in ("", "-tunnel", "-forward", "-ports", "-mesh")
    ),
    "nft flush chain inet overswarm postrouting",
    "nft flush set inet overswarm-tunnel senders",
    "nft flush chain inet overswarm-mesh leave",
    "nft flush map inet overswarm-ports published4",
    "sysctl -w net.ipv4.ip_forward=0",
    "sysctl -w net.ipv6.conf.all.forwarding=0",
    f"sysctl -w net.ipv4.conf.{GW}.forwarding=0",
    "ip route del 172.30.192.0 table local",
    "ip route del fd6f:7673:7761:726e::6 table local",
    "ip -6 route del local ::1 dev ovmesh0",
    *(
        command.format(device)
        for device in ("ovmesh0", GW)
        for command in (
            "ip -4 addr flush dev {0}",
            "ip -6 addr flush dev {0} scope global",
            "ip link set {0} down; ip link set {0} up",
            "ip link set {0} down",
            "ip link set {0} mtu 1300",
            "ip link del {0}",
        )
    ),
    "ip route del 172.30.192.2",
    f"ip neigh del 172.30.192.2 dev {GW}",
    "ip route replace 172.30.192.2 dev eth0",
    "ip route replace blackhole 172.30.192.0 table local",
    "ip -6 route replace fd6f:7673:7761:726e::6 dev eth0 table local",
    f"ip neigh replace 172.30.192.2 dev {GW} lladdr {WRONG_MAC} nud permanent",
    f"sysctl -w net.ipv4.conf.{GW}.send_redirects=1",
    f"sysctl -w net.ipv6.conf.{GW}.disable_ipv6=1",
    *(f"sysctl -w net.ipv4.conf.ovmesh0.{each}=0" for each in ("forwarding", "route_localnet")),
)
IN_ROUTER = (
    "nft flush ruleset",
    "nft flush set netdev overswarm macs",
    "sysctl -w net.ipv4.ip_forward=0",
    "ip addr del 10.0.1.1/32 dev lo",
    "ip addr flush dev host0 to 169.254.0.0/16",
    *(f"ip route del {each}" for each in ("10.0.1.11", "10.0.1.12", "10.0.1.0/24", "default")),
    "ip route del local 10.0.1.200",
    "ip route flush table 100",
    "ip rule del priority 99",
    *(f"ip neigh del {each} dev {VXLAN}" for each in ("10.0.1.12", "169.254.6.1")),
    f"bridge fdb del 02:42:0a:00:01:0c dev {VXLAN}",
    *(f"ip link {each}" for each in (f"set {VXLAN} down", f"set {VXLAN} mtu 1300", f"del {VXLAN}")),
    *(
        f"ip link {each}"
        for each in (f"set {PORT} down", f"del {PORT}", "set host0 down", "set lo down")
    ),
    *(
        f"ip route replace {each} dev lo"
        for each in ("10.0.1.11", "10.0.1.12", "fd00:1::/64", "default", "default table 100")
    ),
    *(
        f"ip neigh replace {address} dev {device} lladdr {mac} nud {state}"
        for address, device, mac, state in (
            ("10.0.1.11", PORT, WRONG_MAC, "permanent"),
            ("10.0.1.12", VXLAN, WRONG_MAC, "permanent"),
            ("10.0.1.12", VXLAN, "02:42:0a:00:01:0c", "stale"),
            ("169.254.6.1", VXLAN, WRONG_MAC, "noarp"),
        )
    ),
    f"bridge fdb replace 02:42:0a:00:01:0c dev {VXLAN} dst 192.0.2.99",
    *(
        f"sysctl -w net.{each}"
        for each in (
            f"ipv4.conf.{PORT}.proxy_arp=0",
            f"ipv4.conf.{VXLAN}.rp_filter=1",
            f"ipv4.neigh.{PORT}.proxy_delay=80",
            "ipv4.conf.all.send_redirects=1",
            "netfilter.nf_conntrack_tcp_be_liberal=0",
        )
    ),
)
IN_CONTAINER = (
    "nft flush ruleset",
    "nft flush table inet overswarm-replies",
    "ip link set lo down",
    "ip rule del priority 6007",
    "ip route flush table 6007",
    "ip route replace default dev lo",
    "ip -6 route del default",
    *(f"ip route del {each}" for each in ("default", "10.0.1.0/24")),
    *(
        command.format(device)
        for device in ("eth0", "gw0")
        for command in (
            "ip -4 addr flush dev {0}",
            "ip link set {0} down",
            "ip link set {0} mtu 1300",
            f"ip link set {{0}} address {WRONG_MAC}",
            "ip link del {0}",
        )
    ),
    "ip neigh del fe80::1 dev gw0",
    f"ip neigh replace fe80::1 dev gw0 lladdr {WRONG_MAC}",
)
LISTINGS = (
    "set +e; ip -o link | cut -d' ' -f2,3,5 | sed 's/@if[0-9]*//'; "
    "ip -o addr | grep -v 'fe80::.*ff:fe' | cut -d: -f2-; "
    "ip route show table all | grep -v 'fe80::.*ff:fe'; ip rule; ip -6 rule; "
    "ip neigh show nud permanent; "
    "ip -4 neigh show nud noarp | grep 169; bridge fdb | grep dst; nft -s list ruleset; "
    "cd /proc/sys/net; grep . ipv4/conf/[gov]*/forwarding ipv6/conf/all/forwarding; true"
)
SYSCTLS = (
    "; grep . ipv4/conf/[ov]*/rp_filter ipv4/conf/gw*/rp_filter ipv4/conf/all/send_redirects "
    "ipv4/conf/gw*/send_redirects ipv4/conf/ep*/proxy_arp ipv4/neigh/ep*/proxy_delay "
    "ipv4/conf/ov*/route_localnet ipv6/conf/gw*/disable_ipv6 netfilter/*liberal 2>&1; true"
)


def restores(read: Any, run: Any, damage: str, listings: str | None = None) -> None:
    """Do some damage, and wait until the listings are as before."""
    before = sorted((listings or read()).splitlines())
    run(damage)

    def difference() -> str:
        return "\n".join(
            difflib.unified_diff(before, sorted(read().splitlines()), n=0, lineterm="")
        )

    wait_until(lambda: not difference(), seconds=20, what=lambda: f"{damage}:\n{difference()}")


@pytest.mark.release
def test_each_kind_of_object_returns(nodes: Nodes) -> None:
    ingress, one = Ingress(nodes), nodes.one
    tasks = []
    for node, address, word in ((one, "10.0.1.11", "a"), (nodes.two, "10.0.1.12", "b")):
        tasks.append(ingress.task(node, address, word))
        ingress.record(node, address)
    nodes.service("10.0.1.200", "10.0.1.12")
    assert one.plane.stats().drift + one.call(balancers.drift) == 0, (
        "our own changes need no repair"
    )

    def in_router(command: str) -> str:
        return one.in_router(nodes.net, command)

    def everything() -> str:
        inside = tasks[0].sh(f"{LISTINGS}; ip -o link | grep -o 'ether [^ ]*'")
        return one.sh(LISTINGS + SYSCTLS) + in_router(LISTINGS + SYSCTLS) + inside

    lasting: list[str] = []
    listings = everything()
    for run, damages in ((one.sh, ON_HOST), (in_router, IN_ROUTER), (tasks[0].sh, IN_CONTAINER)):
        for damage in damages:
            try:
                restores(everything, run, damage, listings)
            except DeadlineError as error:
                listings = everything()
                lasting.append(str(error))
                assert len(lasting) < 5, "\n".join(lasting)
    assert not lasting, "\n".join(lasting)
    for entry, source in (("198.51.100.1", CLIENT), ("2001:db8:2::1", "2001:db8:2::9")):
        answers = {ingress.client.call(service_traffic.ask_udp, entry, 30080) for _ in range(24)}
        assert answers == {f"a {source}", f"b {source}"}


def test_the_mesh_does_not_keep_what_it_saw_of_a_damaged_container(nodes: Nodes) -> None:
    ingress, one = Ingress(nodes), nodes.one
    task = ingress.task(one, "10.0.1.11", "a")
    ingress.record(one, "10.0.1.11")

    def damage(command: str) -> None:
        task.sh(command)
        one.call(balancers.mesh_refresh)

    restores(
        lambda: one.in_router(nodes.net, "nft -s list ruleset"), damage, "ip -4 addr flush dev gw0"
    )


def test_a_routers_file_returns_and_no_packet_is_lost(nodes: Nodes) -> None:
    one, path = nodes.one, nodes.router(nodes.one)
    box = nodes.box(one, "10.0.1.2/24")
    nodes.box(nodes.two, "10.0.1.3/24")
    box.call(packets.ping_start, "10.0.1.3")
    for damage in (
        f"umount {path}",
        f"umount {path}; rm {path}",
        f"umount -l $(dirname {path}); rm -r $(dirname {path}) || true",
    ):
        restores(lambda: one.sh(f"stat -c '%d %i' {path} || true"), one.sh, damage)
    sent, answered = box.call(packets.ping_stop)
    assert answered == sent > 0


def test_a_restarted_agent_watches_what_it_has_adopted(nodes: Nodes) -> None:
    one = nodes.one
    box = nodes.world.attach(one, nodes.net, "10.0.1.2/24", out=True)
    one.restart()
    assert one.plane.reconcile(nodes.world.wanted(one, nodes.net)).operations == 0
    for damage in ("ip route del default", "ip addr flush dev eth0"):
        restores(lambda: box.sh("ip route"), box.sh, damage)
    name = f"net.ipv4.conf.{GW}.send_redirects"
    restores(lambda: one.sh(f"sysctl {name}"), one.sh, f"sysctl -w {name}=1")


def test_watching_does_not_keep_an_ended_container(nodes: Nodes) -> None:
    one = nodes.one
    box = nodes.world.attach(one, nodes.net, "10.0.1.2/24", out=True)
    restores(lambda: box.sh("ip route"), box.sh, "ip route del default")
    box.kill()
    wait_until(
        lambda: one.call(dataplanes.plane_gone), seconds=20, what="its namespace is still there"
    )


def test_a_limit_may_be_raised_but_not_lowered(nodes: Nodes) -> None:
    one, path = nodes.one, "net/netfilter/nf_conntrack_tcp_timeout_close_wait"
    other = "net/netfilter/nf_conntrack_tcp_timeout_fin_wait"
    one.sh(f"sysctl -w {path}=3600 {other}=120")
    one.plane.keep_sysctls({path: "3600", other: "120"}, are_minimums=True)
    one.sh(f"sysctl -w {other}=500")
    restores(lambda: one.sh(f"sysctl {path}"), one.sh, f"sysctl -w {path}=60")
    assert one.sh(f"sysctl -n {other}").strip() == "500"


@pytest.mark.parametrize("program", ["iptables-nft", "iptables-legacy"])
def test_rules_in_iptables_return(nodes: Nodes, program: str) -> None:
    """They also appear when the host begins to use iptables."""
    one = nodes.one
    if not shutil.which(program) or "ok" not in one.sh(
        f"{program} -P FORWARD DROP && echo ok || true"
    ):
        pytest.skip(f"needs {program}")
    box = nodes.world.attach(one, nodes.net, "10.0.1.2/24", out=True)

    def rules() -> str:
        return one.sh(f"{program} -w -S FORWARD")

    wait_until(lambda: rules().count("ACCEPT") == 4, seconds=20, what=rules)
    restores(rules, one.sh, f"{program} -w -F")

    # As iptables-services and some cloud images load it.
    table = "*filter\n-A FORWARD -s 192.0.2.99 -j DROP\n-A FORWARD -j REJECT\nCOMMIT\n"
    for change in (
        f"printf '{table}' | {program}-restore",
        (
            f"{program} -w -D FORWARD -j REJECT; {program} -w -I FORWARD 2 -j DROP -m comment "
            f"--comment 'the rest'"
        ),
    ):
        one.sh(change)
        wait_until(
            lambda: (
                re.findall("-j ([A-Z])", rules())[:5] == list("DAAAA") and rules().count("-j") == 6
            ),
            seconds=20,
            what=rules,
        )
        assert box.ping("192.0.2.2", timeout=5) == 1


@pytest.mark.long
def test_each_backend_of_iptables_that_filters_gets_the_rules(nodes: Nodes) -> None:
    one = nodes.one
    programs = ("iptables", "ip6tables")
    for program in programs:
        one.sh(f"{program}-legacy -w -L -n; {program}-nft -P FORWARD DROP")
    box = nodes.world.attach(one, nodes.net, "10.0.1.2/24", "fd00:1::2/64", out=True)

    def accepting(backend: str) -> list[bool]:
        return ["-j ACCEPT" in one.sh(f"{program}-{backend} -w -S") for program in programs]

    wait_until(lambda: all(accepting("nft")), seconds=20, what="no rules in nft")
    assert not any(accepting("legacy"))
    for program in programs:
        one.sh(f"{program}-legacy -w -P FORWARD DROP")
    wait_until(lambda: all(accepting("legacy")), seconds=20, what="no rules in legacy")
    wait_until(lambda: box.ping("192.0.2.2"), seconds=20, what="no outbound access")


@pytest.mark.long
@pytest.mark.parametrize(
    ("chain", "first", "is_policy"),
    [
        ("LOGDROP", "-j LOG", True),
        ("ALLOWED", "-s 192.0.2.99 -j RETURN", False),
        ("DOCKER-USER", "-j LOG", False),
    ],
)
def test_only_a_chain_that_refuses_everything_is_taken_for_the_policy(
    nodes: Nodes, chain: str, first: str, is_policy: bool
) -> None:
    for change in (f"-N {chain}", f"-A {chain} {first}", f"-A {chain} -j DROP"):
        nodes.one.sh(f"iptables-nft {change}")
    nodes.one.sh(f"iptables-nft -A FORWARD -j {chain}")
    nodes.world.attach(nodes.one, nodes.net, "10.0.1.2/24", out=True)
    rules = nodes.one.sh("iptables-nft -S FORWARD")
    assert (rules.index("-j ACCEPT") < rules.index(chain)) == is_policy


def test_the_hosts_own_configuration_is_followed(nodes: Nodes) -> None:
    one = nodes.one
    box = nodes.world.attach(one, nodes.net, "10.0.1.2/24", out=True)

    def mtus() -> list[str]:
        return box.sh("ip -o link | grep -v lo: | sort -k2 | cut -d' ' -f5").split()

    for mtu, expected in ((1400, ["1350", "1400"]), (1500, ["1450", "1500"])):
        one.sh(f"ip link set eth0 mtu {mtu}")
        wait_until(
            lambda expected=expected: mtus() == expected, seconds=20, what=lambda: f"{mtus()}"
        )
    for change, problem in (
        ("ip link set eth0 down", "is down"),
        ("ip link set eth0 up", ""),
        ("ip addr del 192.0.2.1/24 dev eth0", "no interface has the data path address 192.0.2.1"),
        ("ip addr add 192.0.2.1/24 dev eth0", ""),
    ):
        one.sh(change)
        wait_until(
            lambda problem=problem: (
                problem in (now := one.call(dataplanes.plane_problem))
                and bool(now) == bool(problem)
            ),
            seconds=20,
            what=change,
        )
    one.sh("ip route add 172.30.0.0/16 via 192.0.2.2")
    wait_until(
        lambda: "172.30.192.1" not in one.sh("ip addr"),
        seconds=20,
        what="the host keeps its address",
    )
    assert "172.29.192.2" in nodes.world.attach(one, nodes.net, "10.0.1.3/24", out=True).sh(
        "ip addr"
    )
    assert box.ping("192.0.2.2", timeout=5) == 1
