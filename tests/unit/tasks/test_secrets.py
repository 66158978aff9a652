"""Secrets and configs as files for containers."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.harness.requirements import require_privileges

from agent.engines.userns import IdMap, id_maps
from agent.session.assignments import Assignments
from agent.session.events import AssignmentsUpdate
from agent.tasks.file_owners import Reader, reader_of
from agent.tasks.secrets import TaskFiles, remove_others
from swarm.api.docker.swarmkit import specs_pb2
from swarm.docker.file_archive import (
    ARCHIVE_MODE,
    MAX_ENTRIES,
    MAX_UNPACKED,
    Entry,
    Kind,
    Readers,
    pack,
    unpack,
)
from swarm.docker.file_targets import FOR_USER
from swarm.errors import HostError, InvalidArgumentError, PreconditionError
from swarm.linux import libc
from swarm.linux.mounts import is_on_tmpfs
from swarm.util.files import memory_dir
from swarmctl.lab.hosts import unmount_below

DATA = {("secret", "s"): b"pass", ("config", "c"): b"page"}


@pytest.fixture
def run_dir(tmp_path: Path) -> Iterator[Path]:
    require_privileges()
    yield tmp_path
    remove_others(tmp_path, ())
    assert not [*memory_dir(tmp_path).glob("*")]
    unmount_below(tmp_path)


def container() -> specs_pb2.ContainerSpec:
    spec = specs_pb2.ContainerSpec()
    secret = spec.secrets.add(secret_id="s", secret_name="key")
    secret.file.CopyFrom(specs_pb2.FileTarget(name="pass", uid="0", gid="0", mode=0o400))
    config = spec.configs.add(config_id="c", config_name="page")
    config.file.CopyFrom(specs_pb2.FileTarget(name="/www/index.html", mode=0o444))
    return spec


def test_containers_see_their_files_where_they_want_them(run_dir: Path) -> None:
    files = TaskFiles(run_dir, "t1", lambda *key: DATA.get(key))
    found = files.write(container(), IdMap(), IdMap())
    assert files.write(container(), IdMap(), IdMap()) == found, "a second attempt replaces them"
    assert {target: path.read_bytes() for target, path in found.items()} == {
        "/run/secrets/pass": b"pass",
        "/www/index.html": b"page",
    }
    assert stat.S_IMODE(found["/run/secrets/pass"].stat().st_mode) == 0o400
    assert all(path.is_relative_to(run_dir) and is_on_tmpfs(path) for path in found.values())
    files.remove()


REMAPPED = {"SecurityOptions": ["name=userns"], "DockerRootDir": "/var/lib/docker/1000.500000"}


def test_with_userns_remap_files_belong_to_the_containers_users(run_dir: Path) -> None:
    (run_dir / "etc").mkdir()
    (run_dir / "etc/subuid").write_text("me:1000:1\nyou:100000:65536\n\nme:200000:100\n")
    (run_dir / "etc/subgid").write_text("# a comment\nme:500000:65536\n")
    maps, spec = id_maps(REMAPPED, run_dir), container()
    spec.configs[0].file.uid = spec.configs[0].file.gid = "33"
    files = TaskFiles(run_dir, "t1", lambda *key: DATA.get(key))
    owners = [
        (path.stat().st_uid, path.stat().st_gid) for path in files.write(spec, *maps).values()
    ]
    assert owners == [(1000, 500000), (200032, 500033)]
    spec.configs[0].file.uid = "101"
    with pytest.raises(InvalidArgumentError, match=r"id 101 does not exist .* have 101 ids"):
        files.write(spec, *maps)
    files.remove()
    (run_dir / "etc/subgid").write_text("")
    with pytest.raises(HostError, match="subgid lacks the range from 500000"):
        id_maps(REMAPPED, run_dir)
    assert id_maps({**REMAPPED, "SecurityOptions": None}, run_dir) == (IdMap(), IdMap())


def test_files_of_unknown_tasks_are_removed(run_dir: Path) -> None:
    for key in ("known", "unknown"):
        TaskFiles(run_dir, key, lambda *key: DATA.get(key)).write(container(), IdMap(), IdMap())
    remove_others(run_dir, {"known"})
    assert [path.name for path in memory_dir(run_dir).iterdir()] == ["known"]
    remove_others(run_dir, ())


def test_configs_can_be_executed_although_run_forbids_it(run_dir: Path) -> None:
    run, spec = run_dir / "run", container()
    run.mkdir()
    libc.mount_tmpfs(str(run), "size=1m")
    libc.mount("none", str(run), flags=libc.MS_REMOUNT | libc.MS_BIND | libc.MS_NOEXEC)
    spec.configs[0].file.mode = 0o555
    tasks = [
        TaskFiles(run, task, lambda *key: DATA.get(key)).write(spec, IdMap(), IdMap())
        for task in ("t1", "t2")
    ]
    assert all(os.access(files["/www/index.html"], os.X_OK) for files in tasks)


def test_an_engine_that_cannot_see_the_files_is_reported(run_dir: Path) -> None:
    files = TaskFiles(run_dir, "t1", lambda *key: DATA.get(key))
    with pytest.raises(HostError, match="engine cannot see the secrets"):
        files.write(container(), IdMap(), IdMap(), engine_root=run_dir)


@pytest.mark.parametrize("owner", ["www", str(2**32 - 1), pytest.param("9" * 5000, id="long")])
def test_an_owner_must_be_a_user_id(run_dir: Path, owner: str) -> None:
    spec = container()
    spec.secrets[0].file.uid = owner
    with pytest.raises(InvalidArgumentError, match="is not a number from 0 to"):
        TaskFiles(run_dir, "t1", lambda *key: DATA.get(key)).write(spec, IdMap(), IdMap())


def test_a_file_that_is_missing_is_named(run_dir: Path) -> None:
    files = TaskFiles(run_dir, "t1", lambda *_: None)
    with pytest.raises(PreconditionError, match="secret key is not available"):
        files.write(container(), IdMap(), IdMap())


def test_a_node_keeps_only_what_managers_say_it_needs() -> None:
    assignments = Assignments("n")
    first = AssignmentsUpdate(complete=True, applies_to="", results_in="1", files=DATA)
    assignments.apply(first)
    assert assignments.files == DATA
    gone = {("secret", "s"): None}
    assignments.apply(AssignmentsUpdate(complete=False, applies_to="1", results_in="2", files=gone))
    assert assignments.files == {("config", "c"): b"page"}
    assignments.stream_opened()
    assignments.apply(AssignmentsUpdate(complete=True, applies_to="", results_in="1"))
    assert not assignments.files


def unpacked(run_dir: Path, archive: bytes) -> Path:
    spec = specs_pb2.ContainerSpec()
    spec.secrets.add(secret_name="conf").file.CopyFrom(
        specs_pb2.FileTarget(name="/etc/conf", mode=ARCHIVE_MODE)
    )
    return TaskFiles(run_dir, "t1", lambda *_: archive).write(spec, IdMap(), IdMap())["/etc/conf"]


ROOT = Entry("", Kind.DIRECTORY)


def test_an_archive_is_unpacked(run_dir: Path) -> None:
    entries = [ROOT, Entry("d", Kind.DIRECTORY), Entry("d/run", Kind.PROGRAM, b"#!")]
    entries += [Entry("empty", Kind.FILE), Entry("link", Kind.LINK, b"d/run")]
    root = unpacked(run_dir, pack(entries))
    assert unpacked(run_dir, pack(entries)) == root, "a second attempt replaces it"
    modes = [stat.filemode((root / entry.name).lstat().st_mode) for entry in entries]
    assert modes == ["drwxr-xr-x", "drwxr-xr-x", "-rwxr-xr-x", "-rw-r--r--", "lrwxrwxrwx"]
    assert (root / "link").read_bytes() == b"#!"
    assert unpacked(run_dir, pack([Entry("", Kind.FILE, b"one")])).read_bytes() == b"one"


def test_private_files_go_to_a_user_who_could_not_read_them(run_dir: Path) -> None:
    entries = [ROOT, *(Entry(it.name, Kind.FILE, readers=it) for it in Readers)]
    spec = container()
    for name, mode in (("conf", ARCHIVE_MODE), ("s", 0o600)):
        file = specs_pb2.FileTarget(name=f"/{name}", uid="70000", gid="50", mode=mode | FOR_USER)
        spec.secrets.add(secret_id=name, file=file)
    files = TaskFiles(run_dir, "t1", lambda *key: DATA.get(key, pack(entries)))
    remapped = IdMap(((100000, 65536),))
    found = files.write(spec, remapped, remapped)
    files.hand_over(spec, Reader(33, frozenset({50})), remapped, remapped)
    paths = [*sorted(found["/conf"].iterdir()), found["/s"], found["/run/secrets/pass"]]
    assert [(path.stat().st_uid - 100000, path.stat().st_mode & 0o777) for path in paths] == [
        (0, 0o644),
        (0, 0o640),
        (33, 0o600),
        (33, 0o600),
        (0, 0o400),
    ]
    files.hand_over(spec, Reader(33, frozenset()), remapped, remapped)
    assert (found["/conf"] / "GROUP").stat().st_uid == 100033


@pytest.mark.parametrize(
    ("user", "expected"),
    [
        ("", (0, {0, 7})),
        ("postgres", (999, {998, 101, 7})),
        ("999", (999, {998, 101, 7})),
        ("postgres:ssl-cert", (999, {101, 7})),
        ("1000", (1000, {0, 7})),
        ("1000:50", (1000, {50, 7})),
        ("nobody", None),
    ],
)
def test_the_image_defines_its_users(user: str, expected: tuple[int, set[int]] | None) -> None:
    passwd = "# users\nroot:x:0:0::/root:/bin/sh\npostgres:x:999:998::/:/bin/sh\n"
    group = "lp:x:7:\nssl-cert:x:101:www,postgres\n"
    assert reader_of(user, ["lp"], passwd, group) == expected


@pytest.mark.parametrize(
    "entries",
    [
        [],
        [Entry("", Kind.LINK, b"elsewhere")],
        [Entry("a", Kind.FILE)],
        [ROOT, Entry("..", Kind.DIRECTORY)],
        [ROOT, Entry("/a", Kind.FILE)],
        [ROOT, Entry("a\0", Kind.FILE)],
        [ROOT, Entry("a", Kind.LINK)],
        [ROOT, Entry("a", Kind.LINK, b".."), Entry("a/b", Kind.FILE)],
        [ROOT, Entry("a", Kind.LINK, b".."), Entry("a", Kind.DIRECTORY)],
        [Entry("", Kind.FILE, bytes(MAX_UNPACKED))],
        [ROOT, *(Entry(str(number), Kind.FILE) for number in range(MAX_ENTRIES))],
    ],
)
def test_an_invalid_archive_is_refused(entries: list[Entry]) -> None:
    with pytest.raises(InvalidArgumentError, match="not a valid archive"):
        unpack(pack(entries))
