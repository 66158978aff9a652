"""Our rules in the host's own iptables firewall.

``dockerd``, ``ufw`` and others set the policy of iptables' FORWARD chain to DROP, which drops our packets, too. Our
rules are at the end of that chain, so that everybody else's rules come first. Our own tables filter what they accept.
Some distributions and cloud images end the chain with a rule that rejects everything instead; ours precede that one.

The kernel runs both backends, nft and legacy, and a packet must pass both. So each one that filters
gets the rules.
"""

from __future__ import annotations

import ctypes
import re
import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from agent.dataplane.names import DEVICE_GROUP, MESH_DEVICE, OUTBOUND_PREFIX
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
EXACT_MATCHES: Final = (
    f"-i {OUTBOUND_PREFIX}+ -m devgroup --src-group {DEVICE_GROUP:#x}",
    f"-o {OUTBOUND_PREFIX}+ -m devgroup --dst-group {DEVICE_GROUP:#x}",
    *MATCHES[2:],
)
"""For hosts whose own interfaces have our prefix. Not every kernel has this module."""

_PREFIX: Final = {4: "ip", 6: "ip6"}
_CHAIN: Final = "FORWARD"
_OURS: Final = {f"-A {_CHAIN} {match} -j ACCEPT": match for match in MATCHES + EXACT_MATCHES}
_UNCONDITIONAL: Final = re.compile(
    r"""-A \S+(?: -m comment --comment (?:".*"|\S+))? -[jg] (\S+)(?: --reject-with \S+)?"""
)
_REFUSALS: Final = ("DROP", "REJECT")
_LOGS_OR_REFUSES: Final = re.compile(r" -j (LOG|NFLOG|DROP|REJECT)( |$)")
_UFW_POLICY: Final = re.compile(r"ufw6?-(after-logging|reject|track)-forward")
"""The chains in which ufw logs packets as blocked, and applies its default."""
_TIMEOUT: Final = 10.0
_LOCK_SECONDS: Final = "5"

# linux/netfilter_ipv4/ip_tables.h, linux/netfilter_ipv6/ip6_tables.h
_SO_GET_INFO, _SO_GET_ENTRIES = 64, 65
_INFO: Final = struct.Struct("44x I 16x I 12x I")
"""Of ``ipt_getinfo``: the offsets of FORWARD's first rule and policy, and the table's size."""
_ENTRIES_HEADER: Final = struct.Struct("32s I 0Q")
_VERDICT_OFFSET: Final = {4: 144, 6: 200}
_VERDICT_ACCEPT: Final = -2
_LIBC: Final = ctypes.CDLL(None)


def programs(version: int, nft: Nftables) -> Iterator[str]:
    """Yield the program of each backend that filters what the calling thread's host forwards."""
    prefix = _PREFIX[version]
    with suppress(NftablesError):
        if nft.query(f"list chain {prefix} filter {_CHAIN}"):
            yield f"{prefix}tables-nft"
    if _legacy_state(version):
        yield f"{prefix}tables-legacy"


def filter_rules(version: int, *, has_nft_table: bool) -> Iterator[str]:
    """Yield the rules of both backends' filter tables, without creating a table."""
    for backend, exists in (("nft", has_nft_table), ("legacy", _legacy_state(version) is not None)):
        with suppress(HostError):
            if exists:
                yield from _run(f"{_PREFIX[version]}tables-{backend}", "-S").splitlines()


def observe(program: str) -> Iterator[AcceptRule]:
    """Yield our rules that packets reach; none if the program fails, which ``change`` reports."""
    with suppress(HostError):
        rules = _rules(program)
        for rule in dict.fromkeys(rules[: _end(program, rules)]):
            if rule in _OURS:
                yield AcceptRule(program=program, match=_OURS[rule])


def change(rule: AcceptRule, *, put: bool) -> None:
    """Add or delete a rule.

    Raises:
        HostError: iptables refused.
    """
    words, rules = (*rule.match.split(), "-j", "ACCEPT"), _rules(rule.program)
    matches = [_OURS.get(line) for line in rules]
    end = _end(rule.program, rules)
    if put and rule.match in matches[:end]:
        return
    for _ in range(matches.count(rule.match)):
        _run(rule.program, "-D", _CHAIN, *words)
    if put and end < len(rules):
        _run(rule.program, "-I", _CHAIN, str(end + 1), *words)
    elif put:
        _run(rule.program, "-A", _CHAIN, *words)


def _rules(program: str, chain: str = _CHAIN) -> list[str]:
    return [line for line in _run(program, "-S", chain).splitlines() if line.startswith("-A ")]


def _end(program: str, rules: list[str]) -> int:
    """Return how many rules precede those that act as the chain's policy."""
    end = len(rules)
    for index, rule in reversed(list(enumerate(rules))):
        if rule not in _OURS:
            if not _is_policy(program, _target(rule)):
                break
            end = index
    return end


def _target(rule: str) -> str:
    """Return the target of a rule that matches every packet; empty for other rules."""
    match = _UNCONDITIONAL.fullmatch(rule)
    return match[1] if match else ""


def _is_policy(program: str, target: str) -> bool:
    """Tell whether a target refuses every packet, perhaps after logging it."""
    if target in _REFUSALS or _UFW_POLICY.fullmatch(target):
        return True
    if not target or target.startswith("DOCKER"):
        return False
    try:
        rules = _rules(program, target)
    except HostError:  # not a chain
        return False
    return all(map(_LOGS_OR_REFUSES.search, rules)) and any(
        _target(rule) in _REFUSALS for rule in rules
    )


def legacy_states() -> tuple[bytes, ...]:
    """Return a value to poll for each legacy filter table, which sends no notifications."""
    return tuple(state for state in map(_legacy_state, _PREFIX) if state is not None)


def _legacy_state(version: int) -> bytes | None:
    """Return the sizes of a legacy filter table; empty if it forwards everything, None if absent.

    Even ``iptables-legacy -L`` in a container creates the table, on a host that may lack that
    program. Rules in it would also mislead tools that choose the backend with more rules.
    """
    try:
        names = Path(f"/proc/thread-self/net/{_PREFIX[version]}_tables_names").read_text()
    except OSError:
        return None
    if "filter" not in names.split():
        return None
    info = _read_legacy(version, _SO_GET_INFO, b"filter", _INFO.size)
    first_rule, policy, size = _INFO.unpack(info)
    if first_rule != policy or not size:
        return info
    header = _ENTRIES_HEADER.pack(b"filter", size)
    entries = _read_legacy(version, _SO_GET_ENTRIES, header, len(header) + size)
    (verdict,) = struct.unpack_from("i", entries, len(header) + policy + _VERDICT_OFFSET[version])
    return b"" if verdict == _VERDICT_ACCEPT else info


def _read_legacy(version: int, option: int, request: bytes, size: int) -> bytes:
    """Call getsockopt with input, which Python's cannot. A failure leaves zeros."""
    family, level = (socket.AF_INET, 0) if version == 4 else (socket.AF_INET6, socket.IPPROTO_IPV6)
    buffer = ctypes.create_string_buffer(request, size)
    with socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW) as sock:
        _LIBC.getsockopt(sock.fileno(), level, option, buffer, ctypes.byref(ctypes.c_uint(size)))
    return buffer.raw


def _run(program: str, *arguments: str) -> str:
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
