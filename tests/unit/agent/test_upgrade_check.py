"""The rules of the check that precedes an upgrade, on run directories that the tests write.

``tests/compat/test_old_live_state.py`` applies it to what real releases leave.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from agent import upgrade_check
from agent.lifecycle.processes import start_time
from swarm.contract import RUN_DIR, STATE_DIR

DEPLOY = Path(__file__).parents[3] / "deploy"
TOO_OLD = "a release before 0.13.0 has run on this host"
UNDER_0_13 = {"run/daemon.lock": "7", "run/keeper.pid": {"version": "0.13.0"}}


def write(root: Path, files: dict) -> None:
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(content if isinstance(content, str) else json.dumps(content))


def refusal(root: Path, files: dict, release: str = "0.14.0") -> str:
    write(root, files)
    return upgrade_check.refusal(release, root / "run", root / "state")


def run_as_a_package_does(config: Path) -> subprocess.CompletedProcess[str]:
    """``-S`` leaves only the standard library."""
    command = [sys.executable, "-IBS", "-", "0.21.0", config]
    source = Path(upgrade_check.__file__).read_text()
    return subprocess.run(command, input=source, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("last", ["0.20.0", "0.20.3", "0.21.0", "0.22.0", "0.100.0"])
def test_the_previous_release_and_later_ones_are_taken_over(last, tmp_path):
    assert refusal(tmp_path, {"run/daemon.lock": f"7 {last}"}, "0.21.1") == ""


@pytest.mark.parametrize("last", ["0.19.9", "0.3.0"])
def test_an_older_release_is_refused(last, tmp_path):
    assert "Install 0.20.0 first" in refusal(tmp_path, {"run/daemon.lock": f"7 {last}"}, "0.21.1")


def test_a_host_that_has_just_booted_passes(tmp_path):
    assert refusal(tmp_path, {"state/tasks/a/hosts": ""}) == ""
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-be", "utf-32"])
def test_a_package_refuses_settings_that_its_daemon_could_not_read(encoding, tmp_path):
    config = tmp_path / "daemon.toml"
    config.write_text(f'run-dir = "{tmp_path}/run"\n', encoding=encoding)
    refused = run_as_a_package_does(config)
    assert refused.returncode == upgrade_check.REFUSED
    assert f"cannot read {config}. Save it as UTF-8" in refused.stderr


def test_a_package_checks_the_configured_directory(tmp_path):
    config = tmp_path / "daemon.toml"
    config.write_text(f'run-dir = "{tmp_path}/run"\n', encoding="utf-8-sig")
    passed = run_as_a_package_does(config)  # No daemon answers.
    assert (passed.returncode, passed.stderr) == (0, "")

    write(tmp_path, {"run/daemon.lock": "7 0.19.0"})
    refused = run_as_a_package_does(config)
    assert refused.returncode == upgrade_check.REFUSED
    assert refused.stderr.startswith("error: a release before 0.20.0 has run")
    assert refused.stderr.count("\n") == 1


def test_the_copies_of_constants_agree():
    assert upgrade_check.DEFAULTS == {"run-dir": RUN_DIR, "state-dir": STATE_DIR}
    code = upgrade_check.REFUSED
    assert f"\nRestartPreventExitStatus={code}\n" in (DEPLOY / "systemd/swarm.service").read_text()
    assert f"[ $? != {code} ]" in (DEPLOY / "packaging/hooks.sh").read_text()


# Compatibility with 0.13: the tests from here on are for a daemon that has recorded no release.


@pytest.mark.parametrize(
    "files",
    [
        {"run/keeper.pid": {"version": "0.12.0"}},
        {"run/keeper.pid": {"version": "0.12.0"}, "run/api-port.json": {}},  # after a downgrade
        {"run/networks/a": ""},
        {"run/docker.sock": ""},
    ],
)
def test_a_daemon_before_0_13_is_recognised(files, tmp_path):
    assert TOO_OLD in refusal(tmp_path, {"run/daemon.lock": "7"} | files)


@pytest.mark.parametrize(
    "files",
    [
        {"run/daemon.starts": "1.0"},  # It has failed at its start.
        {"run/keeper.pid": {"version": "0.13.0"}, "run/docker.sock": ""},
        {"run/keeper.pid": "", "run/api-port.json": "", "run/networks/a": ""},
        {"run/keeper.pid": [], "run/api-port.json": "", "run/networks/a": ""},
    ],
)
def test_a_daemon_of_0_13_is_recognised(files, tmp_path):
    assert refusal(tmp_path, {"run/daemon.lock": "7"} | files) == ""


def container(*names: str) -> dict:
    return {f"run/containers/a/{name}": "" for name in names}


def attachment(interface: str, **service: bool) -> dict:
    return {"run/attachments/a.json": {"interface": interface, "service": service or None}}


def api_process(version: str, *, has_ended: bool = False) -> dict:
    started = "1" if has_ended else start_time(os.getpid())
    return {"run/engineapi.7.pid": {"pid": os.getpid(), "started": started, "version": version}}


@pytest.mark.parametrize(
    ("files", "found"),
    [
        ({"run/forwarding.json": {}}, "IP forwarding"),
        ({"run/workloads/a/spec.json": {}}, "an unconfined container"),
        (container("created", "pid"), "an unconfined container"),
        ({"run/task-netns/a": "", "state/tasks/a/hosts": ""}, "a task of 0.1."),
        (attachment("ingress0", bypasses_engine=False), "publishes a port"),
        (api_process("0.12.0"), "an API process of 0.12.0"),
    ],
)
def test_a_leftover_under_0_13_is_refused(files, found, tmp_path):
    reason = refusal(tmp_path, UNDER_0_13 | files)
    assert found in reason
    assert "'systemctl reboot'" in reason
    assert refusal(tmp_path, {"run/daemon.lock": "7 0.14.0"}) == ""


@pytest.mark.parametrize(
    "files",
    [
        *(container("created", "pid", name) for name in ("confined", "exit", "dead")),
        container("created"),
        container("pid"),
        {"run/task-netns/a": "", "state/tasks/networks/b": ""},
        attachment("ingress0", bypasses_engine=True),
        attachment("eth0"),
        api_process("0.13.0"),
        api_process("0.12.0", has_ended=True),
    ],
)
def test_what_0_13_itself_leaves_passes(files, tmp_path):
    assert refusal(tmp_path, UNDER_0_13 | files) == ""


def test_secrets_in_shared_memory_count_unless_another_user_owns_them(tmp_path, monkeypatch):
    secrets = Path("/dev/shm", "-".join((tmp_path / "run").parts[1:]))
    secrets.mkdir()
    try:
        assert refusal(tmp_path, UNDER_0_13) == ""
        (secrets / "task").mkdir()
        assert f"secrets of 0.3 or earlier in {secrets}" in refusal(tmp_path, {})
        monkeypatch.setattr(os, "geteuid", lambda: secrets.stat().st_uid + 1)
        assert refusal(tmp_path, {}) == ""
    finally:
        shutil.rmtree(secrets)
