"""The client of the daemon's local API."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Never

import pytest

from swarm.api.overswarm.v1 import diagnostics_pb2
from swarm.client import connect


def test_an_interrupt_at_the_start_of_a_stream(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It must end the command, although gRPC's channel cannot be closed any more."""

    def interrupt(_: threading.Thread) -> Never:
        monkeypatch.undo()
        raise KeyboardInterrupt

    def start_stream() -> None:
        with connect(f"unix://{tmp_path}/swarm.sock") as client:
            monkeypatch.setattr(threading.Thread, "start", interrupt)  # gRPC's, for its streams
            client.diagnostics.Ask(diagnostics_pb2.AskRequest())

    with pytest.raises(KeyboardInterrupt):
        start_stream()
