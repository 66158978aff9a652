"""The nodes work together across a path that silently drops large packets."""

import pytest
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.waiting import eventually

from swarm.util.ip import MAX_CONTROL_PACKET

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.release]

HOSTS = ("m1", "m2", "w1")
NARROW = f"""
table bridge narrow {{
    counter control {{}}
    chain forward {{
        type filter hook forward priority -300
        meta length <= {MAX_CONTROL_PACKET} accept
        meta l4proto {{ tcp, udp }} th dport {{ 2377, 7946 }} counter name control
        meta l4proto {{ tcp, udp }} th sport {{ 2377, 7946 }} counter name control
        drop
    }}
}}
"""


@pytest.mark.parametrize("is_ipv6", [False, True], ids=["ipv4", "ipv6"])
def test_joins_raft_sessions_gossip_and_exec_send_no_large_packet(is_ipv6):
    with clean_lab("narr") as lab:
        lab.build(HOSTS, mtu=9000, ipv6_only=is_ipv6)
        switch = ("nsenter", f"--net={lab.state.underlay_netns}", "nft")
        assert lab.run("m1", *switch, NARROW).returncode == 0
        for host in HOSTS:  # The switch then sees single packets, as on a wire.
            lab.run(host, "ip", "link", "set", "eth0", "gso_max_segs", "1").check_returncode()
        lab.form(HOSTS)
        cluster = Cluster(lab)
        cluster.network("net")
        cluster.swarm(
            "m2", "process", "run", "-d", "--name", "client", "--network", "net",
            "--", "sleep", "600",
        )  # fmt: skip
        large = "x" * 20_000
        cluster.swarm(
            *("m2", "service", "create", "--name", "web", "--network", "net", "--replicas", "4"),
            *("--constraint", "node.hostname==w1", "-e", f"LARGE={large}", "--", "sleep", "600"),
        )

        def addresses():
            lookup = cluster.attempt(
                "m2", "process", "exec", "client", "getent", "hosts", "tasks.web"
            )
            return len(lookup.stdout.splitlines())

        eventually(addresses, 4)
        command = ("m2", "service", "exec", "web.1", "env")
        eventually(lambda: large in cluster.attempt(*command).stdout, True)
        counted = lab.run("m1", *switch, "list counter bridge narrow control").stdout
        assert "packets 0 " in counted
