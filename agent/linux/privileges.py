"""Finds out what the kernel forbids this process, and explains why."""

from __future__ import annotations

import errno
import functools
import os
import socket
from typing import Final

from agent.linux import sysctl
from swarm.errors import HostError
from swarm.linux import libc, userns
from swarm.linux.netns import in_new_netns, own_netns
from swarm.linux.nftables import Nftables, NftablesError

NO_REWRITING: Final = (
    f"this kernel does not let nftables rewrite packet headers {userns.IN_USER_NAMESPACE}: "
    f"{userns.USE_PRIVILEGED_HOST}"
)

_DENIALS: Final = (errno.EPERM, errno.EACCES, errno.EROFS)


def is_denial(error: Exception) -> bool:
    """Return whether an error means "forbidden". libnftables reports only the text of its errno."""
    return any(os.strerror(number) in str(error) for number in _DENIALS)


def denial_advice() -> str:
    """Return the remedy for an operation that the kernel has forbidden."""
    if userns.in_user_namespace():
        return (
            f"Overswarm runs {userns.IN_USER_NAMESPACE}; give the container its own network and "
            f"enable nesting, or {userns.USE_PRIVILEGED_HOST}"
        )
    return "run as root with CAP_NET_ADMIN and CAP_SYS_ADMIN; in a container, use --privileged"


def require_namespaces() -> None:
    """Raise HostError unless this thread can create, configure and leave a network namespace."""
    home = own_netns()
    try:
        libc.setns(home, libc.CLONE_NEWNET)  # Make sure that there is a way back.
        with in_new_netns():
            sysctl.write("net/ipv4/ip_forward", "1")
    except (HostError, OSError) as error:
        text = f"cannot set up a network namespace ({error})"
        if is_denial(error):
            text += f": {denial_advice()}"
        elif isinstance(error, OSError) and error.errno == errno.ENOSPC:
            text += ": raise the sysctl user.max_net_namespaces"
        raise HostError(text) from error
    finally:
        os.close(home)


@functools.cache
def can_rewrite_headers() -> bool:
    """Return whether nftables rules may write to packet headers, other than through NAT.

    Recent kernels forbid this in a user namespace.
    """
    if not userns.in_user_namespace():
        return True
    try:
        with in_new_netns(), Nftables() as nft:
            nft.run("table ip t { chain c { ip saddr set 192.0.2.1; }; }")
    except NftablesError as error:
        return not is_denial(error)
    return True


def require_large_buffers() -> None:
    """Raise HostError if the machine limits this process to small socket buffers."""
    settings = []
    with socket.socket(socket.AF_UNIX) as sock:
        for option, name in ((socket.SO_RCVBUF, "rmem_max"), (socket.SO_SNDBUF, "wmem_max")):
            userns.set_buffer(sock, option, userns.SOCKET_BUFFER)
            # The kernel doubles the size, to allow for its own overhead.
            if sock.getsockopt(socket.SOL_SOCKET, option) < 2 * userns.SOCKET_BUFFER:
                settings.append(f"net.core.{name}={userns.SOCKET_BUFFER}")
    if settings:
        raise HostError(f"run 'sysctl -w {' '.join(settings)}' {userns.ON_OUTER_HOST}")
