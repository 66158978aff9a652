"""A node with a damaged file works, or says what to do; and that remedy works."""

from __future__ import annotations

import shutil
from datetime import UTC, datetime, timedelta

import pytest
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.lab.majority import await_managers
from support.lab.nodes import await_active, await_info, info

from swarm.api.overswarm.v1 import local_pb2
from swarm.identity.authority import new_key_and_csr, new_root
from swarm.identity.certs import Credentials, Role
from swarm.identity.keystore import KeyStore

pytestmark = [pytest.mark.lab, pytest.mark.long]


@pytest.fixture(scope="module")
def cluster():
    with clean_lab("dmg") as lab:
        lab.up(managers=1, workers=1)
        yield Cluster(lab)


def boot_with_empty(cluster, host, *names):
    """Start a node's processes again, with these files empty, and without a saved session."""
    lab = cluster.lab
    lab.kill(host)
    for name in names:
        (lab.state.state_dir(host) / name).write_bytes(b"")
    (lab.state.run_dir(host) / "session.json").unlink(missing_ok=True)
    lab.start(host)


def await_error(cluster, host, words):
    return await_info(cluster, host, lambda node: words in node.error)


def test_manager_needs_neither_its_list_of_managers_nor_its_configuration(cluster):
    boot_with_empty(cluster, "m1", "state.json", "manager.json")
    await_active(cluster, "m1")


def test_worker_is_told_where_the_managers_are(cluster):
    boot_with_empty(cluster, "w1", "state.json")
    await_error(cluster, "w1", "swarm node reconnect")
    cluster.swarm("w1", "node", "reconnect", cluster.lab.state.hosts["m1"].address)
    await_active(cluster, "w1")


@pytest.mark.parametrize("host", ["m1", "w1"])
def test_membership_is_rebuilt(cluster, host):
    before = info(cluster, host)
    boot_with_empty(cluster, host, "node.json")
    assert (
        await_error(cluster, host, "swarm node set-address").lifecycle
        == local_pb2.NODE_LIFECYCLE_ERROR
    )
    assert "node.json is damaged" in cluster.refused(host, "init")
    cluster.swarm(host, "node", "set-address")
    await_active(cluster, host)
    after = info(cluster, host)
    assert (after.node_id, after.manager) == (before.node_id, before.manager)


def test_an_expired_certificate_is_named_and_its_remedy_works(cluster):
    lab, node = cluster.lab, info(cluster, "w1")
    issued = datetime.now(UTC) - timedelta(days=100)
    root, (key, request) = new_root(issued), new_key_and_csr()
    certificate = root.issue(
        request, node_id=node.node_id, cluster_id=node.cluster_id, role=Role.WORKER, now=issued
    )
    lab.kill("w1")
    KeyStore(lab.state.state_dir("w1") / "certificates").save(
        Credentials(root_pem=root.cert_pem, cert_pem=certificate, key_pem=key)
    )
    lab.start("w1")
    error = await_error(cluster, "w1", "this node's certificate expired on").error
    assert "run 'swarm leave --force' and join the swarm again" in error
    cluster.swarm("w1", "leave", "--force")
    lab.join("w1", lab.state.hosts["m1"].address, lab.tokens("m1")["worker"])
    await_active(cluster, "w1")


def test_only_manager_does_not_replace_a_lost_log_by_a_new_swarm(cluster):
    log = cluster.lab.state.state_dir("m1") / "raft"
    cluster.swarm("m1", "network", "create", "kept")
    cluster.lab.kill("m1")
    saved = log.rename(log.parent.with_name("saved"))
    cluster.lab.start("m1")
    await_error(cluster, "m1", "swarm restore")
    cluster.lab.kill("m1")
    log.rmdir()
    saved.rename(log)
    cluster.lab.start("m1")
    await_active(cluster, "m1")
    assert "kept" in cluster.swarm("m1", "network", "ls")


@pytest.mark.release
def test_unlocked_node_is_active_at_once(cluster):
    cluster.swarm("m1", "update", "--autolock=true")
    key = cluster.swarm("m1", "unlock-key", "-q")
    boot_with_empty(cluster, "m1")
    locked = await_info(
        cluster, "m1", lambda node: node.lifecycle == local_pb2.NODE_LIFECYCLE_LOCKED
    )
    assert locked.error == "this manager is locked: run 'swarm unlock' and enter its unlock key"
    unlocked = cluster.lab.run("m1", "swarm", "unlock", stdin=f"\ufeff{key}")
    assert unlocked.returncode == 0, unlocked.stderr
    assert info(cluster, "m1").lifecycle != local_pb2.NODE_LIFECYCLE_ERROR
    await_active(cluster, "m1")
    cluster.swarm("m1", "update", "--autolock=false")


def test_damaged_node_leaves_with_nothing_left_behind(cluster):
    lab = cluster.lab
    await_active(cluster, "m1", "w1")
    assert "overswarm" in lab.run("w1", "nft", "list", "tables").stdout
    boot_with_empty(cluster, "w1", "node.json")
    cluster.swarm("w1", "leave", "--force")
    assert "overswarm" not in lab.run("w1", "nft", "list", "tables").stdout
    assert not (lab.state.run_dir("w1") / "netns").exists()
    lab.join("w1", lab.state.hosts["m1"].address, lab.tokens("m1")["worker"])


@pytest.mark.release
def test_first_manager_joins_the_others_again_without_its_damaged_log():
    with clean_lab("dmgl") as lab:
        lab.up(managers=3, workers=0)
        cluster = Cluster(lab)
        cluster.swarm("m1", "network", "create", "kept")
        await_info(cluster, "m1", lambda node: len(node.managers) == 3)
        await_managers(lab, "m1", 3)
        boot_with_empty(cluster, "m1", "raft/raft.db")
        log = lab.state.state_dir("m1") / "raft"
        await_error(cluster, "m1", f"delete {log}")
        shutil.rmtree(log)
        await_active(cluster, "m1")
        await_managers(lab, "m1", 3)
        assert "kept" in cluster.swarm("m1", "network", "ls")
