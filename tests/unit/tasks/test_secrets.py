"""Secrets and configs as files for containers."""

from __future__ import annotations

import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.session.assignments import Assignments
from agent.session.events import AssignmentsUpdate
from agent.tasks.secrets import TaskFiles, remove_others
from swarm.api.docker.swarmkit import specs_pb2
from swarm.errors import PreconditionError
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
    found = files.write(container())
    assert files.write(container()) == found, "a second attempt replaces them"
    assert {target: path.read_bytes() for target, path in found.items()} == {
        "/run/secrets/pass": b"pass",
        "/www/index.html": b"page",
    }
    assert stat.S_IMODE(found["/run/secrets/pass"].stat().st_mode) == 0o400
    assert all(path.is_relative_to("/dev/shm") for path in found.values())
    files.remove()


def test_files_of_unknown_tasks_are_removed(run_dir: Path) -> None:
    for key in ("known", "unknown"):
        TaskFiles(run_dir, key, lambda *key: DATA.get(key)).write(container())
    remove_others(run_dir, {"known"})
    assert [path.name for path in memory_dir(run_dir).iterdir()] == ["known"]
    remove_others(run_dir, ())


def test_a_file_that_is_missing_is_named(run_dir: Path) -> None:
    files = TaskFiles(run_dir, "t1", lambda *_: None)
    with pytest.raises(PreconditionError, match="secret key is not available"):
        files.write(container())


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
