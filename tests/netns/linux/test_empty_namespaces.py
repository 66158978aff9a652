"""A namespace that outlives its processes is recognized."""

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


def test_nothing_is_concluded_from_a_missing_path(tmp_path):
    assert empty_namespaces([str(tmp_path / "missing")]) == set()
