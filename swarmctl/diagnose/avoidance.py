"""Reports the nodes whose tasks other nodes avoid. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from swarm.reports.facts import ProbeFacts
from swarmctl.diagnose.check import Check, warning


def judge_avoidance(probes: Mapping[tuple[str, str], ProbeFacts]) -> Iterator[Check]:
    """Yield a warning for each avoided node, given tunnel probes by source and target."""
    avoiding: dict[tuple[str, str], list[str]] = {}
    for (source, target), probe in sorted(probes.items()):
        if probe.avoided or probe.encrypted_avoided:
            scope = "" if probe.avoided else " on encrypted networks"
            avoiding.setdefault((target, scope), []).append(source)
    for (target, scope), sources in avoiding.items():
        yield warning(
            "load balancing",
            f"the tasks on {target} are avoided by {', '.join(sources)}{scope}, because liveness "
            "probes went unanswered",
            f"repair the tunnel to {target}. Its tasks get connections again a few seconds later",
            "avoided",
        )
