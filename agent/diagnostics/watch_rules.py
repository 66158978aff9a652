"""Builds the rules with which a trace table follows test packets. This module does no I/O.

They also keep the packets harmless, and accept nothing that another table would drop.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from agent.dataplane.names import MESH_PEER, TEST_PACKET_MARK
from agent.diagnostics.packet_format import match_packet, match_run
from agent.diagnostics.packet_sender import validate
from swarm.contract import MESH_DEVICE
from swarm.reports.mesh import MESH_ADDRESSES
from swarm.reports.packets import Hook, WatchedNamespace
from swarm.util.ip import IPAddress


def build(
    run: int,
    watched: WatchedNamespace,
    *,
    is_ingress: bool = False,
    guarded: Collection[IPAddress] = (),
) -> tuple[list[str], dict[str, str]]:
    """Return the rules of a namespace's table, and the types of the further chains that they need.

    Args:
        run: the high bits of the packets' tokens.
        watched: the namespace, and what happens to single packets in it.
        is_ingress: whether it is the router of the ingress network.
        guarded: the addresses of the watched containers on this node.
    """
    chains = {}
    rules = list(_common_rules(run, watched))
    if watched.is_brief:
        chains["untrace"] = "filter hook prerouting priority -999"  # just after Hook.ARRIVED
        rules += (f"untrace {it} meta nftrace set 0" for it in match_run(run))
    if watched.namespace.container_id:
        rules += _container_rules(run)
    elif watched.namespace.is_host:
        rules += _host_rules(run, guarded)
    elif is_ingress:
        chains["steer"] = "nat hook prerouting priority -102"  # before the load balancer
        rules += _steering_rules(watched)
    else:
        chains["mark-tests"] = "filter hook forward priority 4"  # around the policy
        chains["unmark-tests"] = "filter hook forward priority 6"
        rules += (f"mark-tests {it} meta mark set {TEST_PACKET_MARK:#x}" for it in match_run(run))
        rules.append(f"unmark-tests meta mark {TEST_PACKET_MARK:#x} meta mark set 0")
    return rules, chains


def _common_rules(run: int, watched: WatchedNamespace) -> Iterator[str]:
    for match in match_run(run):
        yield f"{Hook.ARRIVED} {match} meta nftrace set 1"
        yield f"{Hook.SENT} {match} meta nftrace set 1"
    yield f"{Hook.DELIVERED} {match_run(run).udp} drop"
    for token in watched.held:
        yield from (f"{Hook.LEFT} {match} drop" for match in match_packet(token).requests)


def _container_rules(run: int) -> Iterator[str]:
    """Yield the rules that keep a container from passing the packets on to other machines.

    The reset takes the path that the other machine's answer would take.
    """
    matches = match_run(run)
    yield f"{Hook.FORWARDED} {matches.tcp} reject with tcp reset"
    yield f"{Hook.FORWARDED} {matches.udp} drop"
    yield f"{Hook.FORWARDED} {matches.icmp} drop"


def _host_rules(run: int, guarded: Collection[IPAddress]) -> Iterator[str]:
    """Yield the rule that stops UDP packets whose port leads to something that is not watched."""
    stray = f'{match_run(run).udp} ct status dnat oifname != {{ "lo", "{MESH_DEVICE}" }}'
    if addresses := sorted(str(address) for address in guarded if address.version == 4):
        stray += f" ip daddr != {{ {', '.join(addresses)} }}"
    yield f"{Hook.LEFT} {stray} drop"


def _steering_rules(watched: WatchedNamespace) -> Iterator[str]:
    from_host = f'iifname "{MESH_PEER}" ip daddr {MESH_ADDRESSES[4]}'
    for packet in watched.steered:
        matches = match_packet(packet.token)
        match = matches.udp if packet.protocol == "udp" else matches.tcp
        yield f"steer {from_host} {match} dnat ip to {validate(packet)}:{packet.port}"
