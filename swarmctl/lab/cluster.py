"""The :class:`Lab` class, which creates and controls a test cluster on one machine."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import signal
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from swarm.api.overswarm.v1 import local_pb2
from swarm.client import Client, connect
from swarm.contract import MANAGER_PORT, SWARM_LAB
from swarm.errors import (
    ConflictError,
    DeadlineError,
    HostError,
    InvalidArgumentError,
    PreconditionError,
    SwarmError,
)
from swarm.linux.ipv6 import require_ipv6
from swarm.model import NodeState
from swarmctl.lab import faults, hosts, podman, processes
from swarmctl.lab.state import (
    DEFAULT_NAME,
    MAX_HOSTS,
    Host,
    LabState,
    Nat,
    check_host_name,
    load,
    locked,
    with_port,
)

MAX_MANAGERS: Final = 7
DAEMON_TIMEOUT: Final = 30.0
READY_TIMEOUT: Final = 60.0


class Lab:
    """A named test cluster on this machine. Its state is on disk, so processes can share it.

    Args:
        name: ``SWARM_LAB`` or ``lab`` if empty.
        progress: called with a description before each step that takes time.
    """

    def __init__(self, name: str = "", *, progress: Callable[[str], None] | None = None) -> None:
        self.name = name or os.environ.get(SWARM_LAB) or DEFAULT_NAME
        self._progress = progress or (lambda _: None)
        load(self.name)

    @property
    def state(self) -> LabState:
        return load(self.name)

    # Create and remove

    def up(
        self, *, managers: int = 1, workers: int = 2, mtu: int = 1500, ipv6_only: bool = False
    ) -> LabState:
        """Create the hosts and form a cluster. If that fails, remove everything again.

        Raises:
            InvalidArgumentError: a number is out of range.
            ConflictError: the lab exists already.
            HostError: the user is not root, or the kernel lacks a feature.
        """
        if not 1 <= managers <= MAX_MANAGERS:
            raise InvalidArgumentError(f"--managers must be 1 to {MAX_MANAGERS}, not {managers}")
        if workers < 0:
            raise InvalidArgumentError(f"--workers must not be negative, but it is {workers}")
        names = [f"m{number}" for number in range(1, managers + 1)]
        names += [f"w{number}" for number in range(1, workers + 1)]
        self.build(names, mtu=mtu, ipv6_only=ipv6_only)
        try:
            self.form(names)
        except BaseException:
            self.down()
            raise
        return self.state

    def build(self, names: Sequence[str], *, mtu: int = 1500, ipv6_only: bool = False) -> LabState:
        """Create hosts with daemons, but do not form a cluster. See :meth:`up` for the errors."""
        hosts.require_root()
        if ipv6_only:
            require_ipv6("IPv6-only hosts")
        with locked(self.name):
            if self.state.hosts:
                raise ConflictError(
                    f"the lab {self.name!r} already exists: see 'swarm lab status', "
                    "or remove it with 'swarm lab down'"
                )
            lab = LabState(self.name, mtu=mtu)
            try:
                self._progress(f"Creating {len(names)} hosts")
                hosts.create_underlay(lab)
                for name in names:
                    role = "manager" if name.startswith("m") else "worker"
                    self._add(lab, name, role, ipv6_only=ipv6_only)
                self._progress(f"Starting {len(names)} daemons")
                for name in names:
                    self._start_daemon(lab, name)
                for name in names:
                    self._wait_for_daemon(lab, name)
            except BaseException:
                self._remove(lab)
                raise
            return lab

    def form(self, names: Sequence[str], *, log: str = "", detect: bool = False) -> None:
        """Create a cluster on the first host, and let the others join.

        Args:
            names: the hosts.
            log: as in ``swarm init``.
            detect: give the nodes no addresses, so that they detect their own.
        """
        lab = self.state
        first = lab.hosts[names[0]]
        self._progress(f"Initializing the swarm on {first.name}")
        with self.client(first.name) as client:
            request = local_pb2.InitRequest(log=log)
            if not detect:
                _choose_addresses(request, first)
            client.local.Init(request, timeout=READY_TIMEOUT)
        tokens = self.tokens(first.name)
        for name in names[1:]:
            self._progress(f"{name} is joining the swarm")
            self.join(name, first.address, tokens[lab.hosts[name].role], detect=detect)
        self._progress("Waiting until all nodes are ready")
        self.await_ready(first.name, len(names))

    def down(self) -> bool:
        """Remove the lab with all processes, namespaces and files; return whether it existed."""
        hosts.require_root()
        with _interrupts_ignored(), locked(self.name):
            lab = self.state
            existed = bool(lab.hosts) or lab.underlay_netns.exists() or lab.run_root.exists()
            self._remove(lab)
            return existed

    def add_bare(self, name: str) -> Host:
        """Add a host without a daemon.

        Raises:
            ConflictError: the name is in use.
            InvalidArgumentError: the name is invalid, or the lab is full.
            PreconditionError: the lab does not exist.
        """
        hosts.require_root()
        check_host_name(name)
        with locked(self.name):
            lab = self._existing()
            if name in lab.hosts:
                raise ConflictError(f"the lab already has a host {name!r}")
            ipv6_only = all(host.ipv6_only for host in lab.hosts.values())
            return self._add(lab, name, "bare", ipv6_only=ipv6_only)

    def remove_bare(self, name: str) -> None:
        """Remove a host without a daemon, and its processes.

        Raises:
            NotFoundError: the host does not exist.
            InvalidArgumentError: the host has a daemon.
        """
        hosts.require_root()
        with locked(self.name):
            lab = self.state
            if lab.require(name).role != "bare":
                raise InvalidArgumentError(
                    f"{name} is part of the cluster; 'swarm lab down' removes all of it"
                )
            processes.kill_all(lab, name)
            hosts.remove_host(lab, name)
            del lab.hosts[name]
            lab.save()

    # Addresses

    def set_nat(self, name: str, nat: Nat | str) -> Host:
        """Put a host behind a NAT router, which takes over its IPv4 address, or remove the router.

        The host then has a private IPv4 address and no IPv6 address. Its processes keep running.

        Raises:
            NotFoundError: the host does not exist.
            InvalidArgumentError: the host has no IPv4 address.
        """
        with locked(self.name):
            lab = self.state
            old = lab.require(name)
            new = dataclasses.replace(old, nat=Nat(nat))
            if new == old:
                return old
            if old.ipv6_only:
                raise InvalidArgumentError(f"{name} has only IPv6, and the lab's NAT is for IPv4")
            if old.nat is not Nat.NONE:
                hosts.remove_router(lab, name)
            if new.nat is not Nat.NONE:
                hosts.add_router(lab, name)
            return self._configure(lab, new)

    def readdress(self, name: str, number: int | None = None) -> Host:
        """Give a host new addresses, as DHCP would. Its processes keep running.

        Args:
            name: the host.
            number: host part of the new addresses; by default the lowest unused one.

        Raises:
            NotFoundError: the host does not exist.
            InvalidArgumentError: the number is out of range.
            ConflictError: another host has that number.
        """
        with locked(self.name):
            lab = self.state
            old = lab.require(name)
            number = lab.next_number() if number is None else number
            if not 1 <= number <= MAX_HOSTS:
                raise InvalidArgumentError(f"the number must be 1 to {MAX_HOSTS}, not {number}")
            for other in lab.hosts.values():
                if other.number == number and other is not old:
                    raise ConflictError(f"{other.name} already has the address {other.address}")
            return self._configure(lab, dataclasses.replace(old, number=number))

    # Use

    def argv(self, host: str, argv: Sequence[str]) -> tuple[list[str], dict[str, str]]:
        """Return the arguments and the environment that run a command on a host."""
        lab = self.state
        lab.require(host)
        return processes.command(lab, host, argv), processes.environment(lab, host)

    def run(
        self, host: str, *argv: str, timeout: float = 60.0, stdin: str | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run a command on a host.

        Raises:
            NotFoundError: the host does not exist.
            subprocess.TimeoutExpired: the command took too long and was killed.
        """
        command, environment = self.argv(host, argv)
        return subprocess.run(
            command,
            env=environment,
            text=True,
            capture_output=True,
            timeout=timeout * processes.TIMEOUT_FACTOR,
            check=False,
            input=stdin,
            stdin=subprocess.DEVNULL if stdin is None else None,
        )

    @contextmanager
    def client(self, host: str) -> Iterator[Client]:
        """Connect to the daemon of a host."""
        lab = self.state
        lab.require(host)
        with connect(lab.socket(host)) as client:
            yield client

    def tokens(self, manager: str) -> dict[str, str]:
        """Return the join tokens by role."""
        with self.client(manager) as client:
            tokens = client.cluster().root_ca.join_tokens
        return {"worker": tokens.worker, "manager": tokens.manager}

    def join(self, name: str, manager_address: str, token: str, *, detect: bool = False) -> None:
        host = self.state.require(name)
        with self.client(name) as client:
            request = local_pb2.JoinRequest(
                remote_addrs=[with_port(manager_address, MANAGER_PORT)], token=token
            )
            if not detect:
                _choose_addresses(request, host)
            client.local.Join(request, timeout=READY_TIMEOUT)

    def await_ready(self, manager: str, count: int) -> None:
        """Wait until a manager reports at least ``count`` ready nodes.

        Raises:
            DeadlineError: the wait timed out. The message lists the state of each node.
        """
        states: dict[str, str] = {}

        def are_ready() -> bool:
            states.clear()
            try:
                with self.client(manager) as client:
                    nodes = client.nodes()
            except SwarmError as error:
                states["error"] = str(error)
                return False
            for node in nodes:
                states[node.hostname or node.id] = node.status.state.name.lower()
            return sum(node.status.state is NodeState.READY for node in nodes) >= count

        processes.wait_until(
            are_ready, seconds=READY_TIMEOUT, what=lambda: f"not all nodes became ready: {states}"
        )

    # Faults

    def start(self, host: str) -> None:
        """Start the daemon of a host again and wait until it answers.

        Raises:
            NotFoundError: the host does not exist.
            ConflictError: the daemon is running.
            DeadlineError: the daemon does not respond in time.
        """
        with locked(self.name):
            lab = self.state
            entry = lab.require(host)
            if entry.role == "bare":
                raise InvalidArgumentError(f"{host} is a host without a daemon")
            try:  # It may have just been told to stop.
                processes.wait_until(
                    lambda: entry.pid not in processes.find_module(lab, host, "agent"),
                    seconds=5,
                    what="",
                )
            except DeadlineError:
                raise ConflictError(
                    f"the daemon of {host} is already running (pid {entry.pid})"
                ) from None
            # An exiting process loses its command line before the kernel has closed its files.
            processes.wait_until(
                lambda: not processes.is_running(entry.pid, entry.started),
                seconds=10,
                what=f"the previous daemon of {host} does not exit",
            )
            self._start_daemon(lab, host)
            self._wait_for_daemon(lab, host)

    def kill(
        self, host: str, *, number: int = signal.SIGKILL, manager_only: bool = False
    ) -> list[int]:
        """Send a signal to the daemon and the manager of a host, but not to its containers.

        Returns:
            The ids of the processes.

        Raises:
            NotFoundError: the host does not exist.
            PreconditionError: there is no such process.
        """
        lab = self.state
        lab.require(host)
        pids = processes.find_module(lab, host, "manager")
        if not manager_only:
            # Signal the daemon first, because it would restart the manager.
            pids = processes.find_module(lab, host, "agent") + pids
        if not pids:
            what = "manager" if manager_only else "daemon"
            raise PreconditionError(f"no {what} is running on {host}")
        processes.send_signal(pids, number)
        if number == signal.SIGKILL:
            processes.wait_until(
                lambda: not any(map(processes.start_time, pids)),
                seconds=10,
                what=f"processes of {host} cannot be killed",
            )
            processes.reap_children()
        return pids

    def pause(self, host: str) -> None:
        self.kill(host, number=signal.SIGSTOP)

    def resume(self, host: str) -> None:
        self.kill(host, number=signal.SIGCONT)

    def set_faults(self, wanted: Sequence[faults.Fault]) -> None:
        """Replace the partitions and packet loss that are simulated between the hosts.

        Raises:
            NotFoundError: a host does not exist.
            PreconditionError: the lab does not exist.
        """
        lab = self._existing()
        for fault in wanted:
            for name in fault.hosts:
                lab.require(name)
        faults.apply_faults(lab, wanted)

    # Helpers

    def _existing(self) -> LabState:
        lab = self.state
        if not lab.hosts:
            raise PreconditionError("there is no lab: create one with 'swarm lab up'")
        return lab

    def _add(self, lab: LabState, name: str, role: str, *, ipv6_only: bool) -> Host:
        host = Host(name=name, role=role, number=lab.next_number(), ipv6_only=ipv6_only)
        lab.hosts[name] = host
        lab.save()
        hosts.create_host(lab, host)
        podman.configure(lab, name)
        return host

    def _configure(self, lab: LabState, host: Host) -> Host:
        lab.hosts[host.name] = host
        lab.save()
        hosts.set_addresses(lab, host)
        return host

    def _spawn_daemon(self, lab: LabState, name: str) -> int:
        return processes.start_daemon(lab, name)

    def _start_daemon(self, lab: LabState, name: str) -> None:
        pid = self._spawn_daemon(lab, name)
        started = processes.start_time(pid)
        lab.hosts[name] = dataclasses.replace(lab.hosts[name], pid=pid, started=started)
        lab.save()

    def _wait_for_daemon(self, lab: LabState, name: str) -> None:
        host = lab.hosts[name]

        def answers() -> bool:
            processes.reap_children()
            if not processes.is_running(host.pid, host.started):
                raise HostError(f"the daemon of {name} has exited: {_last_line(lab.log(name))}")
            try:
                with connect(lab.socket(name)) as client:
                    client.local.Info(local_pb2.InfoRequest(), timeout=2)
            except SwarmError:
                return False
            return True

        processes.wait_until(
            answers,
            seconds=DAEMON_TIMEOUT,
            what=f"the daemon of {name} is not responding; its log is {lab.log(name)}",
        )

    def _remove(self, lab: LabState) -> None:
        names = {**self.state.hosts, **lab.hosts}  # the file may have hosts that ``lab`` lacks
        for name in names:
            with contextlib.suppress(HostError):  # any remaining containers are killed below
                podman.remove_containers(lab, name)
        for name in names:
            processes.send_signal(processes.find_module(lab, name, "agent"), signal.SIGKILL)
        for name in names:
            processes.kill_all(lab, name)
        for name in names:
            hosts.remove_host(lab, name)
        hosts.remove_underlay(lab)


def _choose_addresses(request: local_pb2.InitRequest | local_pb2.JoinRequest, host: Host) -> None:
    public = host.local_address if host.nat is Nat.MASQUERADE else host.address
    request.listen_addr = with_port(host.local_address, MANAGER_PORT)
    request.advertise_addr = request.data_path_addr = public


def _last_line(log: Path) -> str:
    try:
        lines = log.read_text(errors="replace").strip().splitlines()
    except OSError:
        return "there is no log"
    return lines[-1] if lines else "the log is empty"


@contextmanager
def _interrupts_ignored() -> Iterator[None]:
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    try:
        previous = [(number, signal.signal(number, signal.SIG_IGN)) for number in numbers]
    except ValueError:  # not in the main thread, which receives the signals
        previous = []
    try:
        yield
    finally:
        for number, handler in previous:
            signal.signal(number, handler)
