"""What goes wrong. A fault is a context manager: it begins on entry, and is repaired on exit."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import product
from typing import Literal

from support.lab import announced, stalls
from support.waiting import wait_until

from endurance import busy_engine, partial_faults, silent_faults
from endurance.testbed import COMMAND_SECONDS, HOSTS, Testbed
from swarm.linux.netns import in_netns
from swarm.linux.nftables import Nftables
from swarmctl.lab.faults import PacketLoss, Partition
from swarmctl.lab.hosts import port_name
from swarmctl.lab.processes import send_signal, start_time

DURATIONS = (2, 8, 18)
"""Seconds. The longest is enough for gossip to give up on a node, but not for the managers."""

DOWN_SECONDS = 36
"""A node that has been silent for this long is marked as down."""

LOSS_PERCENT = 15
SLOW_SYNC_SECONDS = 0.5


class NoProcessError(Exception):
    """The target of a fault does not run, such as the manager of a node that was just demoted."""


@dataclass(frozen=True)
class Kind:
    """A kind of fault.

    Attributes:
        apply: is called with the testbed and the hosts.
        hosts: how many hosts it takes; none for a fault of the registry.
        instant: it has no duration.
        on_manager: it needs a manager.
        on_leader: it needs the leader.
        kills: it ends a process of ours.
        cuts_streams: it may end the engine, containerd or the API process.
        stops_tasks: tasks on its hosts may be replaced.
        moves_tasks: its hosts may be marked as down, but keep their sticky and global tasks.
        freezes: the balancers of its hosts do not learn of replaced tasks.
        partitions: its hosts may look dead, so balancers may reset connections from and to them.
        fails_requests: the application may fail requests, even though its tasks keep running.
        alone: its round has no other fault, because it checks requests while it lasts.
        runs_tasks: its host must be active, and no operation of its round concerns that host.
        outage: it lasts until the cluster has recovered without this engine or host.
    """

    apply: Callable[..., AbstractContextManager[None]]
    hosts: int = 1
    instant: bool = False
    on_manager: bool = False
    on_leader: bool = False
    kills: bool = False
    cuts_streams: bool = False
    stops_tasks: bool = False
    moves_tasks: bool = False
    freezes: bool = False
    partitions: bool = False
    fails_requests: bool = False
    alone: bool = False
    runs_tasks: bool = False
    outage: Literal["", "engine", "host"] = ""

    @property
    def hits_only_control_plane(self) -> bool:
        return not (self.stops_tasks or self.partitions or self.fails_requests)


@contextmanager
def kill(role: str, bed: Testbed, host: str) -> Iterator[None]:
    """Kill a process that its parent must start again."""
    send_signal([_find(bed, host, role)], signal.SIGKILL)
    yield


def pause(role: str, bed: Testbed, host: str) -> AbstractContextManager[None]:
    return stalls.suspended([_find(bed, host, role)])


def stutter_manager(bed: Testbed, host: str) -> AbstractContextManager[None]:
    """Make a manager answer slowly, and then not at all."""
    stalls.stutter(partial(pause, "manager", bed, host))
    return pause("manager", bed, host)


def delay_syncs(role: str, seconds: float, bed: Testbed, host: str) -> AbstractContextManager[None]:
    return stalls.delayed_syncs([_find(bed, host, role)], seconds)


@contextmanager
def pause_host(bed: Testbed, host: str) -> Iterator[None]:
    """Suspend a host's daemons and its engine, and drop its packets, as in a paused machine."""
    daemons = list(bed.processes(host).values())
    with isolate(bed, host), pause_engine(bed, host), stalls.suspended(daemons):
        yield


@contextmanager
def stop_agent(
    number: int, bed: Testbed, host: str, *, others: tuple[str, ...] = ()
) -> Iterator[None]:
    """End the agent with a signal, together with other processes, and start it again."""
    agent, running = _find(bed, host, "agent"), bed.processes(host)
    send_signal([agent, *(running[role] for role in others if role in running)], number)
    what = f"the agent of {host} does not end"
    wait_until(lambda: not start_time(agent), seconds=COMMAND_SECONDS, what=what)
    try:
        yield
    finally:
        bed.swarm_lab("start", host)


@contextmanager
def exit_tasks_unseen(number: int, bed: Testbed, host: str) -> Iterator[None]:
    """End the agent with a signal, and kill every other task of its host while it is away."""
    tasks = announced.task_processes(bed.engines[host])
    with stop_agent(number, bed, host):
        for name in sorted(tasks)[::2]:
            announced.kill(tasks[name])
        yield


@contextmanager
def stop_engine(number: int, bed: Testbed, host: str) -> Iterator[None]:
    bed.engines[host].stop(number)
    try:
        yield
    finally:
        bed.start_engine(host)


def pause_engine(bed: Testbed, host: str) -> AbstractContextManager[None]:
    return bed.engines[host].paused()


def isolate(bed: Testbed, host: str) -> AbstractContextManager[None]:
    return cut(bed, host, *(each for each in HOSTS if each != host))


def cut(bed: Testbed, host: str, *others: str) -> AbstractContextManager[None]:
    return bed.dropping(
        Partition(sources=(host,), targets=others), Partition(sources=others, targets=(host,))
    )


def cut_one_way(bed: Testbed, source: str, target: str) -> AbstractContextManager[None]:
    return bed.dropping(Partition(sources=(source,), targets=(target,)))


@contextmanager
def block_manager_port(bed: Testbed, *hosts: str) -> Iterator[None]:
    """Drop the hosts' traffic from and to port 2377. Gossip and the tunnels keep working."""

    def run(*commands: str) -> None:
        with in_netns(bed.lab.state.underlay_netns), Nftables() as nft:
            nft.run("\n".join(commands))

    table = f"bridge block_2377_{hosts[0]}"
    rules = [
        f'add rule {table} forward {link} "{port_name(host)}" tcp {port} 2377 drop'
        for host, link, port in product(hosts, ("iifname", "oifname"), ("sport", "dport"))
    ]
    chain = f"add chain {table} forward {{ type filter hook forward priority 0; }}"
    run(f"add table {table}", chain, *rules)
    try:
        yield
    finally:
        run(f"delete table {table}")


def lose_packets(bed: Testbed, host: str) -> AbstractContextManager[None]:
    return bed.dropping(PacketLoss(host=host, percent=LOSS_PERCENT))


@contextmanager
def fill_disk(bed: Testbed, host: str) -> Iterator[None]:
    """Fill the disk with the daemon's state."""
    path = bed.lab.state.state_dir(host) / "filler"
    try:
        with path.open("wb") as file:
            size = 0
            for bits in range(30, 11, -1):  # the largest pieces that still fit, down to a page
                with suppress(OSError):
                    os.posix_fallocate(file.fileno(), size, 1 << bits)
                    size += 1 << bits
        yield
    finally:
        path.unlink(missing_ok=True)
        if "agent" not in bed.processes(host):  # it may exit, and leave the rest to systemd
            bed.swarm_lab("start", host)


def _find(bed: Testbed, host: str, role: str) -> int:
    if role == "api":
        bed.ask_daemon(host, "/info?swarm=1&local=1")  # the first client starts it
    if pid := bed.processes(host).get(role):
        return pid
    raise NoProcessError(f"{host} runs no {role}")


_crash = partial(stop_agent, signal.SIGKILL, others=("manager", "front", "api"))
_hanging_disk = partial(delay_syncs, "manager", stalls.HANG_SECONDS)
_tunnel_fault = partial(Kind, partitions=True, fails_requests=True, alone=True)
_silent_fault = partial(Kind, instant=True, alone=True, runs_tasks=True)

FAULTS = {
    "restart-agent": Kind(
        partial(stop_agent, signal.SIGTERM), kills=True, freezes=True, moves_tasks=True
    ),
    "kill-agent": Kind(partial(stop_agent, signal.SIGKILL), kills=True, stops_tasks=True),
    "tasks-exit-in-restart": Kind(
        partial(exit_tasks_unseen, signal.SIGTERM), kills=True, stops_tasks=True
    ),
    "tasks-exit-in-crash": Kind(
        partial(exit_tasks_unseen, signal.SIGKILL), kills=True, stops_tasks=True
    ),
    "kill-daemons": Kind(_crash, kills=True, stops_tasks=True, cuts_streams=True),
    "kill-manager": Kind(partial(kill, "manager"), instant=True, on_manager=True, kills=True),
    "kill-front": Kind(partial(kill, "front"), instant=True, on_manager=True, kills=True),
    "kill-api": Kind(partial(kill, "api"), instant=True, kills=True, cuts_streams=True),
    "kill-keeper": Kind(partial(kill, "keeper"), instant=True),
    "pause-agent": Kind(partial(pause, "agent"), stops_tasks=True),
    "pause-manager": Kind(partial(pause, "manager"), on_manager=True),
    "pause-front": Kind(partial(pause, "front"), on_manager=True),
    "pause-api": Kind(partial(pause, "api")),
    "pause-leader": Kind(partial(pause, "manager"), on_leader=True),
    "pause-host": Kind(pause_host, stops_tasks=True, partitions=True),
    "stutter-manager": Kind(stutter_manager, on_manager=True),
    "slow-leader-disk": Kind(partial(delay_syncs, "manager", SLOW_SYNC_SECONDS), on_leader=True),
    "hang-leader-disk": Kind(_hanging_disk, on_leader=True),
    "hang-manager-disk": Kind(_hanging_disk, on_manager=True),
    "hang-agent-disk": Kind(partial(delay_syncs, "agent", stalls.HANG_SECONDS)),
    "restart-engine": Kind(
        partial(stop_engine, signal.SIGTERM), stops_tasks=True, cuts_streams=True
    ),
    "kill-engine": Kind(partial(stop_engine, signal.SIGKILL), stops_tasks=True, cuts_streams=True),
    "pause-engine": Kind(pause_engine, stops_tasks=True),
    "kill-containerd": Kind(
        partial(kill, "containerd"), instant=True, stops_tasks=True, cuts_streams=True
    ),
    "pause-containerd": Kind(partial(pause, "containerd"), stops_tasks=True, cuts_streams=True),
    **{
        f"busy-{step}": Kind(partial(busy_engine.block, step), alone=True, runs_tasks=True)
        for step in busy_engine.STEPS
    },
    "isolate": Kind(isolate, stops_tasks=True, partitions=True),
    "cut": Kind(cut, hosts=2, stops_tasks=True, partitions=True),
    "cut-one-way": Kind(cut_one_way, hosts=2, stops_tasks=True, partitions=True),
    "block-2377": Kind(block_manager_port, moves_tasks=True),
    "block-2377-everywhere": Kind(block_manager_port, hosts=len(HOSTS), moves_tasks=True),
    "block-tunnels": _tunnel_fault(partial_faults.block_tunnels),
    "block-tunnel-pair": _tunnel_fault(partial_faults.block_pair, hosts=2),
    "block-tunnel-one-way": _tunnel_fault(partial_faults.block_one_way, hosts=2),
    "filter-in-task": _silent_fault(silent_faults.filter_in_task),
    "blackhole-in-task": _silent_fault(silent_faults.blackhole_in_task),
    "filter-published-port": _silent_fault(silent_faults.filter_published_port),
    "lose-packets": Kind(lose_packets, fails_requests=True),
    "fill-disk": Kind(fill_disk, kills=True, fails_requests=True),
    "slow-registry": Kind(lambda bed: bed.site.stack.registry.slow(), hosts=0),
    "refusing-registry": Kind(lambda bed: bed.site.stack.registry.refusing(), hosts=0),
    "absent-registry": Kind(lambda bed: bed.site.stack.registry.absent(), hosts=0),
    "engine-stopped": Kind(
        partial(stop_engine, signal.SIGTERM), stops_tasks=True, outage="engine", cuts_streams=True
    ),
    "engine-crashed": Kind(
        partial(stop_engine, signal.SIGKILL), stops_tasks=True, outage="engine", cuts_streams=True
    ),
    "engine-hangs": Kind(pause_engine, stops_tasks=True, outage="engine"),
    "host-lost": Kind(isolate, stops_tasks=True, partitions=True, outage="host"),
}
