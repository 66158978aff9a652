"""Files of a node."""

from __future__ import annotations

import asyncio
import json
import os
import stat
import threading
from dataclasses import replace
from pathlib import Path

import pytest

from agent.member.address import Addresses
from agent.member.state import MemberInfo, RunDirectory, SavedSession, StateDirectory
from swarm.errors import HostError, PreconditionError
from swarm.model import EncryptionKey, Node, Peer
from swarm.util.disk import on_disk

STATE = MemberInfo(
    node_id="n1",
    cluster_id="c1",
    manager=True,
    addresses=Addresses(
        listen="0.0.0.0:2377", advertise="192.0.2.1", advertise_port=2377, data_path="192.0.2.1"
    ),
)


async def test_saved_membership_is_loaded(tmp_path: Path) -> None:
    state = StateDirectory(tmp_path)
    assert await state.load() is None
    await state.save(STATE)
    await state.save_managers((Peer(node_id="m", addr="192.0.2.1:2377"),))
    assert await state.load() == STATE
    restarted = StateDirectory(tmp_path)
    await restarted.load_learned()
    assert restarted.managers == (Peer(node_id="m", addr="192.0.2.1:2377"),)
    assert '"node_id": "m"' in (tmp_path / "state.json").read_text()


async def test_loopback_address_is_not_saved_in_place_of_a_lost_one(tmp_path: Path) -> None:
    state = StateDirectory(tmp_path)
    used = replace(STATE.addresses, advertise_nat="127.0.0.1")
    await state.save(replace(STATE, addresses=used, suspended=STATE.addresses))
    assert await state.load() == STATE
    assert "suspended" not in (tmp_path / "node.json").read_text()


async def test_a_damaged_origin_file_pins_the_addresses(tmp_path: Path) -> None:
    state = StateDirectory(tmp_path)
    info = replace(STATE, addresses=replace(STATE.addresses, advertise_interface="eth0"))
    await state.save(info)
    assert await state.load() == info
    saved = json.loads((tmp_path / "node.json").read_text())
    assert saved["addresses"].keys() == {"listen", "advertise", "advertise_port", "data_path"}
    (tmp_path / "origin.json").write_text("")
    assert await state.load() == replace(STATE, addresses=replace(STATE.addresses, detected=False))


async def test_error_for_a_damaged_membership_has_the_file_name(tmp_path: Path) -> None:
    (tmp_path / "node.json").write_text("{")
    with pytest.raises(HostError, match=r"node\.json"):
        await StateDirectory(tmp_path).load()


async def test_directory_with_other_files_is_rejected(tmp_path: Path) -> None:
    """Leaving the cluster would delete them."""
    (tmp_path / "precious").write_text("x")
    with pytest.raises(PreconditionError, match="precious"):
        await StateDirectory(tmp_path).require_unused()


async def test_wipe_leaves_an_empty_directory(tmp_path: Path) -> None:
    state = StateDirectory(tmp_path)
    await state.save(STATE)
    (tmp_path / "raft").mkdir()
    (tmp_path / "raft" / "log").write_text("x")
    await state.wipe()
    assert not await on_disk(os.listdir, tmp_path)


async def test_a_hanging_disk_neither_delays_what_the_node_learns_nor_undoes_a_wipe(
    tmp_path: Path,
) -> None:
    state = StateDirectory(tmp_path)
    recovery = threading.Event()
    state.disk.save("other", recovery.wait)
    managers = (Peer(node_id="m", addr="192.0.2.1:2377"),)
    state.learn_managers(managers)
    state.learn_nat_problem("behind NAT")
    assert (state.managers, state.nat_problem) == (managers, "behind NAT")
    assert not await state.has_log_in_etcd()
    wiping = asyncio.create_task(state.wipe())
    await asyncio.sleep(0)
    recovery.set()
    await wiping
    await state.require_unused()
    assert (state.managers, state.nat_problem) == ((), "")


def test_session_with_its_keys_is_readable_only_by_root(tmp_path: Path) -> None:
    run = RunDirectory(tmp_path)
    run.prepare()
    known = SavedSession(
        session_id="s",
        keys=(EncryptionKey(subsystem="x", key=b"k" * 16, lamport_time=1),),
        node=Node(id="n1", vxlan_udp_port=4790),
    )
    run.save_session(known)
    assert run.load_session() == known
    assert stat.S_IMODE((tmp_path / "session.json").stat().st_mode) == 0o600


def test_other_users_can_pass_through_the_run_directory(tmp_path: Path) -> None:
    tmp_path.chmod(0o700)
    RunDirectory(tmp_path).prepare()
    assert stat.S_IMODE(tmp_path.stat().st_mode) == 0o711


def test_saved_gossip_members_are_loaded(tmp_path: Path) -> None:
    run = RunDirectory(tmp_path)
    run.prepare()
    assert run.load_members() == ()
    members = (("192.0.2.1", 7946), ("2001:db8::1", 7946))
    run.save_members(members)
    assert run.load_members() == members
    run.wipe()
    assert run.load_members() == ()


@pytest.mark.parametrize(
    "content",
    [
        "",
        "{",
        "1",
        '{"a": 1}',
        "[1]",
        '[["x", 7946]]',
        '[["192.0.2.1", 0]]',
        '[["192.0.2.1", "p"]]',
    ],
)
def test_damaged_gossip_members_are_ignored(tmp_path: Path, content: str) -> None:
    (tmp_path / "members.json").write_text(content)
    assert RunDirectory(tmp_path).load_members() == ()


@pytest.mark.parametrize(
    "content", ["", "{", "[]", '{"session_id": "s", "keys": ["!"], "node": null}']
)
def test_damaged_session_is_ignored(tmp_path: Path, content: str) -> None:
    run = RunDirectory(tmp_path)
    (tmp_path / "session.json").write_text(content)
    assert run.load_session() == SavedSession()


def test_the_gossip_name_is_kept(tmp_path: Path) -> None:
    """A restarted agent keeps its entries; a damaged or all-decimal name is replaced."""
    run = RunDirectory(tmp_path)
    assert run.gossip_name("0123456789ab") == "0123456789ab"
    assert run.gossip_name("ffffffffffff") == "0123456789ab"
    (tmp_path / "gossip").write_text("123456789012")
    assert run.gossip_name("ffffffffffff") == "ffffffffffff"


def test_a_host_remembers_its_former_node_ids_until_it_leaves(tmp_path: Path) -> None:
    run = RunDirectory(tmp_path)
    run.save_session(SavedSession(node=Node(id="old")))
    assert run.former_nodes("old") == ()
    assert run.former_nodes("new") == ("old",)
    run.save_session(SavedSession(node=Node(id="new")))
    assert run.former_nodes("new") == ("old",)
    run.wipe()
    assert run.former_nodes("newer") == ()
