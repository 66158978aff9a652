"""``swarm migrate`` warns of the options that have no effect in the mode that it runs in."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from support.docker import docker_files as files

from swarm.docker.network_choice import NetworkChoice
from swarmctl.cli.admin.migrate import check
from swarmctl.migrate import forward
from swarmctl.migrate.journal import Journal, Plan, Record


@pytest.mark.long
@pytest.mark.parametrize(
    ("words", "ignored"),
    [
        ([], []),
        (["--engine", "unused.sock", "--drain", "--force"], ["--engine", "--drain", "--force"]),
    ],
)
def test_a_check_of_files_warns_of_options_for_the_host(tmp_path, words, ignored):
    log = files.Log()
    log.member(1, "m1")
    files.write(tmp_path, log, snapshots={1: files.snapshot_file(1, files.basics())})
    words = ["--docker-dir", str(tmp_path), "--format", "json", *words]
    result = CliRunner().invoke(check, words, standalone_mode=False, catch_exceptions=False)
    assert "Ready" in json.loads(result.stdout)
    assert result.stderr.splitlines() == [
        f"Warning: {name} has no effect with --docker-dir, which checks only the files"
        for name in ignored
    ]


@pytest.mark.parametrize(
    ("began_with_drain", "drain", "warns"),
    [(False, True, True), (True, True, False), (False, False, False)],
)
def test_a_resumed_migration_warns_that_it_is_too_late_to_drain(
    tmp_path, began_with_drain, drain, warns
):
    journal = Journal(tmp_path)
    journal.aside.mkdir()
    journal.save(Record(node_id="w1", manager=False, joined=True, finished=True))
    journal.save_plan(Plan(drains=began_with_drain))
    warnings = []
    host = SimpleNamespace(
        journal=journal,
        docker=SimpleNamespace(swarm=lambda: {"NodeID": "", "LocalNodeState": "inactive"}),
        progress=SimpleNamespace(warn=warnings.append),
        is_member=lambda _: True,
    )
    forward.migrate(host, drain=drain, force=False, networks=NetworkChoice())
    assert warnings == ["--drain has no effect: this host's migration began without it"] * warns
