"""Reports heavy packet loss between nodes. This module does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import chain
from typing import Final

from swarm.reports.facts import ProbeFacts
from swarmctl.diagnose.check import Check, failed, unknown, warning
from swarmctl.text import listed

NAME: Final = "loss"

WARNING_PERCENT: Final = 5
FAILURE_PERCENT: Final = 10
MIN_LOST: Final = 6
"""Number of lost probes below which a short count may be chance, or reordering."""
MIN_COUNTED: Final = 40
"""Number of probes below which a count cannot rule out heavy loss."""

Pair = frozenset[str]
Probes = Mapping[tuple[str, str], ProbeFacts]


def judge_loss(
    probes: Probes, users: Callable[[Pair], Collection[str]] = lambda _: ()
) -> Iterator[Check]:
    """Yield a check for each node with lossy paths, given tunnel probes by source and target.

    ``users`` returns the names of the services whose traffic can take a path.
    """
    percents: dict[Pair, int] = {}
    for ends, probe in probes.items():
        if probe.counted >= probe.lost >= MIN_LOST:
            percent = 100 * probe.lost // probe.counted
            if percent >= percents.get(frozenset(ends), WARNING_PERCENT):
                percents[frozenset(ends)] = percent
    port = max((probe.port for probe in probes.values()), default=0)
    while percents:
        # The node with the most lossy paths comes first, because it is the likely cause.
        ((node, _),) = Counter(sorted(chain.from_iterable(percents))).most_common(1)
        own = {pair: percents.pop(pair) for pair in list(percents) if node in pair}
        others = listed(set(chain.from_iterable(own)) - {node})
        worst = max(own.values())
        amount = f"up to {worst}" if len(own) > 1 else worst
        text = f"heavy packet loss between {node} and {others}: {amount}% of round trips fail"
        if services := set(chain.from_iterable(map(users, own))):
            text += f", which affects {listed(services)}"
        fix = (
            "look for a saturated or faulty link ('ip -s link' on both ends), and for a firewall"
            f" that limits the rate of UDP port {port}"
        )
        yield (failed if worst >= FAILURE_PERCENT else warning)(NAME, text, fix, "packet-loss")


def judge_uncounted(probes: Probes) -> Iterator[Check]:
    """Yield a check that names the working paths on which neither node has counted the loss."""
    pairs = {frozenset(ends) for ends, probe in probes.items() if probe.answered}
    for ends, probe in probes.items():
        if probe.counted >= MIN_COUNTED or probe.counted >= probe.lost >= MIN_LOST:
            pairs.discard(frozenset(ends))
    if pairs:
        paths = listed(" and ".join(sorted(pair)) for pair in pairs)
        reason = "a slow path, or too many nodes"
        yield unknown(NAME, f"packet loss was not measured between {paths}: {reason}")
