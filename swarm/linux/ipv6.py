"""Detects a kernel without IPv6, and names the setting that causes it.

This is not about the ``disable_ipv6`` sysctls, which apply to one interface or namespace.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from swarm.errors import HostError

DISABLED: Final = "IPv6 is disabled in this host's kernel"
REMEDY: Final = "boot the host without ipv6.disable=1, on a kernel with CONFIG_IPV6"

_SYSCTLS: Final = Path("/proc/sys/net/ipv6")


def kernel_has_ipv6() -> bool:
    return _SYSCTLS.exists()


def ip_versions() -> tuple[int, ...]:
    """Return the IP versions that the kernel supports."""
    return (4, 6) if kernel_has_ipv6() else (4,)


def require_ipv6(subject: str) -> None:
    """Raise HostError if the kernel lacks IPv6, which ``subject`` needs."""
    if not kernel_has_ipv6():
        raise HostError(f"cannot use {subject}, because {DISABLED}: use only IPv4, or {REMEDY}")
