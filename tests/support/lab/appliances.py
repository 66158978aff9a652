"""Runs Debian's keepalived, BIRD, WireGuard and udhcpd between containers of a bridged network."""

from __future__ import annotations

import contextlib
import os
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

from support.lab.discovery import KEEPALIVED, running
from support.waiting import wait_until

BIRD = "/usr/sbin/bird"
WIREGUARD = ("/usr/bin/wireguard-go", "/usr/bin/wg")
VMAC = "00:00:5e:00:01:07"
SECONDS = 120

_KEEPALIVED = """
global_defs {{
 vrrp_version 3
}}
vrrp_instance v {{
 interface eth0
 use_vmac
 virtual_router_id 7
 priority {priority}
 advert_int 0.3
 virtual_ipaddress {{
  {address}/24
 }}
}}
"""
_BIRD = """
router id {address};
protocol device {{ }}
protocol kernel {{ ipv4 {{ export all; }}; }}
protocol ospf {{
  area 0 {{
    interface "eth0" {{ hello 1; wait 2; retransmit 2; }};
    stubnet {prefix}.0/24;
  }};
}}
"""


class Member(NamedTuple):
    """A container's network namespace, and its IPv4 address on ``eth0``."""

    netns: str
    address: str

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        command = ["nsenter", f"--net={self.netns}", "sh", "-ec", script]
        return subprocess.run(command, capture_output=True, text=True, check=False, timeout=SECONDS)

    def sh(self, script: str) -> str:
        result = self.attempt(script)
        assert result.returncode == 0, f"{script}: {result.stderr}"
        return result.stdout

    def await_success(self, script: str, folder: Path | None = None) -> None:
        """Repeat a script until it succeeds. A failure shows the logs below ``folder``."""

        def failure() -> str:
            logs = [path.read_text() for path in folder.glob("*/log")] if folder else []
            return "\n".join([f"{script} fails", *logs])

        wait_until(lambda: self.attempt(script).returncode == 0, seconds=SECONDS, what=failure)


def require_programs() -> None:
    for program in (KEEPALIVED, BIRD, *WIREGUARD):
        if not os.access(program, os.X_OK):
            pytest.skip(f"needs {program}: run 'deploy/packages.sh discovery wireguard'")


def _run(member: Member, folder: Path, command: str, conf: str = ""):
    folder.mkdir()
    (folder / "conf").write_text(conf)
    return running(member.netns, folder, command)


def check_keepalived(folder: Path, client: Member, first: Member, second: Member, address: str):
    """A virtual MAC and its address move from ``first`` to ``second``, whose priority is higher."""
    holders = []
    with contextlib.ExitStack() as stack:
        for priority, member in ((100, first), (200, second)):
            conf = _KEEPALIVED.format(priority=priority, address=address)
            command = f"{KEEPALIVED} -nlPG -f /run/conf"
            stack.enter_context(_run(member, folder / f"vrrp{priority}", command, conf))
            member.await_success(f"ip addr show vrrp.7 | grep -F {address}/", folder)
            for former in holders:
                former.await_success(f"! ip addr | grep -F {address}/", folder)
            holders.append(member)
            client.await_success(f"ping -c 1 -W 1 {address}", folder)
            assert VMAC in client.sh(f"ip neigh show {address}")
    for member in holders:
        member.sh("ip link del vrrp.7")


def check_dhcp(folder: Path, client: Member, server: Member, address: str) -> None:
    """A client obtains a lease, without applying it."""
    conf = f"interface eth0\nstart {address}\nend {address}\nlease_file /run/leases\n"
    with _run(server, folder / "dhcp", "busybox udhcpd -f -a 100 /run/conf", conf):
        request = "busybox udhcpc -i eth0 -n -q -f -T 1 -s /bin/true"
        client.await_success(f"{request} 2>&1 | grep -F 'lease of {address} '", folder)


def check_ospf(folder: Path, one: Member, other: Member) -> None:
    """Each router learns the other's prefix, and packets pass between these prefixes."""
    with contextlib.ExitStack() as stack:
        for prefix, member in (("198.19.1", one), ("198.19.2", other)):
            member.sh(f"ip addr add {prefix}.1/32 dev lo")
            conf = _BIRD.format(address=member.address, prefix=prefix)
            command = f"{BIRD} -f -c /run/conf -s /run/control"
            stack.enter_context(_run(member, folder / f"bird{prefix}", command, conf))
        for prefix, member, hop in (("198.19.2", one, other), ("198.19.1", other, one)):
            learned = f"ip route show proto bird | grep -F '{prefix}.0/24 via {hop.address} '"
            member.await_success(learned, folder)
        one.await_success("ping -c 1 -W 1 -I 198.19.1.1 198.19.2.1", folder)


def check_vpn(folder: Path, client: Member, gateway: Member, site: Member) -> None:
    """A client reaches an address inside a tunnel, through a gateway that it has chosen itself."""
    public = {}
    with contextlib.ExitStack() as stack:
        for name, member in (("gateway", gateway), ("site", site)):
            kernels = "ip link add wg0 type wireguard && exec sleep 600"
            command = f"sh -c '{kernels}; exec wireguard-go -f wg0'"
            stack.enter_context(_run(member, folder / name, command))
            key = folder / name / "key"
            public[name] = member.sh(f"wg genkey | tee {key} | wg pubkey").strip()
        for name, member, peer, endpoint, behind in (
            ("gateway", gateway, "site", site, "198.18.0.0/24"),
            ("site", site, "gateway", gateway, f"{client.address}/32"),
        ):
            configure = (
                f"mount --bind {folder / name} /run && wg set wg0 private-key /run/key "
                f"listen-port 51820 peer {public[peer]} endpoint {endpoint.address}:51820 "
                f"allowed-ips {behind}"
            )
            member.await_success(f"unshare --mount sh -c '{configure}'", folder)
            member.sh(f"ip link set wg0 up mtu 1300; ip route add {behind} dev wg0")
        site.sh("ip addr add 198.18.0.1/32 dev wg0")
        gateway.sh("sysctl -w net.ipv4.ip_forward=1")
        client.sh(f"ip route add 198.18.0.0/24 via {gateway.address}")
        client.await_success("ping -c 1 -W 1 -s 4000 198.18.0.1", folder)
