"""Tests diagnostics on IPv6-only hosts and behind NAT, and docs/networking/addresses.md."""

from __future__ import annotations

import json
import shlex
import subprocess

import pytest
from support.docker.docker_clients import without_switched_socket
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.lab.nodes import await_status
from support.manual import example
from support.waiting import eventually

from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.lab, pytest.mark.long]


@pytest.mark.release
def test_hosts_with_only_ipv6():
    with clean_lab("six") as lab:
        lab.up(managers=1, workers=1, ipv6_only=True)
        for command in ("connectivity", "doctor"):
            result = Cluster(lab).attempt("m1", command)
            assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.release
def test_doctor_explains_nat_instead_of_blaming_the_firewall():
    with clean_lab("nat") as lab:
        lab.build(["m1", "w1"])
        lab.form(["m1"])
        cluster = Cluster(lab)
        token = lab.tokens("m1")["worker"]
        lab.set_nat("w1", "one-to-one")
        lab.join("w1", lab.state.require("m1").address, token)
        lab.await_ready("m1", 2)
        # Gossip starts after the session.
        eventually(lambda: cluster.attempt("m1", "doctor"), lambda result: result.returncode == 0)
        lab.set_nat("w1", "masquerade")  # only now, because 'swarm join' would refuse it
        lab.kill("w1")
        lab.start("w1")
        wait_until(
            lambda: "NAT" in cluster.swarm("w1", "info"),
            seconds=90,
            what="NAT is not noticed",
            pause=1,
        )
        await_status(cluster, "w1", "disconnected")
        for host in ("m1", "w1"):
            (report,) = json.loads(cluster.attempt(host, "doctor", "--format", "json").stdout)
            (failure,) = [each for each in report["Checks"] if each["Status"] == "failed"]
            assert "NAT" in failure["Text"]
            assert "VPN" in failure["Fix"]


def key_pair():
    private = subprocess.check_output(["wg", "genkey"], text=True)
    return private.strip(), subprocess.check_output(
        ["wg", "pubkey"], input=private, text=True
    ).strip()


@pytest.mark.release
def test_the_page_about_wireguard(tmp_path):
    """Two workers behind different routers reach each other through the hub."""
    hub, node = example("wireguard-hub"), example("wireguard-node")
    forward = example("wireguard-forwarding").strip()
    init, join = example("wireguard-swarm").splitlines()
    keys = {host: key_pair() for host in ("m1", "w1", "w2")}
    interface, peer = hub.replace("HUB_PRIVATE_KEY", keys["m1"][0]).split("\n\n")
    files = {"m1": interface}
    for host, address in (("w1", "10.200.0.2"), ("w2", "10.200.0.3")):
        files["m1"] += "\n" + peer.replace("NODE_PUBLIC_KEY", keys[host][1]).replace(
            "10.200.0.2", address
        )
        text = node.replace("NODE_PRIVATE_KEY", keys[host][0]).replace("10.200.0.2", address)
        files[host] = text.replace("HUB_PUBLIC_KEY", keys["m1"][1])

    with clean_lab("wg") as lab:
        lab.build(list(files))
        cluster = Cluster(lab)

        def run(host, script):
            result = lab.run(host, "sh", "-ec", without_switched_socket(lab, host, script))
            assert result.returncode == 0, result.stdout + result.stderr
            return result.stdout

        for host, text in files.items():
            if host != "m1":
                lab.set_nat(host, "masquerade")
            config = tmp_path / host / "wg0.conf"
            config.parent.mkdir()
            config.write_text(text)
            # Without the kernel module, wg-quick starts wireguard-go, whose socket in /run is named
            # after the interface.
            up = shlex.quote(f"mount -t tmpfs none /run && wg-quick up {config}")
            run(
                host,
                f"unshare --mount sh -c {up} > {config}.log 2>&1 || {{ cat {config}.log; false; }}",
            )
        run("m1", forward)
        run("m1", init)
        for host in ("w1", "w2"):
            run(host, join.replace("TOKEN", lab.tokens("m1")["worker"]))
        lab.await_ready("m1", 3)
        run("m1", "swarm connectivity")
        cluster.network("blue")
        assert "mtu 1370" in cluster.swarm(
            "w1", "process", "run", "--rm", "--network", "blue", "ip", "link", "show", "eth0"
        )

        for host in files:
            run(host, "ip link set wg0 mtu 1280")
        run("m1", "swarm connectivity")
        cluster.network("red")
        assert "mtu 1230" in cluster.swarm(
            "w1", "process", "run", "--rm", "--network", "red", "ip", "link", "show", "eth0"
        )
