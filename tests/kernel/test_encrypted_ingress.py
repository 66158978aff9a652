"""Published ports over an encrypted ingress network, between real daemons."""

from __future__ import annotations

import json
import re
import socket
import sys

import pytest
from kernel.test_engine import CALL_SECONDS
from kernel.wiretap import Wiretap
from support.lab.labs import clean_lab
from support.namespaces.conversations import ATTEMPTS
from support.namespaces.router_tap import RouterTap
from support.waiting import eventually

from swarm.linux.netns import in_netns
from swarmctl.lab.hosts import port_name

SECRET = b"card 4111-1111 "
ECHO = """
import contextlib, socket
server = socket.create_server(("", 7))
while True:
    with server.accept()[0] as client, contextlib.suppress(OSError):
        while data := client.recv(65536):
            client.sendall(data)
"""


def swarm(lab, *arguments):
    result = lab.run("m1", "swarm", *arguments, timeout=300)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def echoes(lab):
    """Return whether full-size segments from an outside client return through m1's port.

    In the end, they must bypass the router of the task's node.
    """
    message = SECRET * 200
    server = lab.state.require("m1").address, 7000
    routers = map(str, lab.state.run_dir("w1").glob("netns/*"))
    try:
        with (
            RouterTap(routers, socket.AF_INET, [7]) as tap,
            in_netns(lab.state.netns("client")),
            socket.create_connection(server, 5) as client,
            client.makefile("rb") as replies,
        ):
            for _ in range(ATTEMPTS):
                client.sendall(message)
                if replies.read(len(message)) != message:
                    return False
                if tap.was_bypassed():
                    return True
    except OSError:
        pass
    return False


def tap_task_node(lab):
    """Search both directions of the cable of the task's node for the secret."""
    wiretap = Wiretap(lab.state.underlay_netns, port_name("w1"), outgoing=True)
    wiretap.forbid(SECRET)
    return wiretap


def is_readable_between_hosts(lab, wiretap):
    """Use the port, and return whether the wiretap has seen the secret since its last check."""
    eventually(lambda: echoes(lab), True, seconds=20)
    return bool(wiretap.take_leaks())


def replace_ingress(lab, remove, create):
    swarm(lab, "service", "update", "--detach=false", "--publish-rm", "7", "echo")
    swarm(lab, *remove.split())
    swarm(lab, *create.split())
    swarm(lab, "service", "update", "--publish-add", "7000:7", "echo")


@pytest.mark.release
@pytest.mark.timeout(2400)
def test_the_init_option_and_the_doctors_remedy_encrypt_published_ports(monkeypatch):
    monkeypatch.setattr("swarm.client.CALL_TIMEOUT", CALL_SECONDS)
    with clean_lab("espmesh") as lab:
        lab.build(("m1", "w1"))
        lab.add_bare("client")
        address = lab.state.require("m1").address
        swarm(
            lab, "init", "--encrypt-networks", "--advertise-addr", address,
            "--dispatcher-heartbeat", "60s",
        )  # fmt: skip
        lab.join("w1", address, lab.tokens("m1")["worker"])
        swarm(lab, "network", "create", "payments")
        swarm(
            lab, "service", "create", "-d", "--name", "echo", "--network", "payments",
            "-p", "7000:7", "--constraint", "node.role==worker", "-l", "overswarm.grace=0",
            "--update-monitor", "1s", "--", sys.executable, "-ISc", ECHO,
        )  # fmt: skip
        wiretap = tap_task_node(lab)
        assert not is_readable_between_hosts(lab, wiretap)

        create_plain = "network create --ingress --opt encrypted=false ingress"
        replace_ingress(lab, "network rm ingress", create_plain)
        assert is_readable_between_hosts(lab, wiretap)

        report = lab.run("m1", "swarm", "doctor", "--format", "json", timeout=300).stdout
        checks = {check["Name"]: check for check in json.loads(report)[0]["Checks"]}
        assert "port 7000/tcp of echo crosses hosts unencrypted" in checks["ingress"]["Text"]
        replace_ingress(lab, *re.findall("'swarm (.*?)'", checks["ingress"]["Fix"]))
        wiretap.take_leaks()  # Discard late retransmissions from the unencrypted phase.
        assert not is_readable_between_hosts(lab, wiretap)
