"""Measures how full the conntrack tables are.

The host and each router count their own entries against the host's limit.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from agent.linux.sysctl import IpSysctls
from swarm.reports.problems import Problem

WARNING_PERCENT: Final = 80
"""Usage from which a table is reported. ``deploy/monitoring/alerts.yml`` has the same threshold."""


class Usage(NamedTuple):
    """The number of conntrack entries in a namespace, and their limit (0 if there is none)."""

    entries: int
    limit: int


def read() -> Usage:
    """Return the usage in the calling thread's network namespace."""
    with IpSysctls() as sysctls:
        entries = sysctls.read("net/netfilter/nf_conntrack_count")
        limit = sysctls.read("net/netfilter/nf_conntrack_max")
    return Usage(int(entries or 0), int(limit or 0))


def problems(tables: Mapping[str, Usage]) -> Iterator[Problem]:
    """Yield a warning for each nearly full table. The keys are network IDs, or "" for the host."""
    for network_id, (entries, limit) in tables.items():
        if not limit or entries * 100 < limit * WARNING_PERCENT:
            continue
        owner = f"network {network_id[:12]}" if network_id else "the host"
        yield Problem(
            text=f"the conntrack table of {owner} has used at least {WARNING_PERCENT}% of its"
            f" {limit} entries; when it is full, new connections are dropped",
            remedy=f"sysctl -w net.netfilter.nf_conntrack_buckets={2 * limit}"
            f" net.netfilter.nf_conntrack_max={2 * limit}",
        )
