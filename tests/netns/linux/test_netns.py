"""Entering network namespaces, and keeping them by name."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from agent.linux.rtnetlink import loopback_up
from swarm.errors import InvalidArgumentError, NotFoundError
from swarm.linux.netns import NetnsDirectory, in_netns, netns_exists, open_netns


def here() -> int:
    return Path("/proc/thread-self/ns/net").stat().st_ino


def descriptors() -> set[Path]:
    return set(Path("/proc/self/fd").iterdir())


def test_thread_enters_and_comes_back(netns: str) -> None:
    home = here()
    with in_netns(netns):
        assert here() == Path(netns).stat().st_ino != home
        assert (1, "lo") in socket.if_nameindex()
    assert here() == home


def test_thread_comes_back_after_an_error(netns: str) -> None:
    home = here()
    with pytest.raises(ZeroDivisionError), in_netns(netns):
        raise ZeroDivisionError
    assert here() == home


def test_other_threads_stay_where_they_are(netns: str) -> None:
    home = here()
    seen: list[int] = []
    entered, looked = threading.Event(), threading.Event()

    def outside() -> None:
        entered.wait(5)
        seen.append(here())
        looked.set()

    thread = threading.Thread(target=outside)
    thread.start()
    with in_netns(netns):
        entered.set()
        looked.wait(5)
    thread.join()
    assert seen == [home]


def test_descriptor_works_too_and_stays_open(netns: str) -> None:
    descriptor = open_netns(netns)
    with in_netns(descriptor):
        pass
    with in_netns(descriptor):
        assert here() == os.fstat(descriptor).st_ino
    os.close(descriptor)


def test_no_descriptor_is_leaked(netns: str, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    before = descriptors()
    for path in (netns, "/proc/0/ns/net", str(tmp_path / "file"), "/proc/self/ns/uts"):
        try:
            with in_netns(path):
                pass
        except (NotFoundError, InvalidArgumentError):
            continue
    assert descriptors() <= before  # threads of earlier tests may close theirs meanwhile


@pytest.mark.parametrize("path", ["/proc/0/ns/net", "/run/netns/nosuchnamespace"])
def test_missing_namespace_is_not_found(path: str) -> None:
    with pytest.raises(NotFoundError):
        open_netns(path)


@pytest.mark.parametrize("path", ["/proc/self/ns/uts", "/etc/passwd"])
def test_other_files_are_no_network_namespace(path: str) -> None:
    with pytest.raises(InvalidArgumentError):
        open_netns(path)


def test_loopback_comes_up_and_staying_up_is_fine(netns: str) -> None:
    with in_netns(netns), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        with pytest.raises(OSError, match="unreachable"):
            probe.connect(("127.0.0.1", 9))
        loopback_up()
        loopback_up()
        probe.connect(("127.0.0.1", 9))


def test_named_namespaces_outlive_their_maker(tmp_path: Path) -> None:
    directory = NetnsDirectory(tmp_path / "netns")
    home = here()
    try:
        for name in ("b", "a"):
            directory.create(name)
        assert here() == home
        directory.path("left-by-a-crash").touch()
        assert NetnsDirectory(tmp_path / "netns").names() == ("a", "b")
        with in_netns(directory.path("a")):
            assert here() != home
        directory.remove("a")
        assert not netns_exists(directory.path("a"))
        assert directory.names() == ("b",)
    finally:
        directory.remove_directory()
    assert not (tmp_path / "netns").exists()
    assert str(tmp_path) not in Path("/proc/self/mountinfo").read_text("utf-8")


@pytest.mark.parametrize(("propagation", "lasting"), [("shared", True), ("private", False)])
def test_namespaces_outlive_a_container(tmp_path: Path, propagation: str, lasting: bool) -> None:
    """Namespaces persist if mounts are shared, as with ``--volume /run:/run:rshared``."""
    directory = NetnsDirectory(tmp_path / "netns")
    program = (
        "import sys; from pathlib import Path; from swarm.linux.netns import NetnsDirectory; "
        "directory = NetnsDirectory(Path(sys.argv[1])); directory.create('a'); "
        "print(directory.is_lasting())"
    )
    container = ["unshare", "--mount", "--propagation", propagation, sys.executable, "-c", program]
    subprocess.run(["mount", "--bind", tmp_path, tmp_path], check=True)
    try:
        subprocess.run(["mount", "--make-shared", tmp_path], check=True)
        printed = subprocess.check_output([*container, tmp_path / "netns"], text=True)
        assert printed == f"{lasting}\n"
        assert bool(directory.names()) == lasting
    finally:
        directory.remove_directory()
        subprocess.run(["umount", tmp_path], check=True)


def test_many_threads_create_the_first_namespaces(tmp_path: Path) -> None:
    """Each thread used to mount the directory, which hid the namespaces of the others."""
    names = [f"n{number}" for number in range(8)]
    for attempt in range(5):
        directory = NetnsDirectory(tmp_path / f"netns{attempt}")
        with ThreadPoolExecutor(max_workers=len(names)) as pool:
            list(pool.map(directory.create, names))
        try:
            assert directory.names() == tuple(names)
        finally:
            directory.remove_directory()
