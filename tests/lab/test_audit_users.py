"""The audit log names users over SSH."""

from __future__ import annotations

import json

import pytest
from support.ssh.labs import LOGIN, ssh_lab
from support.waiting import eventually

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.release]

PROJECT = """
services:
  web: {image: busybox, deploy: {replicas: 0}}
"""


def users_of(lab, change):
    """Return the users in the audit lines that have a change which begins like ``change``."""
    logs = "".join(lab.state.log(host).read_text() for host in lab.state.hosts if host[0] == "m")
    lines = [json.loads(line) for line in logs.splitlines() if '"event": "audit"' in line]
    return [
        line.get("user") for line in lines if any(it.startswith(change) for it in line["changes"])
    ]


@pytest.mark.timeout(600)
def test_people_who_share_a_login_have_their_own_names():
    with ssh_lab("who") as office:
        lab = office.lab
        laptops = [office.add_laptop("alice"), office.add_laptop("bob")]
        for user in (*laptops, office.login):
            own = user.account.name
            address = lab.state.hosts[user.machine.host].address
            name = f"{LOGIN} ({own}@{address})" if user in laptops else LOGIN
            user.write("compose.yaml", PROJECT)
            user.run(f"swarm deploy -p {own}")
            user.run(f"swarm stack deploy --resolve-image=never -d -c compose.yaml old-{own}")
            releases = user.run(f"swarm compose -p {own} releases --format '{{{{.User}}}}'")
            assert releases.stdout == f"{name}\n"
            user.run(f"swarm service rm {own}_web")
            for change in (
                f"create service {own}_",
                f"create service old-{own}_",
                f"delete service {own}_",
            ):
                eventually(lambda change=change: users_of(lab, change), [name])
