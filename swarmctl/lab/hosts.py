"""Creates and removes the namespaces and links of a lab.

A thread enters a namespace for each piece of work in it, so the calling thread always stays in its own.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_interface, ip_network
from pathlib import Path
from typing import Final, TypeVar

from swarm.errors import HostError
from swarm.files import memory_dir
from swarm.linux import libc
from swarm.linux.netns import in_netns, open_netns
from swarm.linux.rtnetlink import (
    RouteSocket,
    create_bridge,
    create_veth,
    loopback_up,
    put_address,
    put_route,
    set_link,
)
from swarmctl.lab.state import BRIDGE, SUBNET, SUBNET6, Host, LabState

T = TypeVar("T")

_RTPROT_BOOT: Final = 3  # linux/rtnetlink.h; what "ip route add" uses


def require_root() -> None:
    if os.geteuid() != 0:
        raise HostError("the lab creates network namespaces, which requires root: use sudo")


def create_underlay(lab: LabState) -> None:
    """Create the namespace with the bridge that connects the hosts."""
    _share_directory(lab.underlay_netns.parent)
    _create_namespace(lab.underlay_netns, libc.CLONE_NEWNET)
    run_in_netns(lab.underlay_netns, lambda: _create_bridge(lab.mtu))


def create_host(lab: LabState, host: Host) -> None:
    """Create the namespaces of a host and connect its ``eth0`` to the bridge."""
    netns = lab.netns(host.name)
    lab.uts(host.name).parent.mkdir(parents=True, exist_ok=True)
    lab.log(host.name).parent.mkdir(parents=True, exist_ok=True)
    _create_namespace(netns, libc.CLONE_NEWNET)
    _create_namespace(lab.uts(host.name), libc.CLONE_NEWUTS, lambda: socket.sethostname(host.name))
    descriptor = open_netns(netns)
    try:
        run_in_netns(lab.underlay_netns, lambda: _connect(host.name, descriptor, lab.mtu))
    finally:
        os.close(descriptor)
    run_in_netns(netns, lambda: _configure(host))


def remove_host(lab: LabState, name: str) -> None:
    """Remove the namespaces and files of a host whose processes have ended."""
    _remove_namespace(lab.netns(name))
    unmount_below(lab.run_root / name)
    unmount_below(lab.state_root / name)
    _remove_namespace(lab.uts(name))
    shutil.rmtree(memory_dir(lab.run_dir(name)), ignore_errors=True)
    shutil.rmtree(lab.run_root / name, ignore_errors=True)
    shutil.rmtree(lab.state_root / name, ignore_errors=True)


def remove_underlay(lab: LabState) -> None:
    """Remove the bridge and the remaining directories of the lab."""
    _remove_namespace(lab.underlay_netns)
    for root in (lab.run_root, lab.state_root):
        unmount_below(root)
        shutil.rmtree(root, ignore_errors=True)
        with contextlib.suppress(OSError):
            (root.parent / f".{lab.name}.lock").unlink(missing_ok=True)
            root.parent.rmdir()
    directory = lab.underlay_netns.parent
    if directory.exists() and not any(directory.iterdir()):
        with contextlib.suppress(OSError):
            libc.unmount(str(directory), flags=libc.MNT_DETACH)
        with contextlib.suppress(OSError):
            directory.rmdir()


def run_in_netns(netns: Path, work: Callable[[], T]) -> T:
    """Run a function in a network namespace."""

    def enter_and_run() -> T:
        with in_netns(netns):
            return work()

    return _run_in_thread(enter_and_run)


def unmount_below(root: Path) -> None:
    """Unmount everything below a directory."""
    mounts = []
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        mount = line.split()[4].encode().decode("unicode_escape")
        if mount.startswith(f"{root}/"):
            mounts.append(mount)
    for mount in sorted(mounts, key=len, reverse=True):
        with contextlib.suppress(OSError):
            libc.unmount(mount, flags=libc.MNT_DETACH)


def _run_in_thread(work: Callable[[], T]) -> T:
    with ThreadPoolExecutor(max_workers=1) as pool:
        return pool.submit(work).result()


def _create_namespace(path: Path, kind: int, setup: Callable[[], None] | None = None) -> None:
    """Create a namespace and keep it with a bind mount at ``path``."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch(mode=0o444)
    link = "net" if kind == libc.CLONE_NEWNET else "uts"

    def create() -> None:
        libc.unshare(kind)
        if setup is not None:
            setup()
        libc.mount(f"/proc/thread-self/ns/{link}", str(path), flags=libc.MS_BIND)

    _run_in_thread(create)


def _share_directory(path: Path) -> None:
    """Make a directory a shared mount, as ``ip netns add`` does with the same directory.

    If ``ip`` did it later, its mount would hide ours, which could then not be removed.
    """
    path.mkdir(parents=True, exist_ok=True)
    try:
        libc.mount("none", str(path), flags=libc.MS_SHARED | libc.MS_REC)
    except OSError:  # not a mount yet
        libc.mount(str(path), str(path), flags=libc.MS_BIND | libc.MS_REC)
        libc.mount("none", str(path), flags=libc.MS_SHARED | libc.MS_REC)


def _remove_namespace(path: Path) -> None:
    with contextlib.suppress(OSError):
        libc.unmount(str(path), flags=libc.MNT_DETACH)
    path.unlink(missing_ok=True)


def _create_bridge(mtu: int) -> None:
    _prepare_netns()
    with RouteSocket() as netlink:
        netlink.request(create_bridge(BRIDGE))
        bridge = netlink.index(BRIDGE)
        netlink.request(
            put_address(bridge, ip_interface(f"{SUBNET[254]}/{SUBNET.prefixlen}")),
            put_address(bridge, ip_interface(f"{SUBNET6[254]}/{SUBNET6.prefixlen}")),
            set_link(bridge, mtu=mtu, up=True),
        )


def _connect(host: str, netns: int, mtu: int) -> None:
    port = port_name(host)
    with RouteSocket() as netlink:
        netlink.request(create_veth(port, peer="eth0", peer_netns=netns, mtu=mtu))
        netlink.request(set_link(netlink.index(port), master=netlink.index(BRIDGE), up=True))


def _configure(host: Host) -> None:
    _prepare_netns()
    with RouteSocket() as netlink:
        index = netlink.index("eth0")
        default = ip_network("0.0.0.0/0")
        netlink.request(
            put_address(index, ip_interface(f"{host.address}/{SUBNET.prefixlen}")),
            put_address(index, ip_interface(f"{host.address6}/{SUBNET6.prefixlen}")),
            set_link(index, up=True),
            put_route(default, protocol=_RTPROT_BOOT, index=index, via=SUBNET[254]),
        )


def _prepare_netns() -> None:
    loopback_up()
    # Without duplicate address detection, IPv6 addresses are usable at once.
    for scope in ("all", "default"):
        Path(f"/proc/sys/net/ipv6/conf/{scope}/accept_dad").write_text("0")


def port_name(host: str) -> str:
    """Return the name of the bridge port that leads to a host."""
    return f"h-{host}"
