"""Tests whether the host meets the data plane's requirements, and raises limits that are too low."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from agent.dataplane.kernel import features
from agent.dataplane.kernel.kernel import Kernel
from agent.dataplane.model import DataplaneSettings, PreflightFinding
from agent.dataplane.plan.wanted import HALF_CLOSE_TIMEOUT
from agent.linux.sysctl import ROOT
from swarm.errors import HostError
from swarm.linux.netns import in_new_netns

LIMITS: Final = (
    # All namespaces share the neighbour tables. These are Docker's values.
    ("net/ipv4/neigh/default/gc_thresh1", 8192),
    ("net/ipv4/neigh/default/gc_thresh2", 49152),
    ("net/ipv4/neigh/default/gc_thresh3", 65536),
    ("net/ipv6/neigh/default/gc_thresh1", 8192),
    ("net/ipv6/neigh/default/gc_thresh2", 49152),
    ("net/ipv6/neigh/default/gc_thresh3", 65536),
    # Packets that one packet causes on many veth pairs wait here; the default is 1000.
    ("net/core/netdev_max_backlog", 4096),
    ("fs/inotify/max_user_instances", 8192),
    ("kernel/pid_max", 131072),
    # Some kernels count the connections of all namespaces together.
    ("net/netfilter/nf_conntrack_max", 262144),
    # Published ports and outbound access are tracked on the host.
    ("net/netfilter/nf_conntrack_tcp_timeout_close_wait", HALF_CLOSE_TIMEOUT),
)


def run(settings: DataplaneSettings, kernel: Kernel) -> tuple[PreflightFinding, ...]:
    """Check the host, in the worker thread.

    Raises:
        HostError: something that every network needs is missing.
    """
    return (*_check_features(settings, kernel), *check_limits(raise_them=settings.raise_limits))


def _check_features(settings: DataplaneSettings, kernel: Kernel) -> Iterator[PreflightFinding]:
    try:
        _try_router(settings)
    except PermissionError as error:
        raise HostError("the data plane needs root (CAP_NET_ADMIN and CAP_SYS_ADMIN)") from error
    yield _finding("vxlan", "the kernel supports VXLAN devices")
    yield _finding("nftables", "the kernel accepts the nftables rules of routers")
    try:
        kernel.check_encryption_support()
    except HostError as error:
        yield _finding("esp", f"encrypted networks are refused: {error}", warning=True)
    else:
        yield _finding("esp", "the kernel supports encrypted networks")
    if not kernel.has_lasting_routers():
        yield _finding(
            "mounts",
            "the mounts of this process end with it, so a restart interrupts traffic. Start it without PrivateMounts "
            "(systemd) or 'ip netns exec' (nsenter --net does not do that), or with --volume /run:/run:rshared (Docker)",
            warning=True,
        )
    underlay = kernel.underlay()
    if underlay is None:
        yield _finding(
            "vtep",
            f"no interface has the tunnel address {settings.source}: set --data-path-addr to an address of this host",
            warning=True,
        )
    else:
        yield _finding("vtep", f"the underlay's MTU is {underlay.mtu}")


def _finding(name: str, text: str, *, warning: bool = False) -> PreflightFinding:
    return PreflightFinding(name=name, level="warning" if warning else "ok", text=text)


def _try_router(settings: DataplaneSettings) -> None:
    """Create a router's devices and rules in a temporary namespace."""
    with in_new_netns():
        features.try_vxlan(settings)
        try:
            features.try_tables()  # also loads connection tracking, whose limits do not exist before
        except HostError as error:
            raise HostError(
                f"the kernel rejects the nftables rules of routers ({error}); it needs "
                "CONFIG_NF_TABLES_NETDEV, CONFIG_NF_TABLES_INET, CONFIG_NFT_CT and CONFIG_NFT_FIB_INET"
            ) from error


def check_limits(*, raise_them: bool) -> Iterator[PreflightFinding]:
    """Yield a finding for each limit; those of the whole host only exist in its first network namespace."""
    for path, minimum in LIMITS:
        name, file = path.replace("/", "."), ROOT / path
        try:
            value = int(file.read_text(encoding="ascii"))
        except (OSError, ValueError):
            continue
        if value >= minimum:
            yield _finding(name, f"{name} is {value}")
        elif raise_them and _write(file, minimum):
            text = f"{name} was {value}, and is now {minimum}"
            yield PreflightFinding(name=name, level="raised", text=text)
        else:
            text = (
                f"{name} is {value}, but should be at least {minimum}: sysctl -w {name}={minimum}"
            )
            yield _finding(name, text, warning=True)


def _write(file: Path, value: int) -> bool:
    try:
        file.write_text(str(value), encoding="ascii")
    except OSError:
        return False
    return True
