"""Our rules in the host's own iptables firewall.

``dockerd``, ``ufw`` and others set the policy of iptables' FORWARD chain to DROP, which drops our packets, too. Our
rules are at the end of that chain, so that everybody else's rules come first. Our own tables filter what they accept.
Some distributions and cloud images end the chain with a rule that rejects everything instead; ours precede that one.
"""

from __future__ import annotations

import ctypes
import re
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from agent.dataplane.names import MESH_DEVICE, OUTBOUND_PREFIX
from agent.dataplane.plan.objects import AcceptRule
from swarm.errors import HostError
from swarm.linux.distribution import how_to_install
from swarm.linux.nftables import Nftables, NftablesError

MATCHES: Final = tuple(
    f"{direction} {device}"
    for device in (f"{OUTBOUND_PREFIX}+", MESH_DEVICE)
    for direction in ("-i", "-o")
)
"""Our interfaces, as iptables' options."""

_PREFIX: Final = {4: "ip", 6: "ip6"}
_CHAIN: Final = "FORWARD"
_OURS: Final = {f"-A {_CHAIN} {match} -j ACCEPT": match for match in MATCHES}
_CATCH_ALL: Final = re.compile(
    rf"""-A {_CHAIN}( -m comment --comment (".*"|\S+))? -j (DROP|REJECT( --reject-with \S+)?)"""
)
_TIMEOUT: Final = 10.0
_LOCK_SECONDS: Final = "5"
_SO_GET_INFO, _INFO_SIZE = 64, 84  # linux/netfilter_ipv4/ip_tables.h: struct ipt_getinfo
_LIBC: Final = ctypes.CDLL(None)


def is_used(version: int, nft: Nftables) -> bool:
    """Tell whether the calling thread's network namespace has an iptables FORWARD chain."""
    try:
        return _is_legacy(version) or bool(
            nft.query(f"list chain {_PREFIX[version]} filter {_CHAIN}")
        )
    except NftablesError:
        return False


def observe(version: int) -> Iterator[AcceptRule]:
    """Yield our rules of an IP version that packets reach."""
    rules = _rules(version)
    for rule in dict.fromkeys(rules[: _end(rules)]):
        if rule in _OURS:
            yield AcceptRule(version=version, match=_OURS[rule])


def change(rule: AcceptRule, *, put: bool) -> None:
    """Add or delete a rule.

    Raises:
        HostError: iptables refused.
    """
    words, rules = (*rule.match.split(), "-j", "ACCEPT"), _rules(rule.version)
    matches = [_OURS.get(each) for each in rules]
    if put and rule.match in matches[: _end(rules)]:
        return
    for _ in range(matches.count(rule.match)):
        _run(rule.version, "-D", _CHAIN, *words)
    if put and (end := _end(rules)) < len(rules):
        _run(rule.version, "-I", _CHAIN, str(end + 1), *words)
    elif put:
        _run(rule.version, "-A", _CHAIN, *words)


def _rules(version: int) -> list[str]:
    return [line for line in _run(version, "-S", _CHAIN).splitlines() if line.startswith("-A ")]


def _end(rules: list[str]) -> int:
    """Return how many rules precede the one that acts as the chain's policy; all, if there is none."""
    others = [index for index, rule in enumerate(rules) if rule not in _OURS]
    return others[-1] if others and _CATCH_ALL.fullmatch(rules[others[-1]]) else len(rules)


def legacy_sizes() -> tuple[bytes, ...]:
    """Return the number and size of the rules in each old filter table, which sends no notifications."""
    sizes = []
    for version, family, level in ((4, socket.AF_INET, 0), (6, socket.AF_INET6, 41)):
        if _is_legacy(version):
            info = ctypes.create_string_buffer(b"filter", _INFO_SIZE)
            length = ctypes.c_uint(_INFO_SIZE)
            with socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW) as sock:
                # Python's getsockopt cannot pass the table's name in.
                _LIBC.getsockopt(sock.fileno(), level, _SO_GET_INFO, info, ctypes.byref(length))
            sizes.append(info.raw)
    return tuple(sizes)


def _is_legacy(version: int) -> bool:
    """Tell whether the rules are in the kernel's old tables. Only reading them would create these."""
    try:
        names = Path(f"/proc/thread-self/net/{_PREFIX[version]}_tables_names").read_text()
    except OSError:
        return False
    return "filter" in names.split()


def _run(version: int, *arguments: str) -> str:
    variant = "legacy" if _is_legacy(version) else "nft"
    program = f"{_PREFIX[version]}tables-{variant}"
    try:
        result = subprocess.run(
            [program, "-w", _LOCK_SECONDS, *arguments],
            capture_output=True,
            text=True,
            check=False,
            timeout=_TIMEOUT,
        )
    except FileNotFoundError as error:
        raise HostError(
            f"the firewall of this host uses iptables, but {program} is missing: {how_to_install('iptables')}"
        ) from error
    except (OSError, subprocess.TimeoutExpired) as error:
        raise HostError(f"{program} cannot be run: {error}") from error
    if result.returncode:
        raise HostError(f"{program} failed: {result.stderr.strip()}")
    return result.stdout
