"""Checks of this host that need neither a running daemon nor a cluster."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import json
import os
import platform
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from swarm.contract import (
    DOCKER_SOCKET,
    GOSSIP_PORT,
    KEEPER_NAME,
    MANAGER_PORT,
    RUN_DIR,
    VXLAN_PORT,
)
from swarm.errors import DeadlineError, HostError
from swarm.linux import cgroups, ipv6
from swarm.linux.distribution import how_to_install
from swarmctl.diagnose.check import (
    NO_ACCESS,
    START_DAEMON,
    Check,
    failed,
    note,
    passed,
    unknown,
    warning,
)
from swarmctl.diagnose.health.cluster import check_disk
from swarmctl.diagnose.local import interfaces, netstate
from swarmctl.diagnose.local.firewall import check_firewall
from swarmctl.docker_snap import snap_problem

PROGRAMS: Final = {"swarm process run": ("conmon", "crun", "tini-static"), "swarm lab": ("ip",)}
"""The external programs that each command needs. Other commands work without them."""

PORTS: Final = (
    ("TCP", MANAGER_PORT),
    ("TCP", GOSSIP_PORT),
    ("UDP", GOSSIP_PORT),
    ("UDP", VXLAN_PORT),
)

KERNEL_TIMEOUT: Final = 120.0
SYSTEMD_TIMEOUT: Final = 10.0

_STANDARD_KERNEL: Final = "use the distribution's standard kernel; in a container, use --privileged"
_TIME_ERROR: Final = 5  # adjtimex(2): the clock is not synchronised
_TIMEX: Final = 512
"""Size in bytes of a buffer that is large enough for ``struct timex``."""


def check_host(
    state_dir: Path, *, daemon_runs: bool, vxlan_port: int = VXLAN_PORT
) -> Iterator[Check]:
    """Check this host's kernel, programs, clock, interfaces and firewall."""
    if os.geteuid() == 0:
        yield from _check_kernel()
    else:
        yield unknown("kernel", "only root can test what the kernel supports")
    yield from check_configuration(state_dir, daemon_runs=daemon_runs, vxlan_port=vxlan_port)


def check_configuration(state_dir: Path, *, daemon_runs: bool, vxlan_port: int) -> Iterator[Check]:
    """Run all checks of this host but that of the kernel's features, which a daemon does itself."""
    if not ipv6.kernel_has_ipv6():
        text = f"{ipv6.DISABLED}, so it cannot run containers on networks with IPv6"
        yield note("features", text, f"if you need such networks, {ipv6.REMEDY}").verbatim()
    yield from check_programs(f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin")
    if daemon_runs and not denies_access(Path(RUN_DIR, DOCKER_SOCKET)) and (snap := snap_problem()):
        yield warning("programs", snap.text, snap.remedy).verbatim()
    yield _check_clock()
    yield from _check_interfaces(vxlan_port)
    if not daemon_runs:
        yield _check_state_disk(state_dir)
        yield _check_ports()
    if os.geteuid() == 0:
        # If the daemon is running, its ports are tested with real packets instead.
        untested_ports = () if daemon_runs else PORTS
        yield from check_firewall(untested_ports)
    else:
        yield unknown("firewall", "only root can read the firewall rules")


def denies_access(path: Path) -> bool:
    """Return whether this user lacks the permission to connect to a Unix socket."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as sock:
        try:
            sock.connect(str(path))
        except OSError as error:
            return isinstance(error, PermissionError)
    return False


def judge_denial(error: str) -> Iterator[Check]:
    """Mark what cannot be checked without access to the daemon's socket."""
    yield replace(unknown("daemon", error), fault=NO_ACCESS)
    yield unknown("cluster", "nodes and services cannot be checked without the daemon")


def judge_absent_daemon(error: str) -> Check:
    """Report a daemon that does not answer, and whether systemd is restarting it after a crash."""
    command = ["systemctl", "show", "--property=ActiveState,SubState,NRestarts", "swarm.service"]
    unit: list[str] = []
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        unit = subprocess.check_output(
            command, text=True, stderr=subprocess.DEVNULL, timeout=SYSTEMD_TIMEOUT
        ).split()
    is_starting_again = "ActiveState=activating" in unit and "NRestarts=0" not in unit
    if is_starting_again or "SubState=auto-restart" in unit:
        text = "the daemon has failed, and systemd is starting it again"
        return failed("daemon", text, "see the cause in 'journalctl -u swarm'")
    return failed("daemon", error, START_DAEMON).verbatim()


def try_kernel() -> list[dict[str, Any]]:
    """Test the kernel features that the agent needs, by running its code in a child process.

    Raises:
        DeadlineError: the test took too long.
        HostError: the test could not run.
    """
    command = [sys.executable, "-P", "-m", "agent.diagnostics.kernel"]
    try:
        result = subprocess.run(
            command, capture_output=True, text=True, timeout=KERNEL_TIMEOUT, check=False
        )
    except subprocess.TimeoutExpired as error:
        text = f"the kernel's features could not be tested in {KERNEL_TIMEOUT:g} s"
        raise DeadlineError(text) from error
    if result.returncode:
        reason = result.stderr.strip().rpartition("\n")[2]
        raise HostError(f"the kernel's features cannot be tested: {reason}")
    features: list[dict[str, Any]] = json.loads(result.stdout)
    return features


def _check_kernel() -> list[Check]:
    try:
        features = try_kernel()
    except DeadlineError as error:
        return [unknown("kernel", str(error))]
    except HostError as error:
        return [failed("kernel", str(error), _STANDARD_KERNEL)]
    return list(judge_features(platform.release(), features))


def judge_features(release: str, features: Sequence[Mapping[str, Any]]) -> Iterator[Check]:
    """Yield a check for each missing kernel feature, and a pass if all required ones exist."""
    missing = [feature for feature in features if feature["error"]]
    if all(feature["optional"] for feature in missing):
        yield passed("kernel", f"Linux {release} has all required features")
    for feature in missing:
        verb = "forbids" if feature.get("forbidden") else "lacks"
        text = (
            f"Linux {release} {verb} {feature['name']}, which is needed for {feature['needed_for']}"
        )
        if feature["name"] == "libnftables":
            text, _, remedy = feature["error"].partition(": ")
            yield failed("programs", text, remedy).verbatim()
        elif feature["optional"]:
            yield note("features", text, feature["error"]).verbatim()
        else:
            yield failed("kernel", text, feature["error"]).verbatim()


def check_programs(path: str) -> list[Check]:
    """Return a warning for each command whose programs are not in the directories of ``path``."""
    warnings = []
    for command, programs in PROGRAMS.items():
        missing = [name for name in programs if shutil.which(name, path=path) is None]
        if missing:
            text = f"'{command}' does not work without {', '.join(missing)}"
            warnings.append(note("programs", text, how_to_install(*missing)).verbatim())
    names = ", ".join(name for programs in PROGRAMS.values() for name in programs)
    return warnings or [passed("programs", f"{names} are installed")]


def check_cgroups() -> Iterator[Check]:
    """Yield a note for each missing cgroup controller. A swarm's agents report them instead."""
    for problem in cgroups.missing_controllers().values():
        yield note("host", problem.text, problem.remedy).verbatim()


def _check_state_disk(state_dir: Path) -> Check:
    try:
        disk = shutil.disk_usage(state_dir)
    except (FileNotFoundError, NotADirectoryError):
        return _check_state_disk(state_dir.absolute().parent)
    except OSError as error:
        return unknown("disk", f"cannot read the free space of {state_dir}: {error.strerror}")
    return check_disk(platform.node(), disk.free, disk.total)


def _check_clock() -> Check:
    buffer = ctypes.create_string_buffer(_TIMEX)  # modes = 0: only read
    if ctypes.CDLL(None).adjtimex(buffer) != _TIME_ERROR:
        return passed("clock", "the clock is synchronised")
    return note(
        "clock",
        "this host's clock is not synchronised; nodes refuse certificates if clocks differ by "
        "hours",
        how_to_install("an NTP client"),
    ).verbatim()


def _check_interfaces(vxlan_port: int) -> Iterator[Check]:
    try:
        links = netstate.dump("links")["links"]
    except HostError as error:
        yield unknown("vxlan", str(error))
        return
    yield interfaces.judge_vxlan_devices(links, vxlan_port)
    confusable = list(interfaces.judge_names_with_firewalld(links))
    if confusable and _firewalld_runs():
        yield from confusable
    elif confusable and os.geteuid() != 0 and shutil.which("firewall-cmd"):
        yield unknown("interfaces", "only root can tell whether firewalld trusts those named gw*")


def _firewalld_runs() -> bool:
    command = ["firewall-cmd", "--state"]
    try:
        subprocess.run(command, capture_output=True, check=True, timeout=SYSTEMD_TIMEOUT)
    except (OSError, subprocess.SubprocessError):
        return False
    return True


def _check_ports() -> Check:
    taken = []
    for protocol, port in PORTS:
        if port == VXLAN_PORT:
            continue  # Our own networks keep using it while the daemon is stopped.
        if port == GOSSIP_PORT and _keeper_runs():
            continue  # The keeper holds the gossip port for stop orders.
        kind = socket.SOCK_STREAM if protocol == "TCP" else socket.SOCK_DGRAM
        if _is_taken(kind, port):
            taken.append(f"{protocol} {port}")
    if not taken:
        return passed("ports", "the daemon's ports are free")
    if not os.access("/proc/1/comm", os.R_OK):  # The keeper may be running unseen.
        return unknown("ports", f"only root can see what uses {', '.join(taken)} (hidepid)")
    return failed(
        "ports",
        f"another program uses {', '.join(taken)}",
        "'ss -lptnu' shows which one. If it is a Docker engine in swarm mode, see 'swarm migrate "
        "--help'",
    )


def _keeper_runs() -> bool:
    """Return whether a keeper process runs in this network namespace."""
    # Unlike ns/net, this file is readable for everyone, and its inode is specific to the namespace.
    ours = Path("/proc/self/net/dev").stat().st_ino
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            is_keeper = (process / "comm").read_bytes().strip() == KEEPER_NAME.encode()
            if is_keeper and (process / "net/dev").stat().st_ino == ours:
                return True
    return False


def _is_taken(kind: socket.SocketKind, port: int) -> bool:
    with socket.socket(socket.AF_INET, kind) as sock:
        if kind == socket.SOCK_STREAM:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            sock.bind(("", port))
        except OSError as error:
            return error.errno == errno.EADDRINUSE
    return False
