"""A namespace that outlives its processes is recognized."""

import os
import socket
import subprocess

import pytest

from agent.linux.empty_namespaces import empty_namespaces
from swarm.linux.netns import NetnsDirectory, in_netns


@pytest.fixture
def netns(tmp_path):
    directory = NetnsDirectory(tmp_path / "netns")
    directory.create("task")
    yield str(directory.path("task"))
    directory.remove_directory()


def test_a_namespace_is_empty_once_its_last_process_has_exited(netns):
    with in_netns(netns):
        process = subprocess.Popen(["cat"], stdin=subprocess.PIPE)
    with process:
        assert empty_namespaces([netns]) == set()
    assert empty_namespaces([netns]) == {netns}


def test_a_server_stands_for_a_process_that_is_not_visible(netns):
    with in_netns(netns):
        server = socket.create_server(("0.0.0.0", 80))
    with server:
        assert empty_namespaces([netns]) == set()
    assert empty_namespaces([netns]) == {netns}


def test_a_namespace_that_its_engine_has_removed_is_empty(tmp_path):
    removed = str(tmp_path / "removed")
    assert empty_namespaces([removed]) == {removed}


def test_nothing_is_concluded_from_a_path_through_a_process_that_has_exited():
    with subprocess.Popen(["true"]) as process:
        paths = [f"/proc/{process.pid}/{rest}" for rest in ("ns/net", "root/run/netns/task")]
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        assert empty_namespaces(paths) == set()
    assert empty_namespaces(paths) == set()
