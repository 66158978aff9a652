"""Tests that need a kernel with ESP: one emulated machine runs them all, each is reported here.

On this machine a test function of this folder is only a name. The first one to run boots the guest,
which runs all that were selected; the others read their outcome from its report. Inside the guest
(``OVERSWARM_GUEST`` is set) they are ordinary tests. A module that defines ``KERNEL_OPTIONS`` or
``KERNEL_RELEASE`` gets a separate guest, which boots with these.
"""

from __future__ import annotations

import compileall
import contextlib
import gc
import importlib
import inspect
import os
import shutil
import subprocess
import sys
import xml.etree.ElementTree as ET
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from kernel import machine, wiretap
from support.lab import releases
from support.lab.labs import ForkingLab
from support.namespaces import child
from support.namespaces.overlay import Child, Node, Overlay, network_of

INSIDE = "OVERSWARM_GUEST" in os.environ
TIMEOUT = 3000
"""Seconds without output after which a guest counts as hung."""
LAST = (
    "test_encryption_doctor",
    "test_esp_daemons",
    "test_underlays",
    "test_demo",
    "test_engine",
    "test_readme",
    "test_encrypted_ingress",
)
"""These start gRPC's threads in pytest, which the other tests fork."""


class Guest(NamedTuple):
    """The Debian release of a guest's kernel, if it is not this machine's, and its options."""

    release: str = ""
    options: tuple[str, ...] = ()


Results = dict[str, list[tuple[str, str]]]
_RESULTS = pytest.StashKey[dict[Guest, Results | BaseException]]()


class GuestItem(pytest.Item):
    """A test function that runs in the guest, with all its parameters."""

    line = 0
    needs_last_release = False
    guest = Guest()

    def runtest(self) -> None:
        """Take the outcome from the guest's report, and boot the guest first if nobody has."""
        guests = self.config.stash.setdefault(_RESULTS, {})
        if self.guest not in guests:
            guests[self.guest] = _boot_once(self.session, self.guest)
        results = guests[self.guest]
        if isinstance(results, BaseException):
            raise results
        cases = results.get(self.name, [])
        if not cases:
            raise RuntimeError("the guest ended without running this test")
        bad = [text for kind, text in cases if kind in {"failure", "error"}]
        if bad:
            raise AssertionError("\n\n".join(bad))
        if all(kind == "skipped" for kind, _ in cases):
            pytest.skip(cases[0][1])

    def repr_failure(self, excinfo: Any, style: Any = None) -> str:
        """Show the guest's text as it is."""
        del style
        return str(excinfo.value)

    def reportinfo(self) -> tuple[Path, None, str]:
        """Return where it is."""
        return self.path, None, self.name


def pytest_pycollect_makeitem(collector: Any, name: str, obj: Any) -> Any:
    """Make a name of a test function, unless we are the guest."""
    if INSIDE or not name.startswith("test_") or not callable(obj):
        return None
    item = GuestItem.from_parent(collector, name=name)
    item.line = obj.__code__.co_firstlineno
    item.guest = Guest(
        getattr(collector.module, "KERNEL_RELEASE", ""),
        getattr(collector.module, "KERNEL_OPTIONS", ()),
    )
    if item.guest != Guest():  # A second worker runs these beside the main guest.
        item.add_marker(pytest.mark.xdist_group("other-guests"))
    item.needs_last_release = "last_release" in inspect.signature(obj).parameters
    item.add_marker(pytest.mark.kernel)
    item.add_marker(pytest.mark.long)
    marks = (*getattr(obj, "pytestmark", ()), *collector.iter_markers())
    if any(mark.name == "release" for mark in marks):
        item.add_marker(pytest.mark.release)
    return [item]


def _boot_once(session: pytest.Session, guest: Guest) -> Results | BaseException:
    """Return the outcomes, or why there are none: another try would take as long to fail."""
    try:
        return _boot(session, guest)
    except (RuntimeError, OSError, pytest.skip.Exception, pytest.fail.Exception) as error:
        return error


def _boot(session: pytest.Session, guest: Guest) -> Results:
    try:
        cache = machine.prepare(guest.release)
    except machine.UnavailableError as error:
        pytest.skip(f"needs an emulated kernel with ESP: {error}")
    items = [item for item in session.items if isinstance(item, GuestItem) and item.guest == guest]
    items.sort(key=lambda item: (item.path.stem in LAST, item.path, item.line))
    factory: Any = session.config._tmp_path_factory  # type: ignore[attr-defined]  # public as a fixture
    share = factory.mktemp("guest")
    if any(item.needs_last_release for item in items):  # Building it in the guest takes minutes.
        source = releases.Release.extract(releases.LAST, share / releases.LAST).source
        compileall.compile_dir(source, quiet=2)
        shutil.make_archive(str(source), "tar", source)
    result = machine.run(
        [
            sys.executable,
            *("-m", "pytest", "-v", "-p", "no:cacheprovider"),
            # Imports are slow here, so load only the plugins that pyproject.toml configures.
            *("-p", "pytest_timeout", "-p", "pytest_asyncio.plugin"),
            f"--confcutdir={Path(__file__).parent}",
            *(
                "--junitxml=/run/out/report.xml",
                "-o",
                "junit_family=xunit1",
                "-o",
                "junit_logging=system-out",
            ),
            *[f"{item.path}::{item.name}" for item in items],
        ],
        cache=cache,
        share=share,
        environment={"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "OVERSWARM_GUEST": "1"},
        timeout=TIMEOUT,
        kernel_options=guest.options,
        slow_clock=True,
    )
    figures = [f"guest: {result.seconds:.0f} s"]
    if os.environ.get("OVERSWARM_GUEST_OUTPUT"):
        Path(os.environ["OVERSWARM_GUEST_OUTPUT"]).write_text(result.output, encoding="utf-8")
    report = share / "report.xml"
    if not report.exists():
        text = f"{result.console[-2000:]}\n{result.output[-4000:]}"
        raise RuntimeError(f"the guest left no report after {result.seconds:.0f} s\n{text}")
    found: Results = {}
    for case in ET.parse(report).iter("testcase"):  # written by ourselves
        name = case.get("name", "").split("[")[0]
        verdict = ("passed", "")
        for kind in ("failure", "error", "skipped"):
            if (node := case.find(kind)) is not None:
                verdict = (kind, f"{case.get('name')}: {node.text or node.get('message', '')}")
        found.setdefault(name, []).append(verdict)
        figures.append(f"{case.get('name')}: {float(case.get('time', 0)):.0f} s")
        figures += [
            f"{case.get('name')}: {item.get('name')} {item.get('value')}"
            for item in case.iter("property")
        ]
    session.config.stash.setdefault(_FIGURES, []).extend(figures)
    return found


_FIGURES = pytest.StashKey[list[str]]()


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    """Show the figures that the tests have taken."""
    for line in config.stash.get(_FIGURES, []):
        terminalreporter.write_line(line)


# --- in the guest ----------------------------------------------------------------------------


def pytest_collection_finish() -> None:
    """Prepare for forks: import once what each would import, and spare them garbage collection.

    A collection would copy every page of a fork.
    """
    if INSIDE:
        importlib.import_module("agent.networks.esp_announcements")
        gc.freeze()
        ForkingLab.forks_daemons = True


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Show a failure at once, because a guest that is killed later leaves no report."""
    if INSIDE and report.failed:
        sys.stdout.write(f"\n{report.longreprtext}\n")


class Forked:
    """A child process forked from this one: starting Python anew takes seconds here."""

    def __init__(self, role: str) -> None:
        ask, answer = os.pipe(), os.pipe()
        self.pid = os.fork()
        if self.pid == 0:
            os.dup2(ask[0], 0)
            os.dup2(answer[1], 1)
            for fd in range(3, 256):
                with contextlib.suppress(OSError):
                    os.close(fd)
            sys.stdin, sys.stderr = os.fdopen(0), os.fdopen(2, "w")
            try:
                child.main(role)
            finally:
                os._exit(1)
        os.close(ask[0])
        os.close(answer[1])
        self.stdin = os.fdopen(ask[1], "wb")
        self.stdout = os.fdopen(answer[0], "rb")
        self._status: int | None = None

    def poll(self) -> int | None:
        """Return its status, None while it runs."""
        if self._status is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            self._status = os.waitstatus_to_exitcode(status) if pid else None
        return self._status

    def wait(self, _timeout: float) -> int:
        """Wait for its end."""
        if self._status is None:
            self._status = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        return self._status

    def kill(self) -> None:
        """Send SIGKILL."""
        os.kill(self.pid, 9)


@pytest.fixture(autouse=True)
def no_plain_text() -> Iterator[None]:
    """Fail a test if one of its wiretaps has recorded plain text."""
    yield
    wiretap.check_all()


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Overlay]:
    """An empty world; everything made in it is gone afterwards."""
    monkeypatch.setattr(Child, "spawn", staticmethod(Forked))
    directory = tmp_path / "w"
    directory.mkdir()
    made = Overlay(directory)
    try:
        yield made
    finally:
        made.close()


@pytest.fixture
def ordinary_path(world: Overlay) -> None:
    """Nodes that are created afterwards have no fast path, for tests that cache no connection.

    Verifying its programs takes nearly half of a short test's time here.
    """
    world.fast_path = False


@pytest.fixture
def watching(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nodes that are created afterwards act on the kernel's notifications."""
    monkeypatch.setattr(Node, "repair_delay", 0.02)


@pytest.fixture
def nodes(world: Overlay, watching: None) -> Any:
    """Two nodes with balancers."""
    from support.namespaces.balanced import Nodes

    return Nodes(world, network_of(1, "10.0.1.0/24", "fd00:1::/64"))


@pytest.fixture
def network() -> Any:
    """The maker of network records."""
    return network_of


@pytest.fixture
def last_release(tmp_path_factory: pytest.TempPathFactory) -> releases.Release:
    """The previous release, which the host has built."""
    source = tmp_path_factory.mktemp("release")
    subprocess.run(["tar", "-xf", f"/run/out/{releases.LAST}.tar", "-C", source], check=True)
    return releases.Release(releases.LAST, source)
