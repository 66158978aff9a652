"""The lab's NAT routers and changing addresses, seen through ordinary sockets."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path

import pytest
from support.lab.labs import clean_lab

from swarm.errors import ConflictError, InvalidArgumentError
from swarmctl.lab import hosts
from swarmctl.lab.state import Host, LabState

pytestmark = pytest.mark.netns


def build(lab, *, ipv6_only=False):
    """Create the hosts a and b without daemons."""
    state = LabState(lab.name)
    hosts.create_underlay(state)
    state.hosts["a"] = Host(name="a", role="bare", number=1, ipv6_only=ipv6_only)
    state.save()
    hosts.create_host(state, state.hosts["a"])
    lab.add_bare("b")


def seen_as(lab, source, target, address, *, seconds=20):
    """Connect from ``source`` to ``address``; return the address ``target`` sees, or None."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    server, client = (
        hosts.run_in_netns(lab.state.netns(host), lambda: socket.socket(family))
        for host in (target, source)
    )
    with server, client:
        server.bind(("", 0))
        server.listen()
        client.settimeout(seconds)
        if client.connect_ex((address, server.getsockname()[1])):
            return None
        accepted, peer = server.accept()
        accepted.close()
        return peer[0]


def test_nat_and_new_addresses():
    with clean_lab("nat") as lab:
        build(lab)
        assert seen_as(lab, "a", "b", "192.0.2.2") == "192.0.2.1"

        assert lab.set_nat("b", "one-to-one").local_address == "198.51.100.2"
        assert "192.0.2.2" not in lab.run("b", "ip", "address").stdout
        assert seen_as(lab, "a", "b", "192.0.2.2") == "192.0.2.1"
        assert seen_as(lab, "b", "a", "192.0.2.1") == "192.0.2.2"
        assert seen_as(lab, "b", "b", "192.0.2.2", seconds=0.3) is None

        lab.set_nat("b", "masquerade")
        assert seen_as(lab, "b", "a", "192.0.2.1") == "192.0.2.2"
        assert seen_as(lab, "a", "b", "192.0.2.2", seconds=0.3) is None

        assert lab.readdress("b").address == "192.0.2.3"
        assert seen_as(lab, "b", "a", "192.0.2.1") == "192.0.2.3"

        lab.set_nat("b", "none")
        lab.readdress("b", 22)
        assert seen_as(lab, "a", "b", "192.0.2.22") == "192.0.2.1"
        assert seen_as(lab, "a", "b", "192.0.2.3", seconds=0.3) is None
        assert "default via 192.0.2.254" in lab.run("b", "ip", "route").stdout
        with pytest.raises(ConflictError, match="a already has"):
            lab.readdress("b", 1)
        with pytest.raises(InvalidArgumentError, match="1 to 200"):
            lab.readdress("b", 254)


def test_hosts_with_only_ipv6():
    with clean_lab("six") as lab:
        build(lab, ipv6_only=True)
        assert lab.run("b", "ip", "-4", "address", "show", "eth0").stdout == ""
        assert "default via 2001:db8::fe" in lab.run("b", "ip", "-6", "route").stdout
        assert lab.state.require("b").address == "2001:db8::2"
        with pytest.raises(InvalidArgumentError, match="only IPv6"):
            lab.set_nat("b", "masquerade")


def test_modules_in_the_current_directory_are_not_imported(tmp_path):
    for module in ("swarm", "swarmctl"):
        (tmp_path / f"{module}.py").write_text("raise SystemExit('imported')")
    with clean_lab("cwd") as lab:
        build(lab)
        argv, environment = lab.argv("a", [str(Path(sys.executable).with_name("swarm")), "--help"])
        ended = subprocess.run(
            argv, env=environment, cwd=tmp_path, capture_output=True, check=False
        )
    assert (ended.returncode, ended.stderr) == (0, b"")


def test_a_host_can_return_before_the_kernel_has_destroyed_its_old_namespace():
    with clean_lab("back") as lab:
        build(lab)
        with lab.state.netns("b").open():  # keeps the namespace, and with it the bridge's port
            lab.remove_bare("b")
            lab.add_bare("b")
            assert seen_as(lab, "a", "b", "192.0.2.2") == "192.0.2.1"
