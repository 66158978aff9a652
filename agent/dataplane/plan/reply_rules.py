"""Plans the routing rules that lead a task's replies into the routing mesh. Does no I/O.

They match nothing but replies, so they can precede the task's own rules without taking any traffic
from its VPN. Linux gives a rule without a priority the one just before the first existing rule, so
ours move ahead whenever the task adds one, and back when it has removed them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import partial
from typing import Final

from agent.dataplane.plan.mesh_task_rules import OWN_MARK_BIT, REPLY_MARK
from agent.dataplane.plan.objects import ContainerInterface
from agent.linux.rtnetlink import RT_TABLE_LOCAL, Rule
from swarm.util.ip import IPAddress

REPLY_TABLE: Final = 6007
"""Number of the routing table for replies, and the usual priority of the last reply rule."""

MIN_TASK_PRIORITY: Final = 5
"""Lowest priority of a task's rule that the reply rules move ahead of.

They need three priorities, and leave 1 and 0 free. Otherwise both rules of ``wg-quick`` would get
priority 0, which reverses their order.
"""


def wanted_rules(
    interface: ContainerInterface, source: IPAddress, existing: Collection[Rule], *, use_nat: bool
) -> list[Rule]:
    """Return the reply rules for an ingress address, in the order in which to create them.

    Args:
        interface: the task's ingress interface.
        source: its address.
        existing: all of the task's rules in that IP version.
        use_nat: see :func:`agent.dataplane.plan.mesh_task_rules.table`.
    """
    last = _last_priority(existing) if interface.may_route else REPLY_TABLE
    rule = partial(Rule, version=source.version, table=REPLY_TABLE)
    marked = partial(rule, mark=REPLY_MARK, mask=0xFFFF_FFFF)
    rules = [rule(priority=last, source=source, mark=0, mask=OWN_MARK_BIT)]
    if interface.may_route:
        # A forwarded request has the mark only for the reverse path filter, and skips its rule.
        rules.append(marked(priority=last - 2, inbound=interface.name, table=0, goto=last))
    if interface.may_route or use_nat:
        rules.append(marked(priority=last - 1))
    return rules


def own_rules(existing: Iterable[Rule]) -> set[Rule]:
    """Return the reply rules among a task's rules."""
    return {rule for rule in existing if rule.table == REPLY_TABLE or rule.mark == REPLY_MARK}


def _last_priority(existing: Collection[Rule]) -> int:
    """Return the priority just before the task's rules, but after the one for local addresses."""
    others = set(existing) - own_rules(existing)
    local = min((rule.priority for rule in others if rule.table == RT_TABLE_LOCAL), default=0)
    ahead = [rule.priority - 1 for rule in others if rule.priority >= local + MIN_TASK_PRIORITY]
    return min([REPLY_TABLE, *ahead])
