"""Tests of the certificate files, also with a crash at every step of a change."""

from __future__ import annotations

import contextlib
import os
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import pytest

from swarm.errors import HostError, PreconditionError
from swarm.identity.certs import Credentials, Role
from swarm.identity.keystore import CERT_FILE, KEY_FILE, ROOT_FILE, KeyStore, LockedError


class PowerCutError(Exception):
    pass


@pytest.fixture
def store(tmp_path: Path) -> KeyStore:
    return KeyStore(tmp_path / "certificates")


@pytest.fixture
def old(cluster: Any) -> Credentials:
    made: Credentials = cluster.member(Role.WORKER, "o" * 25)
    return made


@pytest.fixture
def new(foreign: Any) -> Credentials:
    made: Credentials = foreign.member(Role.MANAGER, "n" * 25)
    return made


def test_empty_directory(store: KeyStore) -> None:
    assert store.load() is None
    store.clear()


def test_saved_credentials_are_loaded(store: KeyStore, old: Credentials, new: Credentials) -> None:
    store.save(old)
    assert store.load() == old
    store.save(new)
    assert store.load() == new
    assert sorted(p.name for p in store.directory.iterdir()) == [CERT_FILE, KEY_FILE, ROOT_FILE]


def test_root_without_certificate(store: KeyStore, old: Credentials) -> None:
    alone = Credentials(root_pem=old.root_pem)
    store.save(alone)
    assert store.load() == alone
    store.save(old)
    assert store.load() == old
    with pytest.raises(PreconditionError, match="holds a node's certificate"):
        store.save(alone)
    assert store.load() == old


def test_files_are_private(store: KeyStore, old: Credentials) -> None:
    before = os.umask(0)
    try:
        store.directory.mkdir(mode=0o777)
        store.save(old)
    finally:
        os.umask(before)
    assert store.directory.stat().st_mode & 0o777 == 0o700
    for path in store.directory.iterdir():
        assert path.stat().st_mode & 0o777 == 0o600


def test_clear_removes_all_files(store: KeyStore, old: Credentials) -> None:
    store.save(old)
    (store.directory / (CERT_FILE + ".new")).write_bytes(b"x")
    store.clear()
    assert list(store.directory.iterdir()) == []
    assert store.load() is None


def cut_power(monkeypatch: pytest.MonkeyPatch, after: int) -> None:
    """Raise PowerCutError after this number of file operations."""
    count = [0]

    def wrap(original: Any) -> Any:
        def call(*args: Any, **kwargs: Any) -> Any:
            count[0] += 1
            if count[0] > after:
                raise PowerCutError
            return original(*args, **kwargs)

        return call

    monkeypatch.setattr(Path, "replace", wrap(Path.replace))
    monkeypatch.setattr(Path, "unlink", wrap(Path.unlink))
    monkeypatch.setattr(os, "fsync", wrap(os.fsync))
    monkeypatch.setattr(os, "open", wrap(os.open))


def test_crash_during_a_change_leaves_old_or_new_files(
    store: KeyStore, old: Credentials, new: Credentials
) -> None:
    outcomes: list[bool] = []
    for after in range(200):
        store.clear()
        store.save(old)
        with pytest.MonkeyPatch.context() as patch:
            cut_power(patch, after)
            try:
                store.save(new)
                finished = True
            except PowerCutError:
                finished = False
        loaded = KeyStore(store.directory).load()
        assert loaded in {old, new}
        assert len(list(store.directory.iterdir())) == 3
        outcomes.append(loaded == new)
        if finished:
            break
    else:
        pytest.fail("save never finished")
    assert len(outcomes) > 10
    assert outcomes == sorted(outcomes)
    assert not outcomes[0]
    assert outcomes[-1]


def test_crash_during_recovery(store: KeyStore, old: Credentials, new: Credentials) -> None:
    for first in range(0, 40, 5):
        for second in range(3):
            store.clear()
            store.save(old)
            for after, action in ((first, lambda: store.save(new)), (second, store.load)):
                with pytest.MonkeyPatch.context() as patch:
                    cut_power(patch, after)
                    with contextlib.suppress(PowerCutError):
                        action()
            assert store.load() in {old, new}


@pytest.mark.parametrize("name", [CERT_FILE, KEY_FILE])
def test_files_that_do_not_match_are_reported(
    store: KeyStore, old: Credentials, new: Credentials, name: str
) -> None:
    store.save(new)
    stray = (store.directory / name).read_bytes()
    store.save(old)
    (store.directory / name).write_bytes(stray)
    with pytest.raises(HostError, match=r"is not the key of.*restore.*join the swarm again"):
        store.load()


@pytest.mark.parametrize("name", [ROOT_FILE, CERT_FILE, KEY_FILE])
def test_missing_file_is_reported(store: KeyStore, old: Credentials, name: str) -> None:
    store.save(old)
    (store.directory / name).unlink()
    with pytest.raises(HostError, match=f"{name} is missing"):
        store.load()


def test_damaged_file_is_reported(store: KeyStore, old: Credentials) -> None:
    store.save(old)
    (store.directory / KEY_FILE).write_bytes(b"-----BEGIN PRIVATE KEY-----\n")
    with pytest.raises(HostError, match="cannot be parsed"):
        store.load()


def test_credentials_that_do_not_match_are_not_saved(
    store: KeyStore, old: Credentials, new: Credentials
) -> None:
    store.save(old)
    mixed = Credentials(root_pem=old.root_pem, cert_pem=old.cert_pem, key_pem=new.key_pem)
    with pytest.raises(PreconditionError, match="does not belong"):
        store.save(mixed)
    assert store.load() == old


def test_unlock_key_encrypts_the_private_key(store: KeyStore, old: Credentials) -> None:
    store.save(old, bytes(range(32)))
    assert b"BEGIN ENCRYPTED PRIVATE KEY" in (store.directory / KEY_FILE).read_bytes()
    with pytest.raises(LockedError, match="swarm unlock"):
        store.load()
    with pytest.raises(LockedError, match="not valid for this manager"):
        store.load(bytes(32))
    opened = store.load(bytes(range(32)))
    assert opened is not None
    assert opened.cert_pem == old.cert_pem
    store.save(opened)
    assert store.load() == opened


def test_load_waits_for_a_change_in_progress(
    store: KeyStore, old: Credentials, new: Credentials, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.save(old)
    staged, go_on = threading.Event(), threading.Event()
    write = KeyStore._write

    def pause(self: KeyStore, name: str, content: bytes) -> None:
        write(self, name, content)
        staged.set()
        assert go_on.wait(timeout=30)

    monkeypatch.setattr(KeyStore, "_write", pause)
    with ThreadPoolExecutor(max_workers=2) as pool:
        saving = pool.submit(store.save, new)
        assert staged.wait(timeout=30)
        loading = pool.submit(KeyStore(store.directory).load)
        assert wait([loading], timeout=0.1).not_done == {loading}
        go_on.set()
        saving.result(timeout=30)
        assert loading.result(timeout=30) == new
