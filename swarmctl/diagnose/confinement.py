"""Reports containers that can access the host's disks. This module does no I/O.

Compatibility with 0.3 and earlier: containers that they created keep their weaker isolation.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping

from swarm.reports.facts import NodeFacts
from swarmctl.diagnose.check import Check, warning


def judge_confinement(answers: Mapping[str, NodeFacts]) -> Iterator[Check]:
    """Yield a warning for each weakly isolated container. ``answers`` is keyed by host name."""
    for node, facts in answers.items():
        for container, service in sorted(facts.unconfined.items()):
            if service:
                remedy = f"swarm service update --force {shlex.quote(service)}"
            else:
                # Compatibility with 0.5: that node may not have the "process" command yet.
                remedy = (
                    f"on {node}, save its files, run 'swarm rm -f {shlex.quote(container)}', "
                    "and start it again"
                )
            yield warning(
                "confinement",
                f"container {container} on {node} was created before release 0.4.0, "
                "so root in it can read and write the host's disks",
                remedy,
            )
