"""``swarm lab``: a cluster on one machine.

The commands import what needs Linux when they run, because ``swarm --help`` loads this module.
"""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

import click

from swarm.contract import SWARM_LAB
from swarm.errors import SwarmError
from swarmctl.cli.parsing.groups import Group
from swarmctl.cli.parsing.options import command_argument, flag, option
from swarmctl.cli.printing.output import columns, print_list
from swarmctl.cli.printing.progress import ProgressLine
from swarmctl.lab.state import Nat

if TYPE_CHECKING:
    from swarmctl.lab.cluster import Lab
    from swarmctl.lab.demo import Demo

_COLUMNS: Final = columns("name", "role", "address", "address6", "netns", "daemon", name="HOST")
_host_argument = click.argument("host")


def _open(name: str) -> Lab:
    from swarmctl.lab.cluster import Lab

    return Lab(name)


@contextmanager
def _interruptible() -> Iterator[None]:
    """Raise KeyboardInterrupt on SIGTERM and SIGHUP, too, so that the lab is always removed."""

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    previous = {}
    for number in (signal.SIGTERM, signal.SIGHUP):
        previous[number] = signal.signal(number, interrupt)
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


@click.group(cls=Group)
@option("--name", "Name of the lab, if you need several", envvar=SWARM_LAB)
@click.pass_context
def lab(ctx: click.Context, name: str) -> None:
    """Run a cluster on this machine, to try things out (requires root).

    Every host of the cluster is a network namespace with its own daemon.
    """
    ctx.obj = name


@lab.command()
@option("--managers", "Number of managers", default=1)
@option("--workers", "Number of workers", default=2)
@option("--mtu", "MTU of the network between the hosts", default=1500)
@flag("--ipv6-only", "Give the hosts no IPv4 address")
@flag("--engines", "Start a Docker engine on every host")
@click.pass_obj
def up(name: str, managers: int, workers: int, mtu: int, *, ipv6_only: bool, engines: bool) -> None:
    """Create the hosts m1, w1, ... and a cluster of them."""
    from swarmctl.lab import podman
    from swarmctl.lab.cluster import Lab
    from swarmctl.lab.engine import IMAGE, require_engine, start_engines

    with ProgressLine() as progress, _interruptible():
        lab = Lab(name, progress=progress.step)
        if engines:
            require_engine()
        lab.up(managers=managers, workers=workers, mtu=mtu, ipv6_only=ipv6_only)
        if engines:
            progress.step("Starting the Docker engines")
            try:
                start_engines(lab, tuple(lab.state.hosts))
                if podman.is_installed():
                    for host in lab.state.hosts:
                        podman.load_image(lab.state, host)
            except BaseException:
                lab.down()
                raise
    _print_status(lab)
    hosts = tuple(lab.state.hosts)
    first = hosts[0]
    last = hosts[-1]
    click.echo(f"\nThe cluster is ready. Try this: swarm lab exec {first} -- swarm node ls")
    if engines:
        click.echo(
            f"  swarm lab exec {first} -- swarm network create -d overlay --attachable blue\n"
            f"  swarm lab exec {last} -- docker run --rm --network blue {IMAGE} ip addr"
        )
        if podman.is_installed():
            click.echo(f"  swarm lab exec {last} -- podman run --rm --network blue {IMAGE} ip addr")


@lab.command()
@click.pass_obj
def down(name: str) -> None:
    """Remove the lab with all containers in it."""
    with ProgressLine() as progress:
        progress.step("Removing the lab")
        existed = _open(name).down()
    if existed:
        click.echo("Removed the lab.")
    else:
        click.echo("There is no lab.")


@lab.command("exec", context_settings={"allow_interspersed_args": False})
@_host_argument
@command_argument
@click.pass_obj
def exec_(name: str, host: str, argv: tuple[str, ...]) -> int:
    """Run a command on a host of the lab."""
    from swarmctl.lab import enter, processes

    state = _open(name).state
    state.require(host)
    environment = processes.environment(state, host)
    return enter.execute(str(state.netns(host)), str(state.uts(host)), list(argv), environment)


@lab.command()
@option("--format, form", "Output format", type=click.Choice(["table", "json"]), default="table")
@click.pass_obj
def status(name: str, form: str) -> None:
    """Show the hosts of the lab."""
    if form == "json":
        click.echo(json.dumps(_open(name).state.describe(), indent=2))
    else:
        _print_status(_open(name))


def _print_status(lab: Lab) -> None:
    from swarmctl.lab import processes

    state = lab.state
    if not state.hosts:
        click.echo("There is no lab. Create one with 'swarm lab up'.")
        return
    rows = []
    for row, host in zip(state.describe()["hosts"], state.hosts.values(), strict=True):
        running = f"pid {host.pid}" if processes.is_running(host.pid, host.started) else "stopped"
        daemon_state = "-" if host.role == "bare" else running
        rows.append({**row, "daemon": daemon_state})
    print_list(rows, _COLUMNS, form="table")


@lab.command()
@_host_argument
@flag("-f, --follow", "Follow log output")
@click.pass_obj
def logs(name: str, host: str, follow: bool) -> None:
    """Show the log of a host's daemon and manager."""
    state = _open(name).state
    state.require(host)
    with state.log(host).open(errors="replace") as log:
        while True:
            text = log.read(65536)
            if text:
                click.echo(text, nl=False)
            elif not follow:
                return
            else:
                time.sleep(0.2)


@lab.command()
@_host_argument
@option("--signal, number", "Signal number", default=int(signal.SIGKILL))
@flag("--manager-only", "Kill only the manager process")
@click.pass_obj
def kill(name: str, host: str, number: int, manager_only: bool) -> None:
    """Kill the daemon and the manager of a host. Its containers continue to run."""
    pids = _open(name).kill(host, number=number, manager_only=manager_only)
    click.echo(f"Sent signal {number} to {', '.join(map(str, pids))} on {host}.")


@lab.command()
@_host_argument
@click.pass_obj
def start(name: str, host: str) -> None:
    """Start the daemon of a host again."""
    _open(name).start(host)
    click.echo(f"Started the daemon on {host}.")


@lab.command()
@_host_argument
@click.pass_obj
def pause(name: str, host: str) -> None:
    """Suspend the daemon and the manager of a host (SIGSTOP)."""
    _open(name).pause(host)


@lab.command()
@_host_argument
@click.pass_obj
def resume(name: str, host: str) -> None:
    """Resume the daemon and the manager of a host."""
    _open(name).resume(host)


@lab.command()
@click.argument("left", metavar="A[,B...]")
@click.argument("right", metavar="C[,D...]")
@flag("--one-way", "Drop only packets from the first group to the second")
@click.pass_obj
def partition(name: str, left: str, right: str, one_way: bool) -> None:
    """Disconnect two groups of hosts from each other."""
    from swarmctl.lab.faults import Partition

    one = tuple(filter(None, left.split(",")))
    other = tuple(filter(None, right.split(",")))
    faults = [Partition(sources=one, targets=other)]
    if not one_way:
        faults.append(Partition(sources=other, targets=one))
    _open(name).set_faults(faults)


@lab.command()
@_host_argument
@option("--percent", "Percentage of packets to drop", type=float, required=True)
@click.pass_obj
def loss(name: str, host: str, percent: float) -> None:
    """Drop random packets from and to a host."""
    from swarmctl.lab.faults import PacketLoss

    _open(name).set_faults([PacketLoss(host=host, percent=percent)])


@lab.command()
@click.pass_obj
def heal(name: str) -> None:
    """End all partitions and packet loss."""
    _open(name).set_faults([])


@lab.command()
@_host_argument
@click.argument("kind", type=click.Choice([kind.value for kind in Nat]))
@click.pass_obj
def nat(name: str, host: str, kind: str) -> None:
    """Put a host behind NAT, as in a cloud (one-to-one) or at home (masquerade).

    A router takes over the host's address, and the host gets a private one.
    """
    changed = _open(name).set_nat(host, kind)
    click.echo(f"{host} has {changed.local_address} on eth0; other hosts see {changed.address}.")


@lab.command()
@_host_argument
@option(
    "--number",
    "Last part of the new address (default: the lowest unused one)",
    type=int,
    default=None,
)
@click.pass_obj
def readdress(name: str, host: str, number: int | None) -> None:
    """Give a host a new address, as DHCP would."""
    click.echo(f"{host} now has the address {_open(name).readdress(host, number).address}.")


@lab.group(cls=Group)
def host() -> None:
    """Manage hosts without a daemon, for a Docker engine or an external client."""


@host.command()
@_host_argument
@click.pass_obj
def add(name: str, host: str) -> None:
    """Add a host without a daemon."""
    added = _open(name).add_bare(host)
    click.echo(f"{added.name}: {added.address} {added.address6}")


@host.command()
@_host_argument
@click.pass_obj
def rm(name: str, host: str) -> None:
    """Remove a host without a daemon."""
    _open(name).remove_bare(host)
    click.echo(host)


@lab.command()
@flag("--encrypted", "Use an encrypted network and check the packets on the wire")
@click.pass_obj
def demo(name: str, *, encrypted: bool) -> int:
    """Show the main features on a cluster of three hosts."""
    from swarmctl.lab.demo import Demo
    from swarmctl.lab.demo_encrypted import EncryptedDemo

    demo_class = EncryptedDemo if encrypted else Demo
    return _run_demo(demo_class, name or "demo")


@lab.command("demo-docker")
@click.pass_obj
def demo_docker(name: str) -> int:
    """Show clusters of our nodes and Docker engines (requires docker.io)."""
    from swarmctl.lab.demo_docker import DockerDemo

    return _run_demo(DockerDemo, name or "demodocker")


@lab.command("demo-migrate")
@click.pass_obj
def demo_migrate(name: str) -> int:
    """Take over a running Docker swarm without restarting a container (requires docker.io)."""
    from swarmctl.lab.demo_migrate import MigrateDemo

    return _run_demo(MigrateDemo, name or "demomigrate")


def _run_demo(kind: type[Demo], name: str) -> int:
    with _interruptible():
        try:
            kind.show(name)
        except SwarmError as error:
            click.echo(f"Error: {error}", err=True)
            return 1
    return 0
