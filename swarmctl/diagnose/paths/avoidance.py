"""Reports the nodes whose tasks other nodes avoid. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from swarm.reports.facts import ProbeFacts
from swarmctl.diagnose.check import Check, warning


def judge_avoidance(probes: Mapping[tuple[str, str], ProbeFacts]) -> Iterator[Check]:
    """Yield warnings about avoided nodes, given tunnel probes by source and target."""
    avoiding: dict[tuple[str, str], list[str]] = {}
    for (source, target), probe in sorted(probes.items()):
        if probe.avoided or probe.encrypted_avoided:
            scope = "" if probe.avoided else " on encrypted networks"
            avoiding.setdefault((target, scope), []).append(source)
    # An isolated node avoids all others, which is one finding.
    grouped: dict[str, list[str]] = {}
    for (target, scope), sources in avoiding.items():
        grouped.setdefault(", ".join(sources) + scope, []).append(target)
    for avoiders, targets in grouped.items():
        yield warning(
            "load balancing",
            f"the tasks on {', '.join(targets)} are avoided by {avoiders}, because liveness "
            "probes went unanswered",
            "repair the tunnels between these nodes. The tasks get connections again a few "
            "seconds later",
            "avoided",
        )
