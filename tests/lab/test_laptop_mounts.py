"""A project with relative bind mounts, deployed from its manager and from laptops in turn."""

from __future__ import annotations

import pytest
from support.ssh.labs import ssh_lab

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.release]

COMPOSE = """
name: shop
services:
  web:
    image: busybox
    pull_policy: never
    command: sleep 1000
    stop_signal: KILL
    volumes: ["./conf:/conf:ro", "${PWD}/data:/data"]
    deploy: {update_config: {monitor: 100ms}}
"""
READ = "swarm compose -p shop exec web cat /conf/a /data/rows"
TASK = "swarm service ps -q --filter desired-state=running shop_web"


def check_out(user, directory):
    user.write(f"{directory}/compose.yaml", COMPOSE)
    user.write(f"{directory}/conf/a", "one\n")


@pytest.mark.timeout(600)
def test_a_project_keeps_its_data_wherever_it_is_deployed_from():
    with ssh_lab("mounts") as office:
        manager, alice, bob = office.login, office.add_laptop(), office.add_laptop("bob")
        for user, directory in ((manager, "old $(x)"), (manager, "b"), (alice, "a"), (bob, "b")):
            check_out(user, directory)
        assert "--server-directory" in alice.run("cd a; swarm deploy", status=1).stderr
        manager.run("cd old*; swarm deploy; echo rows >data/rows")

        alice.run("cd a; swarm deploy; test ! -e data")
        assert alice.run(READ).stdout == "one\nrows\n"
        task = alice.run(TASK).stdout
        for user in (bob, manager):
            user.run("cd b; swarm deploy")
        assert alice.run(TASK).stdout == task
        assert "/home/alice" not in alice.run("swarm service inspect shop_web").stdout

        alice.run("cd a; echo two >conf/a; swarm deploy")
        assert alice.run("cd a; swarm compose run web cat /conf/a").stdout == "two\n"
        bob.run("cd b; swarm compose rollback")
        assert alice.run(READ).stdout == "one\nrows\n"

        alice.run("cd a; swarm compose down; echo three >conf/a")
        refused = alice.run("cd a; swarm deploy --server-directory new", status=1)
        assert "stop the project and move the data" in refused.stderr
        manager.run("mv old* new")
        alice.run("cd a; swarm compose up -d --server-directory new")
        manager.run("cd b; swarm deploy")
        assert alice.run(READ).stdout == "one\nrows\n"
