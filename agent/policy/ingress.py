"""Builds the table ``inet overswarm-policy`` for the ingress router. Does no I/O.

All tasks with a published port share the ingress network, so they could use it to bypass their
policies. It has no rules of its own. Instead, a task with outbound rules cannot open connections on
it, and a task on an enforcing network accepts none from another task. Clients of published ports
never have a task's address, so they are not affected. Each task's own node checks every packet.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from agent.dataplane.plan.matches import IP
from agent.nft import Elements, Table
from agent.policy.matches import UNRECORDED, by_set, flow_set, hooked, record_rules
from agent.policy.rules import TABLE
from swarm.reports.flows import REFUSED
from swarm.settings.policy import Identity
from swarm.util.ip import IPAddress

_SETS: Final = ("tasks", "limited", "protected")

LAYOUT: Final = Table(
    name=TABLE,
    owner="policy",
    chains=hooked(
        {
            "forward": (
                "ct direction reply accept",
                "ct state related accept",
                *(f"{ip} saddr @limited{v} goto refuse" for v, ip in IP.items()),
                *(
                    f"{ip} daddr @protected{v} {ip} saddr @tasks{v} goto refuse"
                    for v, ip in IP.items()
                ),
            ),
            "refuse": (
                "ct state invalid,untracked drop",
                f"jump {REFUSED}",
                "meta l4proto tcp reject with tcp reset",
                "reject with icmpx admin-prohibited",
            ),
            REFUSED: record_rules(REFUSED, "{ip} saddr . {ip} daddr", "dport"),
        },
        forward=5,
    ),
    sets={f"{name}{v}": f"ipv{v}_addr" for name in _SETS for v in IP},
    logs={f"{REFUSED}{v}": flow_set(f"ipv{v}_addr", v) for v in IP},
    counters=(REFUSED, UNRECORDED),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Isolation:
    """The task addresses that determine which connections the ingress network refuses.

    Attributes:
        tasks: all tasks, by address. Empty while no task on this node has rules.
        limited: the addresses of local tasks with outbound rules.
        protected: the addresses of local tasks that are on an enforcing network.
    """

    tasks: dict[IPAddress, Identity] = field(default_factory=dict)
    limited: frozenset[IPAddress] = frozenset()
    protected: frozenset[IPAddress] = frozenset()

    def elements(self) -> Elements:
        sets = zip(_SETS, (self.tasks, self.limited, self.protected), strict=True)
        elements = []
        for name, addresses in sets:
            elements += [(f"{name}{ip.version}", str(ip), "") for ip in addresses]
        return by_set(elements)


def task_elements(addresses: Iterable[IPAddress]) -> Elements:
    """Return the set elements that mark addresses as those of tasks."""
    return by_set((f"tasks{ip.version}", str(ip), "") for ip in addresses)
