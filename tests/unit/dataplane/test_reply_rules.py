"""The place of the reply rules among a task's own routing rules."""

from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from agent.dataplane.plan.reply_rules import MIN_TASK_PRIORITY, wanted_rules
from agent.linux.rtnetlink import RT_TABLE_LOCAL, Rule


def priorities(theirs, *, may_route=True, local=0):
    interface = SimpleNamespace(name="ingress0", may_route=may_route)
    existing = [Rule(version=4, table=RT_TABLE_LOCAL, priority=local)]
    existing += [Rule(version=4, table=77, priority=number) for number in theirs]
    address = ip_address("10.0.0.5")
    rules = wanted_rules(interface, address, existing, use_nat=False)
    assert wanted_rules(interface, address, existing + rules, use_nat=False) == rules
    return sorted(rule.priority for rule in rules)


@pytest.mark.parametrize(
    ("theirs", "ours"),
    [
        ([32766], [6005, 6006, 6007]),
        ([6003, 6004], [6000, 6001, 6002]),
        ([MIN_TASK_PRIORITY], [2, 3, 4]),
        ([MIN_TASK_PRIORITY - 1, 100], [97, 98, 99]),
        ([0, 1], [6005, 6006, 6007]),
    ],
)
def test_they_precede_the_tasks_rules_where_there_is_room(theirs, ours):
    assert priorities(theirs) == ours


def test_they_do_not_move_ahead_of_the_local_table():
    assert priorities([10, 200], local=100) == [197, 198, 199]


def test_an_ordinary_task_has_one_fixed_rule():
    assert priorities([100], may_route=False) == [6007]
