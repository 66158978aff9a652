"""Preserves connections to published ports through an upgrade from 0.3.0 or earlier.

Those releases translated a port to the task's own address on the host. Such a connection needs a
route to the ingress network, which a packet mark selects so that it hides no network of the site.
The mark, its rule and its routes are removed after the last of these connections.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import Final

from agent.balancer import challenges
from agent.dataplane.names import MESH_PROTOCOL, MESH_ROUTING_TABLE
from agent.dataplane.plan.objects import KernelObject, RoutingRule, Sysctl
from agent.linux import conntrack
from agent.linux.rtnetlink import RouteSocket, Rule
from agent.nft.table import Chain, Elements, Table, with_rules
from agent.ports.mesh_links import route_to_router
from swarm.contract import MESH_DEVICE
from swarm.util.ip import IPAddress, IPNetwork

_CHECK_INTERVAL: Final = 60.0
"""Minimum number of seconds between scans of the host's conntrack table."""
_MARK: Final = 0x6F760000
_MARK_MASK: Final = 0xFFFF0000
_PRIORITY: Final = 84


class EarlierConnections:
    """Tracks whether connections that began under release 0.3.0 or earlier are still open.

    Attributes:
        exist: whether any are open, or None before the first :meth:`update`.
    """

    def __init__(self) -> None:
        self.exist: bool | None = None
        self._tasks = frozenset[IPAddress]()
        self._checked = 0.0

    def update(
        self, subnets: Collection[IPNetwork], tasks: frozenset[IPAddress], now: float
    ) -> None:
        """Delete pre-upgrade connections to removed tasks, and check whether any others remain.

        Call this in the host's network namespace.
        """
        if removed := self._tasks - tasks:
            found = conntrack.find({ip.packed for ip in removed})
            entries = [entry for entry in found if entry.redirected and entry.backend in removed]
            conntrack.delete(entries)
            challenges.send([entry.original for entry in entries if entry.awaits_data])
        self._tasks = tasks
        if self.exist is None:  # the earlier release's rules may still be adding connections
            self.exist = _has_route(subnets)
            self._checked = now
        elif now - self._checked >= _CHECK_INTERVAL:
            self.exist = conntrack.any_redirected_to(tasks)
            self._checked = now


def _has_route(subnets: Collection[IPNetwork]) -> bool:
    with RouteSocket() as netlink:
        return any(
            route.protocol == MESH_PROTOCOL and route.target in subnets
            for route in netlink.routes(4)
        )


def host_objects(subnets: Collection[IPNetwork]) -> Iterator[KernelObject]:
    """Yield the routes and routing rules that lead marked packets to the ingress network."""
    yield Sysctl(ifname=MESH_DEVICE, path=f"net/ipv4/conf/{MESH_DEVICE}/src_valid_mark", value="1")
    for subnet in subnets:
        yield route_to_router(subnet, MESH_ROUTING_TABLE)
        yield RoutingRule(
            rule=Rule(
                version=subnet.version,
                table=MESH_ROUTING_TABLE,
                priority=_PRIORITY,
                mark=_MARK,
                mask=_MARK_MASK,
            )
        )


def with_marks(
    table: Table, subnets: Collection[IPNetwork], tasks: Collection[IPAddress]
) -> tuple[Table, Elements]:
    """Extend the host's routing mesh table with rules that mark pre-upgrade connections."""
    mark = f"meta mark set {_MARK:#x}"
    rules = []
    for version in sorted({subnet.version for subnet in subnets}):
        ip = "ip" if version == 4 else "ip6"
        inside = ", ".join(str(subnet) for subnet in subnets if subnet.version == version)
        earlier = f"ct status dnat ct reply {ip} saddr @tasks{version}"
        reply = f'iifname "{MESH_DEVICE}" {ip} daddr != {{ {inside} }}'
        rules += [
            f"prerouting {earlier} ct direction original {mark}",
            f"prerouting {earlier} {reply} meta mark 0 {mark}",  # for the reverse path filter
            f"output {earlier} ct direction original {mark}",
        ]
    chains = {
        **table.chains,
        "prerouting": Chain("prerouting priority -98"),
        "output": Chain("output priority -101"),  # NAT looks up the route again
    }
    sets = {"tasks4": "ipv4_addr", "tasks6": "ipv6_addr"}
    elements: dict[str, dict[str, str]] = {name: {} for name in sets}
    for task in tasks:
        elements[f"tasks{task.version}"][str(task)] = ""
    return replace(table, chains=with_rules(chains, rules), sets=sets), elements
