"""Removes the kernel objects that Docker's overlay networks leave when ``dockerd`` is killed.

They hold the VNIs and the published ports that our data plane needs.

Source: moby ``libnetwork/drivers/overlay`` and ``libnetwork/service_linux.go``.
"""

from __future__ import annotations

import contextlib
import re
import shlex
import socket
import subprocess
from typing import Final

from swarm.errors import HostError
from swarm.linux.netns import in_netns, netns_exists
from swarm.linux.nftables import Nftables, NftablesError
from swarmctl.migrate.dockerd import Dockerd

_MESH_CHAIN: Final = "DOCKER-INGRESS"
_IPSEC_MARK: Final = "0xd0c4e3"
_NAMESPACE: Final = re.compile(r"\d+-\w+|lb_\w+|ingress_sbox")
_LINK: Final = re.compile(r"(vxlan|veth|eth)\d+")
_VNI_RULE: Final = re.compile(
    rf"-A (OUTPUT .* --set-xmark {_IPSEC_MARK}/|INPUT -p udp .*--dport \d+ "
    r"""-m (u32 --u32 "0x0>>0x16&0x3c@0xc&0xffffff00=|bpf --bytecode "6,177 ))"""
)
_POLICY: Final = re.compile(rf"(src \S+ dst \S+ proto udp dport \d+) .*mark {_IPSEC_MARK}/")


def remove(dockerd: Dockerd) -> None:
    """Remove Docker's overlay namespaces, routing mesh rules and IPsec state.

    ``dockerd`` is the restarted process, outside swarm mode. This is idempotent.
    """
    # The keys go first. Without a tunnel, the kernel would still decrypt a packet, and then quote
    # it in an ICMP error. The policies go last, because they keep the tunnels from sending.
    _run("ip", "xfrm", "state", "deleteall", "reqid", _IPSEC_MARK)
    directory = dockerd.netns_dir()
    folder = dockerd.root / directory.lstrip("/")
    paths = [entry for entry in folder.glob("*") if _NAMESPACE.fullmatch(entry.name)]
    for path in filter(netns_exists, paths):
        # Delete the links to free the VNI now: the kernel destroys namespaces asynchronously.
        with in_netns(path):
            links = [name for _, name in socket.if_nameindex() if _LINK.fullmatch(name)]
            script = "".join(f"link set dev {name} group 1\n" for name in links)
            _run("ip", "-force", "-batch", "-", stdin=f"{script}link delete group 1\n")
            if any(name.startswith("vxlan") for _, name in socket.if_nameindex()):
                raise HostError(f"cannot delete Docker's tunnel in {directory}/{path.name}")
    if paths:
        inside = [f"{directory}/{path.name}" for path in paths]
        script = 'umount --lazy "$@"; rm -f "$@"'
        _run(
            "nsenter",
            f"--target={dockerd.pid}",
            "--mount",
            "--pid",
            "sh",
            "-c",
            script,
            "sh",
            *inside,
        )
    for table in ("nat", "filter"):
        _run("iptables", "-w", "-t", table, "-F", _MESH_CHAIN)
    _remove_encryption()


def _remove_encryption() -> None:
    for family in ("ip", "ip6"):  # Docker 29 with its nftables backend
        with contextlib.suppress(NftablesError), Nftables() as nft:
            nft.run(f"delete table {family} docker-overlay")
    for table in ("mangle", "filter"):
        for rule in filter(_VNI_RULE.match, _run("iptables", "-w", "-t", table, "-S").splitlines()):
            _run("iptables", "-w", "-t", table, "-D", *shlex.split(rule)[1:])
    if selectors := _POLICY.findall(_run("ip", "-oneline", "xfrm", "policy")):
        script = "".join(
            f"xfrm policy delete {selector} dir out mark {_IPSEC_MARK}\n" for selector in selectors
        )
        script += f"xfrm state deleteall reqid {_IPSEC_MARK}\n"
        _run("ip", "-force", "-batch", "-", stdin=script)


def _run(*command: str, stdin: str = "") -> str:
    """Run a command and return its output, ignoring failure.

    Commands fail when there is nothing to remove. The final verification catches real failures.
    """
    try:
        return subprocess.run(
            command, input=stdin, capture_output=True, text=True, check=False
        ).stdout
    except FileNotFoundError:
        return ""
