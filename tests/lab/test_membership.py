"""The same daemons enter and leave many swarms, and each time behave as on a new host.

Each step must work at the first attempt.
"""

from __future__ import annotations

import contextlib
import http.client
import random
from collections import Counter

import pytest
from support.lab.labs import clean_lab
from support.lab.majority import await_managers
from support.lab.memberships import Memberships
from support.waiting import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long]


@pytest.fixture(scope="module")
def daemons(tmp_path_factory):
    with clean_lab("mem") as lab:
        lab.forks_daemons = True
        lab.build(["m1", "m2"])
        yield Memberships(lab, tmp_path_factory.mktemp("membership"))


@pytest.fixture
def hosts(daemons):
    yield daemons
    daemons.dissolve()


def test_a_locked_swarm_is_left_and_replaced(hosts):
    founder, guest = hosts.founder, hosts.guest
    hosts.play("init")
    *_, digest, secret = hosts.lab.tokens(founder)["worker"].split("-")
    for token, status, words in (
        ("", 400, "A valid join token is necessary"),
        ("nonsense", 400, "invalid join token"),
        (f"SWMTKN-1-{digest}-{'0' * 25}", 400, "A valid join token is necessary"),
        (f"SWMTKN-1-{'1' * 50}-{secret}", 403, "remote CA does not match fingerprint"),
    ):
        hosts.refused(guest, "POST /swarm/join", hosts.join_request(token), status, words)
        hosts.check()
    hosts.refused(guest, "POST /swarm/join", {"RemoteAddrs": [""]}, 400, "invalid empty address")
    hosts.refused(guest, "POST /swarm/unlock", {}, 503, 'Use "docker swarm init"')

    hosts.play("toggle_autolock", "join_as_manager", "demote", "restart_guest", "restart_founder")
    eventually(lambda: hosts.cluster.swarm(guest, "info", "--format={{.Swarm}}"), "pending\n")
    assert hosts.info(guest)["LocalNodeState"] == "active"
    hosts.refused(guest, "POST /swarm/unlock", {}, 503, "Worker nodes can't")
    hosts.refused(guest, "POST /swarm/init", {"ForceNewCluster": True}, 503, "Worker nodes can't")
    hosts.refused(founder, "POST /swarm/unlock", {"UnlockKey": "x"}, 400, "invalid key string")
    hosts.refused(founder, "GET /nodes", None, 503, "encrypted and needs to be unlocked")
    hosts.refused(founder, "POST /swarm/leave", None, 503, "Swarm is encrypted and locked.")
    hosts.play("dissolve", "init")


def test_remote_access_ends_with_the_swarm(hosts):
    hosts.init(port=12377)  # Nothing forwards it, and the node itself does not need it.
    hosts.play("restart_founder")
    hosts.must(hosts.founder, "POST /networks/create", {"Name": "blue", "Driver": "overlay"})
    admin, reader = hosts.certificates[-1], hosts.new_certificate("read-only")
    with hosts.remotely(
        reader, "GET /events?since=1", {"Accept": "application/json-seq"}
    ) as events:
        assert events.readline().startswith(b"\x1e{")
        with hosts.remotely(admin, "POST /swarm/leave?force=1") as response:
            assert response.status == 200
        hosts.roles.clear()
        assert not hosts.can_read(admin)
        with contextlib.suppress(ConnectionError), pytest.raises(http.client.IncompleteRead):
            events.read()
    hosts.play("init")


@pytest.mark.release
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seed", range(3))
def test_random_histories(hosts, seed):
    rng = random.Random(seed)
    played = Counter(dissolve=1)
    hosts.backup_key = None
    for _ in range(25):
        if not hosts.roles:
            hosts.founder, hosts.guest = rng.sample(["m1", "m2"], 2)
        steps = hosts.possible_steps()
        (step,) = rng.choices(steps, [4.0 ** -played[step] for step in steps])
        played[step] += 1
        hosts.play(step)


@pytest.mark.release
@pytest.mark.timeout(600)
def test_a_manager_catches_up_with_changes_of_autolock(tmp_path):
    names = ["m1", "m2", "m3"]
    with clean_lab("lock") as lab:
        lab.forks_daemons = True
        lab.build(names)
        lab.form(names)
        await_managers(lab, "m1", 3)
        hosts = Memberships(lab, tmp_path)
        hosts.roles = dict.fromkeys(names, "manager")
        hosts.stop("m3")
        hosts.toggle_autolock()
        key = hosts.unlock_key
        for host in ("m1", "m2"):
            hosts.restart(host)
            hosts.unlock()
        hosts.start("m3")
        hosts.restart("m3")

        hosts.toggle_autolock()
        for host in ("m1", "m2"):
            hosts.restart(host)
        assert hosts.info("m3")["LocalNodeState"] == "locked"
        hosts.unlock(key)
        hosts.restart("m3")
