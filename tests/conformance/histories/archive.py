"""Stores runs, so that they can be reused, and judged again after a rule has changed."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Protocol

from conformance.histories.model import Observation, Task


class History(Protocol):
    """A dataclass that describes a history of any kind."""

    seed: int


def _observation(fields: dict) -> Observation:
    return Observation(**fields | {"tasks": [Task(**task) for task in fields["tasks"]]})


@dataclass(frozen=True)
class Archive:
    """The runs of one implementation, with a file for each history and a line for each run."""

    folder: Path
    decode: Callable[[dict], Any] = _observation
    """Restores a step's result from its fields; by default, that of a service's history."""

    def add(self, history: History, run: Sequence[Any]) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        with self._path(history).open("a") as file:
            print(json.dumps(list(map(asdict, run))), file=file)

    def runs(self, history: History) -> list[list[Any]]:
        path = self._path(history)
        # Another thread may be writing the last line.
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [list(map(self.decode, json.loads(line))) for line in lines]

    def _path(self, history: History) -> Path:
        """Return a file name that changes if the generator gives the seed another history."""
        digest = hashlib.sha256(json.dumps(asdict(history)).encode()).hexdigest()
        return self.folder / f"{history.seed}-{digest[:8]}.jsonl"
