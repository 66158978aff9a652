"""A profile of the settings that hardening guides recommend. It is only for the emulated machine.

It is based on dev-sec's role ``os_hardening``, with stricter values for IPv6, ARP, BPF and ptrace.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

KERNEL_OPTIONS = ("ipv6.disable=1", "module_blacklist=sctp,dccp,rds,tipc")

INTERFACE_SYSCTLS = {
    "arp_ignore": 2,
    "arp_announce": 2,
    "arp_filter": 1,
    "drop_gratuitous_arp": 1,
    "rp_filter": 1,
    "log_martians": 1,
    "accept_redirects": 0,
    "secure_redirects": 0,
    "send_redirects": 0,
    "accept_source_route": 0,
    "shared_media": 0,
}
"""IPv4 settings, which every new network namespace inherits."""

SYSCTLS = {
    "net/ipv4/ip_forward": 0,
    "net/ipv4/tcp_timestamps": 0,
    "net/ipv4/tcp_rfc1337": 1,
    "net/core/bpf_jit_harden": 2,
    "kernel/unprivileged_bpf_disabled": 1,
    "kernel/yama/ptrace_scope": 3,
    "kernel/kptr_restrict": 2,
    "kernel/dmesg_restrict": 1,
    "user/max_user_namespaces": 0,
    "fs/protected_hardlinks": 1,
    "fs/protected_symlinks": 1,
    "fs/protected_fifos": 2,
    "fs/protected_regular": 2,
    "fs/suid_dumpable": 0,
}

_MOUNTS = """
# The machine's own programs must stay executable.
for program in /run/modprobe /run/busybox; do mount --bind $program $program; done
mkdir -p /dev/shm
mount -t tmpfs tmpfs /dev/shm
chmod 755 /run /var/lib
for directory in /tmp /run /dev/shm; do mount -o remount,bind,noexec,nosuid,nodev $directory; done
mount -o remount,hidepid=2 /proc
"""


def apply() -> None:
    """Harden the machine, and set this process's umask. Only a reboot undoes that."""
    assert "OVERSWARM_GUEST" in os.environ, "this is not the emulated machine"
    assert set(KERNEL_OPTIONS) <= set(Path("/proc/cmdline").read_text().split())
    for path, value in SYSCTLS.items():
        Path("/proc/sys", path).write_text(str(value))
    for interface in Path("/proc/sys/net/ipv4/conf").iterdir():
        for name, value in INTERFACE_SYSCTLS.items():
            (interface / name).write_text(str(value))
    subprocess.run(["sh", "-ec", _MOUNTS], check=True)
    os.umask(0o077)
