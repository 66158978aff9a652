"""Secrets and configs as files for containers."""

from __future__ import annotations

import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.engines.userns import IdMap, id_maps
from agent.session.assignments import Assignments
from agent.session.events import AssignmentsUpdate
from agent.tasks.secrets import TaskFiles, remove_others
from swarm.api.docker.swarmkit import specs_pb2
from swarm.errors import HostError, InvalidArgumentError, PreconditionError
from swarm.files import memory_dir

DATA = {("secret", "s"): b"pass", ("config", "c"): b"page"}


@pytest.fixture
def run_dir(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path
    assert not [*memory_dir(tmp_path).glob("*")]
    if memory_dir(tmp_path).exists():
        memory_dir(tmp_path).rmdir()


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
    assert all(path.is_relative_to("/dev/shm") for path in found.values())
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
