"""Enables IP forwarding on the host without side effects on its interfaces.

In IPv6, the forwarding sysctl also puts every interface into router mode, in which it ignores
router advertisements and loses the default routes learned from them. This module undoes that second
effect for each interface.

Source: Linux ``Documentation/networking/ip-sysctl.rst`` (``conf/all/forwarding``, ``accept_ra``);
``net/ipv6/addrconf.c`` (``addrconf_fixup_forwarding``).
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Final

from agent.linux import sysctl
from agent.linux.rtnetlink import RouteSocket
from swarm.errors import HostError

SYSCTLS: Final = {4: "net/ipv4/ip_forward", 6: "net/ipv6/conf/all/forwarding"}

RESTRICTED: Final = "2377"
"""The value of a forwarding sysctl while only the agent needs forwarding.

The kernel forwards with any value but 0. Docker and other programs compare it with 1, so they
still act as if they were the first to turn forwarding on.
"""


def is_enabled(version: int) -> bool:
    """Return whether the host forwards packets of an IP version."""
    return sysctl.read(SYSCTLS[version]) not in {"0", None}


def is_restricted(version: int) -> bool:
    """Return whether the agent has enabled forwarding, and no other program has done so since."""
    return sysctl.read(SYSCTLS[version]) == RESTRICTED


def enable(version: int, *, on: bool = True, restricted: bool = False) -> None:
    """Enable or disable forwarding of an IP version, unless another program has just done that.

    Raises:
        HostError: the kernel refused.
    """
    if is_enabled(version) == on:
        return
    setting = RESTRICTED if on and restricted else str(int(on))
    if version == 4:
        sysctl.write(SYSCTLS[4], setting)
        return
    directory = "net/ipv6/conf"
    with sysctl.IpSysctls() as sysctls:
        interfaces = [
            path.name for path in (sysctl.ROOT / directory).iterdir() if path.name != "all"
        ]
        forwarding = [f"{directory}/{name}/forwarding" for name in interfaces]
        accept_ra = [f"{directory}/{name}/accept_ra" for name in interfaces]
        before = {path: sysctls.read(path) for path in forwarding}
        # With accept_ra=2, an interface keeps its routes when it enters router mode.
        listening = [path for path in accept_ra if on and sysctls.read(path) == "1"]
        for path in listening:
            sysctls.write(path, "2")
        try:
            sysctls.write(SYSCTLS[6], setting)
        finally:
            _restore(sysctls, before | dict.fromkeys(listening, "1"))


def replace_inherited_marker(netlink: RouteSocket) -> None:
    """Replace :data:`RESTRICTED` with 1 in the calling thread's namespace, which is a container's.

    A new namespace copies the host's value. Programs such as Tailscale accept only 1, and a
    container cannot usually write that itself.

    Source: Linux ``net/ipv4/devinet.c`` (``devinet_init_net``, ``inet_forward_change``).
    """
    for version, switch in SYSCTLS.items():
        if str(netlink.forwarding(version)) != RESTRICTED:
            continue
        # The switch also overwrites these settings, which may be the user's.
        directory = f"net/ipv{version}/conf"
        names = [path.name for path in (sysctl.ROOT / directory).iterdir()]
        paths = [f"{directory}/{name}/forwarding" for name in names]
        paths.append(f"{directory}/all/accept_redirects")
        with sysctl.IpSysctls() as sysctls:
            chosen = {path: value for path in paths if (value := sysctls.read(path)) != RESTRICTED}
            sysctls.write(switch, "1")
            _restore(sysctls, chosen)


def _restore(sysctls: sysctl.IpSysctls, values: Mapping[str, str | None]) -> None:
    for path, value in values.items():
        with contextlib.suppress(HostError):  # the interface no longer exists
            if value is not None and sysctls.read(path) != value:
                sysctls.write(path, value)
