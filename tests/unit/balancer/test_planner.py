"""Changes of service tables, applied to an interpreter of the nft commands they consist of."""

from __future__ import annotations

import re
from collections import Counter
from ipaddress import ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.harness.work import assert_no_growth, counting_lines

from agent.balancer.backends import Frontend, Slots
from agent.balancer.planner import ServiceTable, Update
from agent.balancer.rules import VIRTUAL_ADDRESSES
from agent.balancer.turns import MAX_BATCH, MAX_SPARE
from agent.nft.table import Elements, Table, change_commands
from agent.nft.writer import TableWriter
from swarm.util.ip import IPAddress

TABLE = VIRTUAL_ADDRESSES.table.name
VIPS: list[IPAddress] = [
    *(ip_address(f"10.0.1.{200 + i}") for i in range(3)),
    ip_address("fd00:1::200"),
]


def slots_of(vip: IPAddress, numbers: list[int], *, sticky: bool = False) -> Slots:
    prefix = "10.0.1." if vip.version == 4 else "fd00:1::"
    targets = tuple(ip_address(f"{prefix}{number}") for number in numbers)
    return Slots(targets, sticky and bool(targets))


class FakeKernel:
    """Fails if an element is added that exists, or one is deleted that does not.

    The kernel itself accepts an element that is added twice with the same value.
    """

    def __init__(self, elements: Elements | None = None) -> None:
        self.elements = {name: dict(found) for name, found in (elements or {}).items()}
        self.chains: set[str] = set()
        self.rules: dict[str, str] = {}
        self.counters: Counter[str] = Counter()
        self.commands = ""
        self.keeper = TableWriter(
            lambda _, step: step(self), use_netlink=False, companion=lambda _: None
        )

    def write(self, update: Update | None) -> str:
        """Pass an update to a keeper; return its commands."""
        self.commands = ""
        if update is not None and update.table is None:
            self.keeper.remove("net", TABLE)
        elif update is not None:
            self.keeper.put("net", *update)
        return self.commands

    def has_table(self, family: str, name: str) -> bool:
        return self.list_table(family, name) is not None

    def list_table(self, family: str, name: str) -> list[object] | None:
        return [] if self.chains else None

    def run(self, commands: str) -> None:
        self.commands += commands
        for line in filter(None, commands.split("\n")):
            verb, kind, family, table, *rest = line.split(" ", 5)
            name = " ".join([family, table, *rest[:1]])
            match verb, kind:
                case "delete", "table":
                    self.elements.clear()
                    self.chains.clear()
                case "add", "chain":
                    self.chains.add(name)
                case "add", "set" | "map":
                    self.elements.setdefault(name, {})
                case "flush", "set" | "map":
                    self.elements[name].clear()
                case "delete", "chain":
                    self.chains.remove(name)
                    assert f"jump {rest[0]}'" not in str(self.elements), "the chain is in use"
                case (_, "table") | ("flush", "chain"):
                    pass
                case "add", "rule":
                    assert name in self.chains
                    if "numgen" in line:
                        self.rules[rest[0]], self.counters[rest[0]] = line, 0
                case "add", "element":
                    for item in rest[1].strip("{} ").split(", "):
                        key, _, value = item.partition(" : ")
                        assert key not in self.elements[name], line
                        self.elements[name][key] = value
                        for chain in re.findall(r"jump (\S+)", value):
                            assert f"{family} {table} {chain}" in self.chains
                case "delete", "element":
                    for key in rest[1].strip("{} ").split(", "):
                        del self.elements[name][key]
                case _:
                    raise AssertionError(line)

    def connect(self, vip: IPAddress) -> int:
        """Return the slot that the next connection to a service with a counter gets."""
        chain = self.elements[f"{TABLE} vips{vip.version}"][str(vip)].removeprefix("jump ")
        size, first = re.search(r"inc mod (\d+)(?: offset (\d+))?", self.rules[chain]).groups("0")
        self.counters[chain] += 1
        return (self.counters[chain] - 1 + int(first)) % int(size)

    def slots(self, vip: IPAddress) -> Slots | None:
        """Return the slots that the rules use for a virtual address."""
        known, vips, slots = (
            self.elements.get(f"{TABLE} {name}{vip.version}", {})
            for name in ("known", "vips", "slots")
        )
        if str(vip) not in known:
            assert str(vip) not in vips
            return None
        chain = vips.get(str(vip), "pick-0")
        size = int(chain.split("-")[1])
        targets = tuple(ip_address(slots[f"{vip} . {number}"]) for number in range(size))
        assert len([key for key in slots if key.startswith(f"{vip} .")]) == size, "a slot is left"
        return Slots(targets, "hash" in chain)


services = st.one_of(
    st.none(), st.tuples(st.lists(st.integers(1, 9), max_size=5, unique=True), st.booleans())
)
history = st.lists(
    st.dictionaries(st.sampled_from(VIPS), services, min_size=1, max_size=4), min_size=1, max_size=8
)


@given(history, st.booleans())
def test_the_kernel_has_what_was_wanted_after_any_history(
    changes: list[dict[IPAddress, tuple[list[int], bool] | None]], rejects: bool
) -> None:
    """Repeating a change does nothing, and the elements are the expected ones."""
    kernel, table = FakeKernel(), ServiceTable(VIRTUAL_ADDRESSES)
    expected: dict[Frontend, Slots | None] = {}
    for change in changes:
        wanted: dict[Frontend, Slots | None] = {
            vip: None if service is None else slots_of(vip, service[0], sticky=service[1])
            for vip, service in change.items()
        }
        if rejects:
            table.update({vip: slots_of(vip, [1, 2, 3]) for vip in VIPS}, {})
            table.undo()
        expected.update(wanted)
        kernel.write(table.update(wanted, {}))
        assert {vip: kernel.slots(vip) for vip in VIPS} == {vip: expected.get(vip) for vip in VIPS}
        assert kernel.write(table.update(wanted, {})) == ""
        assert table.exists == any(each is not None for each in expected.values())
        assert table.exists == bool(kernel.elements)
        counters = re.findall(r"jump (turn[\d-]+)", str(kernel.elements))
        assert len(counters) == len(set(counters)), "services share a counter"


def test_nodes_begin_with_different_backends():
    first = Counter()
    for seed in range(90):
        kernel, table = FakeKernel(), ServiceTable(VIRTUAL_ADDRESSES, seed)
        kernel.write(table.update({VIPS[0]: slots_of(VIPS[0], [1, 2, 3])}, {}))
        first[kernel.connect(VIPS[0])] += 1
    assert min(first[slot] for slot in range(3)) >= 20


@pytest.mark.parametrize("count", [1, 2])
def test_frequent_changes_favour_no_backend_and_add_no_rules(count):
    kernel, table = FakeKernel(), ServiceTable(VIRTUAL_ADDRESSES)
    chosen = Counter()
    for number in range(100):
        for vip in VIPS[:count]:
            commands = kernel.write(table.update({vip: slots_of(vip, [1, 2])}, {}))
            chosen[vip, kernel.connect(vip)] += 1
            commands += kernel.write(table.update({vip: slots_of(vip, [1, 2, 3])}, {}))
            assert not number or "rule" not in commands
    assert max(chosen.values()) <= 65


def test_unused_chains_are_limited():
    kernel, table = FakeKernel(), ServiceTable(VIRTUAL_ADDRESSES)
    vips = [VIPS[0] + number for number in range(100)]
    for size in range(2, 7):
        kernel.write(table.update(dict.fromkeys(vips, slots_of(VIPS[0], list(range(size)))), {}))
    assert sum("turn" in name for name in kernel.chains) <= len(vips) + MAX_SPARE + MAX_BATCH


def test_a_table_with_unknown_contents_gets_only_the_given_services() -> None:
    kernel, table = FakeKernel(), ServiceTable(VIRTUAL_ADDRESSES)
    services = {VIPS[0]: slots_of(VIPS[0], [1, 2]), VIPS[3]: slots_of(VIPS[3], [])}
    kernel.write(table.update({**services, VIPS[1]: slots_of(VIPS[1], [3])}, {}))
    table.forget()
    kernel.write(table.update(services, {}))
    assert {vip: kernel.slots(vip) for vip in VIPS} == {vip: services.get(vip) for vip in VIPS}


@given(st.lists(st.tuples(st.integers(1, 4), st.booleans()), max_size=20))
def test_backends_on_this_node_can_connect_to_themselves(steps: list[tuple[int, bool]]) -> None:
    """Their source address is then that of the router."""
    router = ip_address("10.0.1.1")
    kernel, table = FakeKernel(), ServiceTable(VIRTUAL_ADDRESSES)
    kernel.write(table.update({VIPS[0]: Slots()}, {}))
    local: dict[IPAddress, IPAddress] = {}
    for number, added in steps:
        ip = ip_address(f"10.0.1.{number}")
        if added:
            local[ip] = router
        else:
            local.pop(ip, None)
        kernel.write(table.update({}, local))
        assert kernel.elements[f"{TABLE} self4"] == {f"{ip} . {ip}": str(router) for ip in local}


def test_the_size_of_a_change_does_not_depend_on_the_number_of_services() -> None:
    changes = []
    for others in (0, 1000):
        kernel, table = FakeKernel(), ServiceTable(VIRTUAL_ADDRESSES)
        services: dict[Frontend, Slots | None] = {
            ip_address(int(ip_address("10.9.0.0")) + i): slots_of(VIPS[0], [1, 2, 3])
            for i in range(others)
        }
        kernel.write(table.update({**services, VIPS[0]: slots_of(VIPS[0], [1, 2, 3])}, {}))
        changes.append(kernel.write(table.update({VIPS[0]: slots_of(VIPS[0], [1, 2, 4])}, {})))
    assert changes[0] == changes[1]
    assert changes[0].count("\n") == 1


names = st.sampled_from(["nodes", "macs", "engines4"])
elements = st.dictionaries(st.sampled_from("abcdef"), st.sampled_from(["1", "2", ""]), max_size=6)
maps = st.dictionaries(names, elements, max_size=3)


@given(maps, maps)
def test_element_commands_lead_from_one_state_to_the_other(
    before: dict[str, dict[str, str]], after: dict[str, dict[str, str]]
) -> None:
    table = Table(name="inet t")
    kernel = FakeKernel({f"inet t {name}": before.get(name, {}) for name in {*before, *after}})
    kernel.run("\n".join(change_commands(table, table, before, after)))
    found = {name.split()[-1]: each for name, each in kernel.elements.items() if each}
    assert found == {name: each for name, each in after.items() if each}
    assert change_commands(table, table, after, after) == []


@given(st.lists(st.dictionaries(st.integers(3, 6), st.integers(1, 2)), max_size=6))
def test_changes_of_hairpin_entries_equal_a_new_table(changes):
    services = {VIPS[0]: slots_of(VIPS[0], [3])}
    kernel, table = FakeKernel(), ServiceTable(VIRTUAL_ADDRESSES)
    for change in changes:
        gateways = {ip_address(target): ip_address(gateway) for target, gateway in change.items()}
        kernel.write(table.update(services, gateways))
        fresh = FakeKernel()
        fresh.write(ServiceTable(VIRTUAL_ADDRESSES).update(services, gateways))
        assert kernel.elements == fresh.elements


def test_a_local_backend_costs_the_same_beside_many_others():
    costs = []
    for count in (10, 1010):
        table, gateway = ServiceTable(VIRTUAL_ADDRESSES), ip_address("10.0.0.1")
        gateways = {gateway + number: gateway for number in range(2, count)}
        table.update({VIPS[0]: slots_of(VIPS[0], [3])}, gateways)
        with counting_lines() as lines:
            assert table.update({}, {**gateways, gateway + 1: gateway})
        costs.append(lines)
    assert_no_growth(*costs, added=1000)
