"""The advice for a client that cannot reach the daemon."""

import pytest

from swarm.process import daemon_socket
from swarm.process.daemon_socket import DaemonUnreachableError


@pytest.mark.parametrize(
    ("socket", "has_systemd", "names_unit"),
    [("swarm.sock", True, True), ("swarm.sock", False, False), ("other.sock", True, False)],
)
def test_the_unit_is_named_if_it_serves_the_socket(
    tmp_path, monkeypatch, socket, has_systemd, names_unit
):
    monkeypatch.setattr(daemon_socket, "RUN_DIR", tmp_path)
    monkeypatch.setattr(daemon_socket, "DAEMON_SOCKET", "swarm.sock")
    monkeypatch.setattr(
        daemon_socket, "SYSTEMD_MARKER", tmp_path if has_systemd else tmp_path / "none"
    )
    error = DaemonUnreachableError.at(str(tmp_path / socket))
    assert ("'systemctl start swarm'" in str(error)) is names_unit


@pytest.mark.parametrize("has_systemd", [False, True])
@pytest.mark.parametrize("is_laptop", [False, True])
def test_a_host_on_which_no_daemon_has_run_hears_of_ssh(
    tmp_path, monkeypatch, has_systemd, is_laptop
):
    run_dir = tmp_path / "none" if is_laptop else tmp_path
    monkeypatch.setattr(daemon_socket, "RUN_DIR", run_dir)
    monkeypatch.setattr(daemon_socket, "DAEMON_SOCKET", "swarm.sock")
    monkeypatch.setattr(
        daemon_socket, "SYSTEMD_MARKER", tmp_path if has_systemd else tmp_path / "none"
    )
    error = DaemonUnreachableError.at(str(run_dir / "swarm.sock"))
    assert ("SWARM_HOST=ssh://USER@HOST" in str(error)) is is_laptop
