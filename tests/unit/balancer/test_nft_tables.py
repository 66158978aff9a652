"""Finding changes that others have made to our nftables tables."""

from __future__ import annotations

from typing import Any

import pytest

from agent.balancer.nft_tables import SCRATCH, _list_elements, find_drift


@pytest.mark.parametrize(
    ("key", "value", "listed"),
    [
        ("10.0.1.200", "", "10.0.1.200"),
        ("fd00:1::200", "", "fd00:1::200"),
        ("10.0.1.200", "goto pick4-3", ["10.0.1.200", {"goto": {"target": "pick4-3"}}]),
        ("10.0.1.200 . 2", "10.0.1.11", [{"concat": ["10.0.1.200", 2]}, "10.0.1.11"]),
        (
            f"tcp . 80 . {0x6F760001}",
            "10.0.1.11 . 8080",
            [{"concat": ["tcp", 80, 0x6F760001]}, {"concat": ["10.0.1.11", 8080]}],
        ),
        (
            "127.0.0.1 . udp . 53",
            "goto pick4at-1",
            [{"concat": ["127.0.0.1", "udp", 53]}, {"goto": {"target": "pick4at-1"}}],
        ),
        ("6e:00:00:00:00:01", f"{0x10104}", ["6e:00:00:00:00:01", 0x10104]),
        ("fd00:1::11 . sctp . 9", "", {"concat": ["fd00:0001::11", "sctp", 9]}),
    ],
)
def test_listed_elements_have_the_form_in_which_we_write_them(
    key: str, value: str, listed: Any
) -> None:
    listing = [{"map": {"name": "m", "elem": [listed]}}]
    assert _list_elements("inet t", listing) == {"inet t m": {key: value}}


class FakeNft:
    """Lists the given table, and the scratch table as it should be."""

    def __init__(self, table: list[dict[str, Any]] | None, scratch: list[dict[str, Any]]) -> None:
        self.tables = {"t": table, SCRATCH: scratch}
        self.commands: list[str] = []

    def list_table(self, _family: str, name: str) -> list[dict[str, Any]] | None:
        assert name != SCRATCH, "libnftables cannot safely list a dormant table"
        return self.tables[name]

    def query(self, command: str) -> list[dict[str, Any]]:
        scratch = self.tables[SCRATCH] or []
        chains = [{**item["chain"], "table": SCRATCH} for item in scratch if "chain" in item]
        if command == "list chains inet":
            return [{"chain": each} for each in chains]
        name = command.removeprefix(f"list chain inet {SCRATCH} ")
        rules = [item for item in scratch if item.get("rule", {}).get("chain") == name]
        return [*({"chain": each} for each in chains if each["name"] == name), *rules]

    def run(self, commands: str) -> None:
        assert "inet t" not in commands, "only the scratch table may be changed"
        self.commands += commands.splitlines()


def chain(name: str, hook: str | None = None) -> dict[str, Any]:
    return {"chain": {"name": name, "handle": 7, **({"hook": hook} if hook else {})}}


def rule(where: str, text: str) -> dict[str, Any]:
    return {"rule": {"chain": where, "handle": 9, "expr": [text]}}


RULES = [
    chain("in", "input"),
    rule("in", "a"),
    rule("in", "b"),
    chain("user"),
    {"set": {"name": "s"}},
]


@pytest.mark.parametrize(
    ("table", "changed"),
    [
        (RULES, ""),
        ([*RULES, rule("user", "theirs"), chain("more")], ""),
        (None, "inet t is missing"),
        ([RULES[0], RULES[1], *RULES[3:]], "rules of inet t in"),
        ([RULES[0], RULES[2], RULES[1], *RULES[3:]], "rules of inet t in"),
        ([*RULES, rule("in", "c")], "rules of inet t in"),
        ([chain("in", "output"), *RULES[1:]], "rules of inet t in"),
        ([*RULES[:3], RULES[4]], "rules of inet t user"),
        ([*RULES[:4], {"set": {"name": "s", "elem": ["1.2.3.4"]}}], "elements of inet t s"),
    ],
)
def test_foreign_edits_are_found_except_in_chains_of_the_user(
    table: list[dict[str, Any]] | None, changed: str
) -> None:
    nft: Any = FakeNft(table, RULES)
    assert find_drift(nft, ["add chain inet t in"], {"inet t s": {}}) == changed


def test_the_scratch_table_has_no_effect() -> None:
    """Without elements in its sets, it would drop new connections."""
    nft: Any = FakeNft(RULES, RULES)
    assert not find_drift(nft, ["add table inet t", "add chain inet t in"], {"inet t s": {}})
    chain_at = nft.commands.index(f"add chain inet {SCRATCH} in")
    assert nft.commands[chain_at - 1] == f"add table inet {SCRATCH} {{ flags dormant; }}"
