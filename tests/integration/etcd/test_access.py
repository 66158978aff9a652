"""Addresses of logs, and what a manager keeps on disk."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from manager.etcd import EtcdAccess, EtcdAddress, EtcdState
from manager.etcd.client import refuse_unsafe
from manager.replication import LogIdentity
from swarm.errors import HostError, InvalidArgumentError, PreconditionError
from swarm.identity.keystore import LockedError

STATE = EtcdState(
    identity=LogIdentity(cluster_id="c", raft_id=7, node_id="n"),
    access=EtcdAccess.create("etcd://10.0.0.1:2379/a"),
)
UNLOCK = bytes(32)


@pytest.mark.parametrize(
    ("text", "endpoints", "prefix"),
    [
        (
            "etcd://10.0.0.1:2379,etcd.example:2379/a/b/",
            ("10.0.0.1:2379", "etcd.example:2379"),
            "a/b",
        ),
        ("etcd://[fd00::1]:2379", ("[fd00::1]:2379",), "overswarm"),
    ],
)
def test_an_address_names_members_and_a_prefix(
    text: str, endpoints: tuple[str, ...], prefix: str
) -> None:
    assert EtcdAddress.parse(text) == EtcdAddress(endpoints=endpoints, prefix=prefix)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("raft", "must be etcd://"),
        ("etcd:///a", "must be etcd://"),
        ("etcd://10.0.0.1/a", "not host:port"),
        ("etcd://h:1/with space", "the prefix"),
        (f"etcd://h:1/{'a' * 129}", "the prefix"),
        ("etcd://" + ",".join(["h:1"] * 17), "more than 16"),
    ],
)
def test_an_invalid_address_is_refused(text: str, problem: str) -> None:
    with pytest.raises(InvalidArgumentError, match=problem):
        EtcdAddress.parse(text)


def test_certificates_must_be_certificates() -> None:
    with pytest.raises(InvalidArgumentError, match="not PEM files"):
        EtcdAccess.create("etcd://h:1", ["-----BEGIN CERTIFICATE-----", "hello", ""])


def test_the_state_is_readable_only_with_the_unlock_key(tmp_path: Path) -> None:
    STATE.save(tmp_path, None)
    assert EtcdState.load(tmp_path, None) == STATE
    STATE.save(tmp_path, UNLOCK)
    assert STATE.access.log_key.encode() not in (tmp_path / "etcd.json").read_bytes()
    assert EtcdState.load(tmp_path, UNLOCK) == STATE
    for key in (None, b"x" * 32):
        with pytest.raises(LockedError):
            EtcdState.load(tmp_path, key)


@pytest.mark.parametrize("content", ["{}", "[]", '{"identity": {}, "access": {}}', "null"])
def test_a_damaged_state_is_reported(tmp_path: Path, content: str) -> None:
    (tmp_path / "etcd.json").write_text(content)
    with pytest.raises(HostError, match="damaged"):
        EtcdState.load(tmp_path, None)


@pytest.mark.parametrize("data", [b"", b"{}", b"[1]", b'{"address": "x", "log_key": ""}', b"\xff"])
def test_malformed_access_from_another_manager_is_refused(data: bytes) -> None:
    with pytest.raises(InvalidArgumentError):
        EtcdAccess.decode(data)
    assert EtcdAccess.decode(STATE.access.encode()) == STATE.access


def test_the_keys_are_never_printed() -> None:
    assert STATE.access.log_key not in repr(STATE)


@pytest.mark.parametrize(
    ("version", "problem"),
    [
        ("3.4.20", "managers need 3.4.21 or later"),
        ("3.5.0", "update etcd to 3.5.5 or later"),
        ("3.5.4", "update etcd to 3.5.5 or later"),
        ("3.4.23", ""),
        ("3.5.5", ""),
        ("3.6.0-rc.1", ""),
    ],
)
def test_versions_that_can_lose_data_are_refused(version: str, problem: str) -> None:
    refusal: Any = pytest.raises(PreconditionError, match=problem) if problem else nullcontext()
    with refusal:
        refuse_unsafe(version)
