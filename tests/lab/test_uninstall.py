"""A host that leaves is as it was before: nothing of ours stays, nothing of others goes."""

from __future__ import annotations

import signal

import pytest
from support.lab.cluster import PROGRAM, Cluster
from support.lab.labs import clean_lab
from support.waiting import eventually

from swarmctl.lab import processes
from swarmctl.lab.cluster import Lab

pytestmark = [pytest.mark.lab, pytest.mark.long]

FOREIGN = (
    "nft add table inet firewall; nft 'add chain inet firewall in { type filter hook input "
    "priority 0; }'; "
    "nft add rule inet firewall in udp dport 9 drop; nft add table ip overs; "
    "ip link add vxlan42 type vxlan id 42 dstport 4790 local 192.0.2.2 remote 192.0.2.9; "
    "ip link set vxlan42 up; ip addr add 10.250.0.1/24 dev vxlan42; "
    "ip link add epfoo type veth peer name gwfoo; "
    "ip route add 10.251.0.0/16 dev vxlan42 proto 84; ip rule add pref 77 lookup main"
)
INVENTORY = (
    "ip -o link | sed 's/^[0-9]*: //; s/@.*//; s/:.*//' | sort; "
    "ip -o addr | sed 's/^[0-9]*: //' | sort; "
    "ip route | sort; ip -6 route | sort; ip rule; nft -s list ruleset; "
    "cat /proc/sys/net/ipv4/ip_forward; "
    "grep -H . /proc/sys/net/ipv6/conf/*/forwarding /proc/sys/net/ipv6/conf/*/accept_ra; "
    "ss -Hlnu | awk '{print $4}' | sort"
)


def withdraw(lab: Lab, host: str) -> None:
    """Stop the daemon as the removal of the package does."""
    stopped = lab.kill(host, number=signal.SIGQUIT)
    lab.kill(host, number=signal.SIGTERM)  # service managers send it right afterwards
    processes.wait_until(
        lambda: not any(map(processes.start_time, stopped)),
        seconds=30,
        what=f"the daemon of {host} does not end",
    )


def assert_lowered_timeout_is_recorded(lab: Lab, host: str) -> None:
    """The package's script restores the last value that the administrator has chosen."""
    path = "net/netfilter/nf_conntrack_tcp_timeout_close_wait"
    lab.run(host, "sh", "-c", f"echo 100 > /proc/sys/{path}")
    eventually(lambda: lab.run(host, "cat", f"/proc/sys/{path}").stdout, "3600\n")
    records = (lab.state.run_dir(host) / "original-sysctls").iterdir()
    assert f"{path} 100 3600\n" in [record.read_text() for record in records]


@pytest.mark.parametrize(
    "way",
    [
        "leave",
        pytest.param("removal of the package", marks=pytest.mark.release),
        pytest.param("removal from a damaged node", marks=pytest.mark.release),
    ],
)
def test_everything_of_ours_goes_and_the_rest_stays(way: str) -> None:
    """Networks, ways out, published ports, tunnels and rules go; another's, however alike, stay."""
    with clean_lab("gone") as lab:
        lab.build(["m1", "w1"])
        lab.form(["m1"])
        cluster = Cluster(lab)

        def inventory() -> str:
            return lab.run("w1", "sh", "-c", INVENTORY).stdout

        result = lab.run("w1", "sh", "-ec", FOREIGN)
        assert result.returncode == 0, result.stderr
        before = inventory()
        token = lab.tokens("m1")["worker"]
        lab.join("w1", "192.0.2.1", token)
        lab.await_ready("m1", 2)
        cluster.network("net", "--ipv6")
        cluster.network("more", "--subnet", "10.60.0.0/24", "--subnet", "10.61.0.0/24")
        cluster.swarm(
            "w1", "process", "run", "-d", "--name", "web", "--network", "net", "--network", "more",
            "-p", "8080:8080", "--", *PROGRAM, "serve", "8080",
        )  # fmt: skip
        during = inventory()
        assert "table inet overswarm" in during
        assert "4789" in during
        if way == "leave":
            cluster.swarm("w1", "leave")
        elif way == "removal of the package":
            assert_lowered_timeout_is_recorded(lab, "w1")
            withdraw(lab, "w1")
        else:  # Like a locked manager, it runs no data plane.
            lab.kill("w1")
            (lab.state.state_dir("w1") / "node.json").write_bytes(b"")
            lab.start("w1")
            withdraw(lab, "w1")
        assert inventory() == before
        run_dir = lab.state.run_dir("w1")
        assert not (run_dir / "netns").exists()
        if way == "removal of the package":  # the node is still a member
            lab.start("w1")
            lab.await_ready("m1", 2)
            assert cluster.swarm("w1", "process", "ps", "--quiet", "--all") == ""
            cluster.serve("w1", "web", "net")
