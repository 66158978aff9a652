"""Reads other programs' filter rules from nftables and from both backends of iptables."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Any, Final

from swarm.errors import HostError
from swarm.linux import firewall_iptables, firewall_nftables
from swarm.linux.firewall import ACCEPT, DROP, UNKNOWN, Condition, Filter, Rule
from swarm.linux.firewall_iptables import IptablesListing
from swarm.linux.iptables import FAMILIES, HOOKS, legacy_state, run_iptables
from swarm.linux.nftables import Nftables

_IPTABLES_PRIORITIES: Final = {"raw": -300, "mangle": -150, "filter": 0, "security": 50}
_DORMANT: Final = re.compile(r"^\tflags .*\bdormant\b", re.MULTILINE)


def read_filters(version: int = 4, hooks: Collection[str] = ("ingress", *HOOKS)) -> list[Filter]:
    """Return the filters of an IP version at the given hooks, except for the agent's own.

    A chain whose rules cannot be read is returned as a filter with the policy UNKNOWN.

    Raises:
        HostError: the chains cannot be listed.
    """
    filters = []
    with Nftables() as nft:
        tables = _base_chains(nft, version, hooks)
    for table, bases in tables.items():
        try:
            filters += list(_read_table(version, table, bases))
        except HostError as error:
            for base in bases:
                filters.append(_unreadable("nft", table, base["hook"], base["name"], error))
    for name in _IPTABLES_PRIORITIES:
        filters += _read_legacy_table(version, name, hooks)
    return filters


def read_iptables_chain(program: str, chain: str) -> list[Rule]:
    """Return the rules of one chain in iptables' filter table. Raises HostError on failure."""
    listing = firewall_iptables.parse_listing(run_iptables(program, "-S", chain))
    return listing.chains.get(chain, [])


def _base_chains(nft: Nftables, version: int, hooks: Collection[str]) -> dict[str, list[Any]]:
    """Return the JSON objects of other programs' base chains, by table."""
    tables: dict[str, list[Any]] = {}
    for item in nft.query("list chains"):
        chain = item.get("chain", {})
        if (
            chain.get("hook") in hooks
            and chain["family"] in {FAMILIES[version], "inet", "netdev"}
            and chain["type"] != "nat"
            and not chain["table"].startswith("overswarm")
        ):
            tables.setdefault(f"{chain['family']} {chain['table']}", []).append(chain)
    return tables


def _read_table(version: int, table: str, bases: list[Any]) -> Iterator[Filter]:
    """Read a table with iptables-nft if possible, because nft cannot decode its extensions."""
    family, name = table.split(" ", 1)
    program = f"{family}tables-nft"
    listing = IptablesListing()
    if family == FAMILIES[version] and name in _IPTABLES_PRIORITIES:
        with suppress(HostError):  # The program is missing, or nft has written the table.
            listing = firewall_iptables.parse_table(run_iptables(program, "-t", name, "-S"))
    native = []
    for base in bases:
        if base["name"] in listing.policies:
            policy = listing.policies[base["name"]]
            yield Filter(
                program=program,
                table=table,
                hook=base["hook"],
                policy=policy,
                chains=listing.chains,
                priority=base["prio"],
            )
        else:
            native.append(base)
    if native:
        yield from _read_native_table(version, table, native)


def _read_native_table(version: int, table: str, bases: list[Any]) -> Iterator[Filter]:
    with Nftables() as nft:
        text = nft.text(f"list table {table}")
        listing = nft.query(f"list table {table}")
    if _DORMANT.search(text):
        return
    chains = firewall_nftables.parse_table(listing, text, version)
    for base in bases:
        name = base["name"]
        if base["hook"] == "ingress":
            chains.setdefault(name, []).insert(0, _accept_other_devices(name, text))
        target = ACCEPT if base["policy"] == "accept" else DROP
        policy = Rule(chain=name, target=target, text=f"policy {base['policy']}")
        yield Filter(
            program="nft",
            table=table,
            hook=base["hook"],
            policy=policy,
            chains=chains,
            priority=base["prio"],
        )


def _accept_other_devices(chain: str, table_text: str) -> Rule:
    """Return a rule that accepts packets from devices that an ingress chain is not attached to.

    The devices are parsed from the text listing, because older JSON listings omit them.
    """
    pattern = rf"\tchain {re.escape(chain)} .*?hook ingress (?:devices? )?(.*?)priority "
    header = re.search(pattern, table_text, re.DOTALL)
    condition = Condition("unknown device")
    if header:
        devices = re.findall(r'[^\s={},"]+', header[1])
        condition = Condition("iifname", tuple(devices), negated=True)
    return Rule(chain=chain, target=ACCEPT, text="hook ingress", conditions=(condition,))


def _read_legacy_table(version: int, name: str, hooks: Collection[str]) -> Iterator[Filter]:
    active = [hook for hook in HOOKS if hook in hooks and legacy_state(version, name, hook)]
    if not active:
        return  # Running the program would create a missing table.
    program = f"{FAMILIES[version]}tables-legacy"
    table = f"{FAMILIES[version]} {name}"
    try:
        listing = firewall_iptables.parse_table(run_iptables(program, "-t", name, "-S"))
    except HostError as error:
        for hook in active:
            yield _unreadable(program, table, hook, hook.upper(), error)
        return
    for chain, policy in listing.policies.items():
        if chain.lower() in active:
            yield Filter(
                program=program,
                table=table,
                hook=chain.lower(),
                policy=policy,
                chains=listing.chains,
                priority=_IPTABLES_PRIORITIES[name],
            )


def _unreadable(program: str, table: str, hook: str, chain: str, error: HostError) -> Filter:
    policy = Rule(chain=chain, target=UNKNOWN, text=str(error))
    return Filter(program=program, table=table, hook=hook, policy=policy, chains={})
