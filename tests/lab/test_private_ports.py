"""A port that was private under Compose stays so, for a user without root, also over SSH."""

from __future__ import annotations

import re

import pytest
from support.ssh.labs import ssh_lab
from support.waiting import eventually

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.release]

FILE = """
version: "3.8"
services:
  db:
    image: busybox
    init: true
    command: sh -c '$${{START:-httpd -f -p 80 -h /etc}}'
    environment: [START]
    ports: ["{port}"]
    deploy:
      labels: {{{labels}}}
      update_config: {{failure_action: rollback, monitor: 3s}}
"""
LOCAL_IMAGE = "    pull_policy: never\n"
STACK = "swarm stack deploy --resolve-image=never --detach=false -c compose.yaml old"


@pytest.mark.timeout(600)
def test_both_commands_keep_a_port_private():
    with ssh_lab("private") as office:
        lab, laptop = office.lab, office.add_laptop()
        address = lab.state.require("m1").address

        def is_open(port):
            local = ("curl", "-sm2", f"http://127.0.0.1:{port}/")
            eventually(lambda: lab.run("m1", *local).returncode, 0)
            curl = ("curl", "-sm2", f"http://{address}:{port}/")
            return lab.run(laptop.machine.host, *curl).returncode == 0

        def fails(user, command):
            return user.run(f"{command} 2>&1", status=1).stdout

        rule = "-I DOCKER-USER -p tcp --dport 80 ! -s 203.0.113.0/24 -j DROP"
        assert lab.run("m1", "iptables", *rule.split()).returncode == 0
        for user in (office.login, laptop):
            user.write("compose.yaml", FILE.format(port="8081:80", labels="") + LOCAL_IMAGE)
            refusal = fails(user, "swarm deploy -p shop")
            assert "no longer matches it: add overswarm.clients.8081/tcp" in refusal
        assert office.hosts.docker("m1", "service", "ls", "-q") == ""
        for clients in ("none", "any"):
            labels = f"overswarm.clients.8081/tcp: {clients}"
            laptop.write("compose.yaml", FILE.format(port="8081:80", labels=labels) + LOCAL_IMAGE)
            laptop.run("swarm deploy -p shop")
            assert is_open(8081) == (clients == "any")

        assert lab.run("m1", "iptables", "-D", "DOCKER-USER", "1").returncode == 0
        laptop.write("compose.yaml", FILE.format(port="8083:80", labels="") + LOCAL_IMAGE)
        assert "publishes 80/tcp" in laptop.run("swarm deploy -p public --dry-run").stdout

        laptop.write("compose.yaml", FILE.format(port="127.0.0.1:8082:80", labels=""))
        assert "0.0.0.0" not in laptop.run(STACK).stderr
        assert not is_open(8082)
        for _ in range(2):
            assert "rolled back" in fails(laptop, f"START=false {STACK}")
        laptop.run(STACK)  # An earlier rollback is not this deployment's failure.
        assert not is_open(8082)


@pytest.mark.timeout(600)
def test_a_port_that_a_command_has_closed_stays_so_after_a_removal():
    with ssh_lab("closed") as office:
        user = office.login
        user.write("compose.yaml", FILE.format(port="8081:80", labels="") + LOCAL_IMAGE)
        address = office.lab.state.require("m1").address
        stranger = office.add_laptop().machine.host

        def is_open():
            local = ("curl", "-sm2", "http://127.0.0.1:8081/")
            eventually(lambda: office.lab.run("m1", *local).returncode, 0)
            curl = ("curl", "-sm2", f"http://{address}:8081/")
            return office.lab.run(stranger, *curl).returncode == 0

        user.run("swarm deploy -p shop")
        user.run("swarm service update --clients 8081=none shop_db")
        other = FILE.format(port="8082:80", labels="").replace("  db:", "  other:")
        user.write("other.yaml", other + LOCAL_IMAGE)
        for removal in ("compose -p shop down", "deploy -p shop -f other.yaml --prune"):
            user.run(f"swarm {removal}")
            plan = user.run("swarm deploy -p shop").stdout
            assert not is_open()
            assert user.run("swarm config ls -q").stdout == ""
        user.run("swarm deploy -p shop -f other.yaml --prune")
        user.run("swarm compose -p shop rollback")
        assert not is_open()
        user.run(re.search(r"to lift them, run: (.*? shop_db)", " ".join(plan.split()))[1])
        user.run("swarm compose -p shop down --remove-orphans")
        assert user.run("swarm config ls -q").stdout == ""
        user.run("swarm deploy -p shop")
        assert is_open()
