"""Saves the highest log index that this manager has applied.

A log that ends before this index shows that etcd was restored from a backup, even if the manager
was not running at the time.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import structlog

from swarm.errors import HostError
from swarm.util.disk import on_disk
from swarm.util.files import replace_file

SAVE_SECONDS: Final = 1.0
"""Minimum interval between two writes of the file."""

log = structlog.get_logger(__name__)


class HighestIndexFile:
    """A file with a log's ID and an index. It is not synced, so it may be behind or damaged."""

    def __init__(self, directory: Path, log_id: str) -> None:
        self._path = directory / "etcd-index"
        self._log_id = log_id
        self._saved = 0

    async def load(self) -> int:
        """Return the saved index, or 0 if there is none for this log."""
        try:
            log_id, index = (await on_disk(self._path.read_text)).split()
            self._saved = int(index) if log_id == self._log_id else 0
        except FileNotFoundError:
            pass
        except (OSError, ValueError) as error:
            log.warning("log.index_unreadable", path=str(self._path), detail=str(error))
        return self._saved

    async def save(self, index: int) -> None:
        """Save an index if it is higher than the last one."""
        if index <= self._saved:
            return
        self._saved = index
        try:
            await on_disk(replace_file, self._path, f"{self._log_id} {index}\n".encode())
        except HostError as error:
            log.warning("log.index_not_saved", detail=str(error))
