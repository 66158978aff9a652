"""Creates and removes the namespaces and links of a lab.

A thread enters a namespace for each piece of work in it, so the calling thread always stays in its
own.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

from swarm.errors import HostError
from swarm.linux import libc
from swarm.linux.capabilities import missing_privileges
from swarm.linux.ipv6 import ip_versions
from swarm.linux.netns import in_netns, open_netns
from swarm.linux.nftables import Nftables
from swarm.util.ip import IPNetwork
from swarmctl.lab import links
from swarmctl.lab.state import BRIDGE, GATEWAY, PRIVATE_SUBNET, SUBNET, SUBNET6, Host, LabState, Nat

T = TypeVar("T")


def require_root() -> None:
    """Raise HostError unless this process has the privileges for a lab."""
    if missing := missing_privileges():
        raise HostError(missing)


def create_underlay(lab: LabState) -> None:
    """Create the namespace with the bridge that connects the hosts."""
    _share_directory(lab.underlay_netns.parent)
    _create_namespace(lab.underlay_netns, libc.CLONE_NEWNET, links.prepare)
    run_in_netns(lab.underlay_netns, lambda: links.add_bridge(BRIDGE, lab.mtu))
    run_in_netns(lab.underlay_netns, lambda: links.configure(BRIDGE, _underlay_addresses(GATEWAY)))


def create_host(lab: LabState, host: Host) -> None:
    """Create the namespaces of a host and connect its ``eth0`` to the bridge."""
    netns = lab.netns(host.name)
    lab.uts(host.name).parent.mkdir(parents=True, exist_ok=True)
    lab.log(host.name).parent.mkdir(parents=True, exist_ok=True)
    # Use tmpfs, as on a real host. Mount it now: engines would not see a mount by the daemon.
    lab.run_dir(host.name).mkdir(parents=True, exist_ok=True)
    libc.mount_tmpfs(str(lab.run_dir(host.name)), "mode=711")
    _create_namespace(netns, libc.CLONE_NEWNET, links.prepare)
    _create_namespace(lab.uts(host.name), libc.CLONE_NEWUTS, lambda: socket.sethostname(host.name))
    # The port of an earlier host with this name lasts until the kernel has destroyed its namespace.
    with contextlib.suppress(HostError):
        run_in_netns(lab.underlay_netns, lambda: links.delete(port_name(host.name)))
    _connect(lab, host.name, netns)
    set_addresses(lab, host)


def set_addresses(lab: LabState, host: Host) -> None:
    """Configure the addresses and default routes of a lab host and any NAT router it has."""
    public = _on(SUBNET, host.number)
    if host.ipv6_only:
        addresses = [_on(SUBNET6, host.number)]
        gateway = str(SUBNET6[GATEWAY])
    elif host.nat is Nat.NONE:
        addresses = _underlay_addresses(host.number)
        gateway = str(SUBNET[GATEWAY])
    else:
        addresses = [_on(PRIVATE_SUBNET, host.number)]
        gateway = str(PRIVATE_SUBNET[GATEWAY])
        run_in_netns(
            lab.router_netns(host.name),
            lambda: links.configure("eth0", [public], str(SUBNET[GATEWAY])),
        )
        run_in_netns(
            lab.router_netns(host.name),
            lambda: links.configure(port_name(host.name), [_on(PRIVATE_SUBNET, GATEWAY)]),
        )
        run_in_netns(lab.router_netns(host.name), lambda: _translate(host))
    run_in_netns(lab.netns(host.name), lambda: links.configure("eth0", addresses, gateway))


def add_router(lab: LabState, name: str) -> None:
    """Put a router between a host and the bridge. The host keeps its ``eth0``."""
    router = lab.router_netns(name)
    _create_namespace(router, libc.CLONE_NEWNET, links.prepare)
    _move_port(name, lab.underlay_netns, router)
    # With the host's MAC address, the ARP caches of the other hosts stay valid.
    _connect(lab, name, router, run_in_netns(lab.netns(name), lambda: links.mac("eth0")))


def remove_router(lab: LabState, name: str) -> None:
    """Connect a host directly to the bridge again."""
    router = lab.router_netns(name)
    run_in_netns(lab.underlay_netns, lambda: links.delete(port_name(name)))
    _move_port(name, router, lab.underlay_netns)
    run_in_netns(lab.underlay_netns, lambda: links.plug(port_name(name), BRIDGE))
    _remove_namespace(router)


def remove_host(lab: LabState, name: str) -> None:
    """Remove the namespaces and files of a host whose processes have ended."""
    _remove_namespace(lab.netns(name))
    _remove_namespace(lab.router_netns(name))
    unmount_below(lab.run_root / name)
    unmount_below(lab.state_root / name)
    _remove_namespace(lab.uts(name))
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
    """Create a namespace, and keep it alive with a bind mount at ``path``."""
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


def _on(subnet: IPNetwork, number: int) -> str:
    return f"{subnet[number]}/{subnet.prefixlen}"


def _underlay_addresses(number: int) -> list[str]:
    return [_on(subnet, number) for subnet in (SUBNET, SUBNET6) if subnet.version in ip_versions()]


def _connect(lab: LabState, name: str, netns: Path, mac: str = "") -> None:
    """Create ``eth0`` in a namespace, with the bridge port of a host at its other end."""
    descriptor = open_netns(netns)
    try:
        run_in_netns(
            lab.underlay_netns,
            lambda: links.add_veth(port_name(name), "eth0", descriptor, lab.mtu, mac),
        )
        run_in_netns(lab.underlay_netns, lambda: links.plug(port_name(name), BRIDGE))
    finally:
        os.close(descriptor)


def _move_port(name: str, source: Path, target: Path) -> None:
    descriptor = open_netns(target)
    try:
        run_in_netns(source, lambda: links.move(port_name(name), descriptor))
    finally:
        os.close(descriptor)


def _translate(host: Host) -> None:
    """Configure the current network namespace as a host's NAT router."""
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    if host.nat is Nat.ONE_TO_ONE:
        # Stateless, as in a cloud, so that every protocol passes and no port changes.
        inbound = f'iifname "eth0" ip daddr {host.address} ip daddr set {host.local_address}'
        outbound = f'oifname "eth0" ip saddr {host.local_address} ip saddr set {host.address}'
        before = "filter hook prerouting priority raw"
        after = "filter hook postrouting priority 0"
    else:
        inbound = ""
        outbound = 'oifname "eth0" masquerade'
        before = "nat hook prerouting priority dstnat"
        after = "nat hook postrouting priority srcnat"
    with Nftables() as nft:
        nft.run(f"""
            flush ruleset
            table ip lab_nat {{
                chain inbound {{ type {before}; {inbound}
                }}
                chain outbound {{ type {after}; {outbound}
                }}
                chain router {{ type filter hook input priority 0; ip daddr {host.address} drop
                }}
            }}""")


def port_name(host: str) -> str:
    """Return the name of the bridge port that leads to a host."""
    return f"h-{host}"
