"""Checks that the host meets the data plane's requirements, and raises low limits."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from agent.dataplane.kernel import features, original_sysctls
from agent.dataplane.kernel.kernel import Kernel
from agent.dataplane.model import DataplaneSettings
from agent.dataplane.plan.timeouts import TCP_SYSCTLS, UDP_SYSCTLS
from agent.linux import privileges
from agent.linux.nftables_version import version_problem
from agent.linux.sysctl import ROOT
from swarm.errors import HostError
from swarm.linux import userns
from swarm.linux.netns import in_new_netns
from swarm.reports.problems import NO_ENCRYPTION, Problem

CONNTRACK_ENTRIES: Final = 262144
"""Minimum number of connections that a host must be able to track."""

LIMITS: Final = (
    # All namespaces share the neighbour tables. These are Docker's values.
    ("net/ipv4/neigh/default/gc_thresh1", 8192),
    ("net/ipv4/neigh/default/gc_thresh2", 49152),
    ("net/ipv4/neigh/default/gc_thresh3", 65536),
    ("net/ipv6/neigh/default/gc_thresh1", 8192),
    ("net/ipv6/neigh/default/gc_thresh2", 49152),
    ("net/ipv6/neigh/default/gc_thresh3", 65536),
    # This queue holds the copies of a packet for many veth pairs. The default is 1000.
    ("net/core/netdev_max_backlog", 4096),
    ("fs/inotify/max_user_instances", 8192),
    ("kernel/pid_max", 131072),
    # The kernel drops a connection whose hash chain is too long, even below the limit.
    ("net/netfilter/nf_conntrack_buckets", CONNTRACK_ENTRIES),
    # Some kernels count the connections of all namespaces together.
    ("net/netfilter/nf_conntrack_max", CONNTRACK_ENTRIES),
    # Published ports and outbound access are tracked on the host.
    *TCP_SYSCTLS,
)

MAX_ENTRIES_PER_BUCKET: Final = 8
"""Highest safe ratio of the conntrack limit to the size of its hash table.

Each entry is hashed twice, and the kernel refuses chains from a length of 50.
"""
MAX_BUCKETS: Final = 1 << 22
"""Largest conntrack hash table that the agent asks for. It takes 32 MiB."""


def minimums() -> dict[str, int]:
    """Return the lowest acceptable value of each sysctl on this host."""
    limits = dict(LIMITS)
    with contextlib.suppress(OSError, ValueError):  # The operator may have set a higher limit.
        entries = int((ROOT / "net/netfilter/nf_conntrack_max").read_text(encoding="ascii"))
        buckets = min(entries // MAX_ENTRIES_PER_BUCKET, MAX_BUCKETS)
        limits["net/netfilter/nf_conntrack_buckets"] = max(buckets, CONNTRACK_ENTRIES)
    if not features.has_timeout_policies():
        limits.update(UDP_SYSCTLS)
    return limits


def run(settings: DataplaneSettings, kernel: Kernel) -> tuple[Problem, ...]:
    """Check the host, and return warnings with their remedies. Runs in the worker thread.

    Raises:
        HostError: something that every network needs is missing.
    """
    problems = tuple(_check_features(settings, kernel))
    return (*problems, *check_limits(settings.run_dir, raise_them=settings.raise_limits))


def _check_features(settings: DataplaneSettings, kernel: Kernel) -> Iterator[Problem]:
    if outdated := version_problem():
        yield outdated
    try:
        _try_router(settings)
    except (HostError, OSError) as error:
        if outdated:
            raise HostError(str(outdated)) from error
        if not privileges.is_denial(error):
            raise
        cause = error.__cause__ or error
        raise HostError(
            f"cannot create a router ({cause}): {privileges.denial_advice()}"
        ) from error
    try:
        kernel.check_encryption_support()
    except HostError as error:
        yield Problem(
            text=f"{NO_ENCRYPTION}: {error}",
            remedy="to use them, boot a kernel with IPsec, such as the distribution's standard one",
        )
    if not kernel.has_lasting_routers():
        yield Problem(
            text="the mounts of this process end with it, so a restart interrupts traffic",
            remedy="start it without PrivateMounts (systemd) or 'ip netns exec' "
            "(nsenter --net does not do that), or with --volume /run:/run:rshared (Docker)",
        )
    if kernel.underlay() is None:
        yield Problem(
            text=f"no interface has the tunnel address {settings.source}",
            remedy="set --data-path-addr to an address of this host",
        )


def _try_router(settings: DataplaneSettings) -> None:
    """Create a router's devices and rules in a temporary namespace."""
    with in_new_netns():
        features.try_vxlan(settings)
        try:
            # This also loads connection tracking, which creates the sysctls for its limits.
            features.try_tables()
        except HostError as error:
            raise HostError(
                f"the kernel rejects the nftables rules of routers ({error}); it needs "
                "CONFIG_NF_TABLES_NETDEV, CONFIG_NF_TABLES_INET, CONFIG_NFT_CT, CONFIG_NFT_NAT, "
                "CONFIG_NF_CONNTRACK_ZONES and CONFIG_NFT_FIB_INET"
            ) from error


def check_limits(run_dir: Path, *, raise_them: bool) -> Iterator[Problem]:
    """Yield a warning for each kernel limit that remains too low.

    Host-wide limits are only visible in the initial network namespace, and are skipped elsewhere.
    """
    for path, minimum in minimums().items():
        name = path.replace("/", ".")
        file = ROOT / path
        try:
            value = int(file.read_text(encoding="ascii"))
        except (OSError, ValueError):
            continue
        if value < minimum and raise_them:
            original_sysctls.record(run_dir, path, str(value))
            with contextlib.suppress(OSError):
                file.write_text(str(minimum), encoding="ascii")
                continue
        if value < minimum:
            remedy = f"sysctl -w {name}={minimum}"
            if userns.in_user_namespace() and not os.access(file, os.W_OK):
                remedy = f"run '{remedy}' {userns.ON_OUTER_HOST}"
            yield Problem(
                text=f"{name} is {value}, but should be at least {minimum}",
                remedy=remedy,
            )
