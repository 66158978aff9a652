"""Stores runs, so that they can be reused, and judged again after a rule has changed."""

from __future__ import annotations

import hashlib
import json
from dataclasses import asdict, dataclass
from pathlib import Path

from conformance.histories.model import History, Observation, Run, Task


@dataclass(frozen=True)
class Archive:
    """The runs of one implementation, with a file for each history and a line for each run."""

    folder: Path

    def add(self, history: History, run: Run) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        with self._path(history).open("a") as file:
            print(json.dumps(list(map(asdict, run))), file=file)

    def runs(self, history: History) -> list[Run]:
        path = self._path(history)
        # Another thread may be writing the last line.
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [list(map(_observation, json.loads(line))) for line in lines]

    def _path(self, history: History) -> Path:
        """Return a file name that changes if the generator gives the seed another history."""
        digest = hashlib.sha256(json.dumps(asdict(history)).encode()).hexdigest()
        return self.folder / f"{history.seed}-{digest[:8]}.jsonl"


def _observation(fields: dict) -> Observation:
    return Observation(**fields | {"tasks": [Task(**task) for task in fields["tasks"]]})
