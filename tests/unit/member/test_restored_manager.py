"""A node follows only a restored manager of its own swarm, and otherwise says what to do."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.x509 import CertificateSigningRequestBuilder, Name
from hypothesis import given
from hypothesis import strategies as st
from support.waiting import until
from unit.member.test_member import INFO

from agent.member import restored_manager as module
from agent.member.restore_notice import PREFIX, sign_notice
from agent.member.restored_manager import MAX_NOTICE, SEARCH_DELAY, VERIFY_INTERVAL, RestoreWatcher
from agent.session.events import SessionLost, SessionOpened
from swarm.errors import UnavailableError
from swarm.identity.authority import new_key_and_csr, new_root
from swarm.identity.certs import Credentials, Role, key_pem_of
from swarm.identity.ids import new_id
from swarm.model import Peer

NOW = datetime.now(UTC)
ROOT = new_root(NOW)
ADDRESS = "192.0.2.9:2377"


def credentials(role=Role.MANAGER, root=ROOT, cluster_id=INFO.cluster_id, key_and_csr=None):
    key, csr = key_and_csr or new_key_and_csr()
    cert = root.issue(csr, node_id=new_id(), cluster_id=cluster_id, role=role, now=NOW)
    return Credentials(root_pem=root.cert_pem, cert_pem=cert, key_pem=key)


MANAGER = credentials()
NOTICE = sign_notice(ADDRESS, MANAGER)


class Node:
    """A node that has had no session for ``waited`` seconds."""

    def __init__(self, waited=SEARCH_DELAY, *, manager=False):
        self.now, self.tried = 0.0, []
        self.watcher = RestoreWatcher(
            replace(INFO, manager=manager),
            lambda: ROOT.cert_pem,
            lambda peer: self.tried.append(peer.addr),
            lambda: self.now,
        )
        self.now = waited

    def lose(self, reason="connection refused", **details):
        self.watcher.session_changed(
            SessionLost(peer=Peer(addr=ADDRESS), reason=reason, retry_within=1, **details)
        )

    def connect(self):
        self.watcher.session_changed(SessionOpened(peer=Peer(addr=ADDRESS), session_id="s"))


@pytest.mark.parametrize("address", [ADDRESS, "[2001:db8::1]:4000"])
def test_a_worker_without_a_session_follows_the_notice(address):
    node = Node()
    assert "run 'swarm node reconnect ADDRESS'" in node.watcher.advice
    assert node.watcher.receive(sign_notice(address, MANAGER))
    assert node.tried == [address]
    assert address in node.watcher.advice
    node.connect()
    assert not node.watcher.advice


def test_a_worker_that_the_restored_manager_refuses_names_the_way_there():
    node = Node()
    node.watcher.receive(NOTICE)
    node.lose()
    assert "check that this node can reach it" in node.watcher.advice
    node.lose("it stays with that one", was_accepted=True)
    assert f"run 'swarm node reconnect {ADDRESS}'" in node.watcher.advice


def test_a_manager_that_accepts_connections_has_not_moved():
    node = Node()
    node.lose("no answer to the registration", was_accepted=True)
    assert not node.watcher.advice
    node.lose()
    assert "new address" in node.watcher.advice


def test_a_manager_may_have_an_rsa_key():
    key = rsa.generate_private_key(65537, 2048)
    csr = CertificateSigningRequestBuilder().subject_name(Name([])).sign(key, hashes.SHA256())
    pair = key_pem_of(key), csr.public_bytes(serialization.Encoding.PEM)
    node = Node()
    node.watcher.receive(sign_notice(ADDRESS, credentials(key_and_csr=pair)))
    assert node.tried == [ADDRESS]


def test_a_restored_copy_attracts_no_node_of_a_working_swarm():
    node = Node()
    node.connect()
    node.watcher.receive(NOTICE)
    node.now += 10 * SEARCH_DELAY
    node.lose()  # as during an election
    node.now += SEARCH_DELAY - 1
    node.watcher.receive(NOTICE)
    assert (node.tried, node.watcher.advice) == ([], "")


def test_a_removed_node_names_the_way_back():
    node = Node()
    node.lose(is_removed=True)
    node.watcher.receive(NOTICE)
    assert f"only if you run 'swarm node reconnect {ADDRESS}'" in node.watcher.advice


def test_a_former_manager_gives_up_its_state_only_on_command():
    node = Node(manager=True)
    assert not node.watcher.advice  # more likely, it has lost its quorum
    node.watcher.receive(NOTICE)
    assert not node.tried
    assert f"run 'swarm node reconnect {ADDRESS}'" in node.watcher.advice


@pytest.mark.parametrize(
    "notice",
    [
        sign_notice(ADDRESS, credentials(role=Role.WORKER)),
        sign_notice(ADDRESS, credentials(cluster_id=new_id())),
        sign_notice(ADDRESS, replace(MANAGER, key_pem=new_key_and_csr()[0])),
        NOTICE.replace(b"192.0.2.9", b"192.0.2.8"),
        sign_notice("example.com:2377", MANAGER),
        sign_notice("[fe80::1%run this]:2377", MANAGER),
        NOTICE + b"\x7a\x80\x80\x01" + bytes(MAX_NOTICE),  # an unknown field
        PREFIX,
    ],
    ids=["worker", "cluster", "key", "altered", "name", "scope", "large", "empty"],
)
def test_an_invalid_notice_has_no_effect(notice):
    node = Node()
    assert node.watcher.receive(notice)
    assert not node.tried
    assert "reconnect ADDRESS" in node.watcher.advice


@given(st.integers(len(PREFIX), len(NOTICE) - 1), st.binary(max_size=4))
def test_a_damaged_notice_leads_nowhere_else(position, junk):
    node = Node()
    assert node.watcher.receive(NOTICE[:position] + junk + NOTICE[position + len(junk) :])
    assert node.tried in ([], [ADDRESS])


def test_a_manager_with_an_earlier_root_is_reported_but_not_followed():
    node = Node()
    foreign = sign_notice("192.0.2.66:2377", credentials(root=new_root(NOW)))
    node.watcher.receive(foreign)
    assert not node.tried
    assert "If you have restored the swarm on 192.0.2.66:2377" in node.watcher.advice
    assert "'swarm leave --force'" in node.watcher.advice
    for notice in (NOTICE, foreign):
        node.now += 1
        node.watcher.receive(notice)
    assert "192.0.2.66" not in node.watcher.advice


def test_verifications_are_rate_limited():
    node = Node()
    for pause in (0, VERIFY_INTERVAL / 2, VERIFY_INTERVAL):
        node.now += pause
        node.watcher.receive(NOTICE)
    assert len(node.tried) == 2


def test_gossip_is_passed_on():
    assert not Node().watcher.receive(b"\x01" + bytes(40))


def test_a_node_that_is_newer_than_the_backup_is_told_to_join_again():
    node = Node(waited=0)
    node.lose(is_unknown=True)
    node.lose()  # the next attempt goes to a lost manager
    assert f"Manager {ADDRESS} does not know this node" in node.watcher.advice
    assert "'swarm leave --force'" in node.watcher.advice


class Manager:
    """Lists the loopback address as unseen, with an outage, until ``is_done`` returns true."""

    def __init__(self, is_done):
        self.is_done, self.calls = is_done, 0

    async def node_addresses(self, *, only_unseen):
        self.calls += 1
        if self.calls == 2:
            raise UnavailableError("no leader")
        return () if self.is_done() else ("127.0.0.1",)


@pytest.fixture
def port(monkeypatch):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as spare:
        spare.bind(("127.0.0.1", 0))
        monkeypatch.setattr(module, "GOSSIP_PORT", spare.getsockname()[1])
    monkeypatch.setattr(module, "NOTICE_INTERVAL", 1 / 1024)
    return module.GOSSIP_PORT


async def test_notices_reach_a_node_without_gossip_until_it_has_connected(port):
    node = Node()
    with node.watcher.listening("127.0.0.1"):
        async with asyncio.timeout(20):
            await module.notify_unseen_nodes(Manager(lambda: node.tried), ADDRESS, lambda: MANAGER)
        await until(lambda: node.tried == [ADDRESS])
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as gossip:
        gossip.bind(("127.0.0.1", port))
        with node.watcher.listening("127.0.0.1"):  # a port that is in use is no error
            pass


async def test_notices_end_although_a_node_stays_away(port, monkeypatch):
    monkeypatch.setattr(module, "NOTICE_SECONDS", 3 * module.NOTICES_PER_LIST / 1024)
    manager = Manager(lambda: False)
    await module.notify_unseen_nodes(manager, ADDRESS, lambda: MANAGER)
    assert manager.calls == 3
