"""Has nodes connect to each other's TCP ports."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from swarm.reports.facts import ConnectQuestion, Question, Target
from swarmctl.diagnose.health.cluster_facts import Connection
from swarmctl.diagnose.nodes import Answer, Nodes

RETRIES: Final = 3
"""Number of simultaneous attempts that follow a failure, which load or loss may have caused."""


class ConnectionTests:
    """Starts the tests. ``targets`` has each source's targets with their nodes, all by node ID."""

    def __init__(self, nodes: Nodes, targets: Mapping[str, Sequence[tuple[str, Target]]]) -> None:
        self._nodes = nodes
        self._targets = targets
        self._calls = {
            source: self._ask(source, (target for _, target in wanted))
            for source, wanted in targets.items()
        }

    def results(self) -> list[Connection]:
        """Wait for the tests, and repeat those that have failed."""
        tests: dict[tuple[str, str, Target], str] = {}
        retries = []
        for source, call in self._calls.items():
            failed = []
            for answer in call:
                results = answer.facts.connections
                for (node_id, target), result in zip(self._targets[source], results, strict=False):
                    tests[source, node_id, target] = result.error
                    if result.error:
                        failed += [(source, node_id, target)] * RETRIES
            if failed:
                retries.append((failed, self._ask(source, (target for *_, target in failed))))
        for failed, call in retries:
            for answer in call:
                for key, result in zip(failed, answer.facts.connections, strict=False):
                    if not result.error:
                        tests[key] = ""
        name = self._nodes.name
        return [
            Connection(source=name(source), target=name(node_id), port=target.port, error=error)
            for (source, node_id, target), error in tests.items()
        ]

    def _ask(self, source: str, targets: Iterable[Target]) -> Iterator[Answer]:
        return self._nodes.ask(Question(connect=ConnectQuestion(targets=tuple(targets))), source)
