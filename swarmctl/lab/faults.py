"""Simulates partitions and packet loss between lab hosts, with nftables rules on the bridge."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, TypeAlias

from swarm.errors import InvalidArgumentError
from swarm.linux.nftables import Nftables
from swarmctl.lab.hosts import port_name, run_in_netns
from swarmctl.lab.state import LabState

_TABLE: Final = "bridge lab_faults"
_PRECISION: Final = 10_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Partition:
    """Drops all packets from the ``sources`` to the ``targets``, but not in the other direction."""

    sources: tuple[str, ...]
    targets: tuple[str, ...]

    @property
    def hosts(self) -> tuple[str, ...]:
        return self.sources + self.targets


@dataclass(frozen=True, slots=True, kw_only=True)
class PacketLoss:
    """Drops random packets from and to a host."""

    host: str
    percent: float

    @property
    def hosts(self) -> tuple[str, ...]:
        return (self.host,)

    def __post_init__(self) -> None:
        if not 0 <= self.percent <= 100:
            raise InvalidArgumentError(
                f"packet loss must be 0 to 100 percent, not {self.percent:g}"
            )


Fault: TypeAlias = Partition | PacketLoss


def apply_faults(lab: LabState, faults: Iterable[Fault]) -> None:
    """Replace the lab's simulated network faults with ``faults``.

    Raises:
        HostError: nftables is not available.
    """
    commands = nft_commands(faults)

    def run() -> None:
        with Nftables() as nft:
            nft.run(commands)

    run_in_netns(lab.underlay_netns, run)


def nft_commands(faults: Iterable[Fault]) -> str:
    # A table that does not exist cannot be deleted, so it is always added first.
    commands = [f"add table {_TABLE}", f"delete table {_TABLE}"]
    rules = []
    for fault in faults:
        rules += _rules(fault)
    if rules:
        commands += [
            f"add table {_TABLE}",
            # The chain must run before the hooks of br_netfilter, which Docker loads.
            f"add chain {_TABLE} forward {{ type filter hook forward priority -200; }}",
            *(f"add rule {_TABLE} forward {rule} drop" for rule in rules),
        ]
    return "\n".join(commands)


def _rules(fault: Fault) -> list[str]:
    if isinstance(fault, Partition):
        conditions = []
        for source in fault.sources:
            for target in fault.targets:
                conditions.append(f'iifname "{port_name(source)}" oifname "{port_name(target)}"')
        return conditions
    port = port_name(fault.host)
    limit = round(fault.percent / 100 * _PRECISION)
    return [
        f'{direction} "{port}" numgen random mod {_PRECISION} < {limit}'
        for direction in ("iifname", "oifname")
    ]
