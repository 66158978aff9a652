"""Evaluates probes of the encrypted links between nodes. This module does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Final

from swarm.contract import RUN_DIR
from swarm.reports.facts import ProbeFacts
from swarmctl.diagnose.check import Check, Status, failed, passed, unknown, warning

NAME: Final = "encryption"
_PROTOCOL_50: Final = "ESP (IP protocol 50)"
FORMATS: Final = {
    "esp-in-udp": "ESP in UDP",
    "pending": "ESP in UDP",
    "esp": _PROTOCOL_50,
    "upgrading": _PROTOCOL_50,
}
_COUNTERS: Final = f"nsenter --net={RUN_DIR}/netns/ipsec cat /proc/net/xfrm_stat"
_OPEN_PORT: Final = (
    "let all UDP packets to the data path port (4789 by default) pass {}, not only VXLAN or "
    "decrypted ones; or set 'esp-in-udp = false' in daemon.toml and allow IP protocol 50"
)


def judge_encrypted_paths(probes: Mapping[tuple[str, str], ProbeFacts]) -> Iterator[Check]:
    """Yield one check per receiving node and kind of problem, or a summary if all links work."""
    problems: dict[tuple[str, str, str], list[Check]] = {}
    formats: dict[frozenset[str], str] = {}
    for (node, peer), probe in sorted(probes.items()):
        if not probe.encryption:
            continue
        check = judge_encrypted_path(node, peer, probe, probes.get((peer, node)))
        if check.status is Status.OK:
            formats[frozenset((node, peer))] = _format(probe)
        else:
            problems.setdefault((peer, check.fault, probe.encryption), []).append(check)
    for first, *others in problems.values():
        more = f" (and likewise from {len(others)} more)" if others else ""
        yield replace(first, text=first.text + more)
    if formats and not problems:
        counts = []
        for name, count in sorted(Counter(formats.values()).items()):
            pairs = "pair" if count == 1 else "pairs"
            counts.append(f"{name} between {count} {pairs} of nodes")
        yield passed(NAME, f"full-size encrypted packets pass: {', '.join(counts)}")


def judge_encrypted_path(node: str, peer: str, probe: ProbeFacts, back: ProbeFacts | None) -> Check:
    """Check that encrypted packets from ``node`` reach ``peer``. ``back`` is the reverse probe."""
    direction = f"from {node} to {peer}"
    between = f"between {node} and {peer}"
    gossip = f"start the daemon on {peer}, or open UDP 7946 {between}"
    if probe.encryption == "pending":
        return failed(
            NAME,
            f"no encrypted packets are sent {direction}: the handshake of ESP in UDP gets no"
            " answer",
            gossip,
            "handshake",
        )
    if probe.encryption == "upgrading" and not probe.encrypted_loss:
        fix = _OPEN_PORT.format(between)
        if probe.answered:
            fix = f"if this lasts, {fix}. If those packets already pass, {gossip}"
        return warning(
            NAME,
            f"{_PROTOCOL_50} is still in use {direction}, and will stop at the next reboot unless "
            "ESP in UDP works by then",
            fix,
            "handshake",
        )
    if not probe.answered:
        return unknown(NAME, f"{_format(probe)} {direction} was not tested: probes get no answer")
    if probe.encrypted_loss == "large":
        return failed(
            NAME,
            f"small encrypted packets pass {direction}, but full-size ones get lost",
            f"let IP fragments pass {between}, or create the network with a lower "
            "com.docker.network.driver.mtu",
            "mtu",
        )
    if probe.encrypted_loss:
        return _judge_loss(node, peer, probe, back or ProbeFacts())
    return passed(NAME, f"full-size packets pass {direction} as {_format(probe)}")


def _judge_loss(node: str, peer: str, probe: ProbeFacts, back: ProbeFacts) -> Check:
    direction = f"from {node} to {peer}"
    text = f"{_format(probe)} {direction} gets lost, although unencrypted packets pass"
    fix = f"allow IP protocol 50 {direction}, on both hosts and in the firewalls between them"
    if probe.encryption == "esp-in-udp":
        fix = _OPEN_PORT.format(direction)
    for host, rules in ((peer, back.drops), (node, probe.drops)):
        if rules:
            return failed(NAME, f"{text}: on {host}, {rules[0]} drops it", fix, "esp-blocked")
    if _format(probe) == _PROTOCOL_50:
        fix += ". If the hosts have their own IPsec in transport mode, exempt that protocol from it"
    fix += f". If it does arrive, the IPsec counters on {peer} show why it is rejected: {_COUNTERS}"
    return failed(NAME, text, fix, "esp-blocked").with_commands(_COUNTERS)


def _format(probe: ProbeFacts) -> str:
    return FORMATS.get(probe.encryption, probe.encryption)
