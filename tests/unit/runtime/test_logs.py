"""Container logs are read as conmon writes them."""

from __future__ import annotations

from pathlib import Path

import pytest

from agent.runtime.logs import LogReader, parse_line
from swarm.errors import HostError

TIME = "2026-12-17T09:11:28.961073831+00:00"


def test_lines_and_parts_of_lines(tmp_path: Path) -> None:
    path = tmp_path / "log"
    reader = LogReader(path)
    assert reader.read() == []
    path.write_bytes(f"{TIME} stdout F one\n{TIME} stderr P tw".encode())
    assert [(each.stream, each.data) for each in reader.read()] == [("stdout", b"one\n")]
    with path.open("ab") as file:
        file.write(f"o\n{TIME} stderr F \n".encode())
    entries = reader.read()
    assert [(each.stream, each.data) for each in entries] == [("stderr", b"two"), ("stderr", b"\n")]
    assert (entries[0].seconds, entries[0].nanos) == (1797498688, 961073831)
    assert reader.read() == []
    reader.close()


def test_a_log_that_was_replaced_is_read_to_its_end_first(tmp_path: Path) -> None:
    path = tmp_path / "log"
    path.write_bytes(f"{TIME} stdout F one\n".encode())
    reader = LogReader(path)
    reader.read()
    with path.open("ab") as file:
        file.write(f"{TIME} stdout F two\n".encode())
    path.rename(tmp_path / "old")
    path.write_bytes(f"{TIME} stdout F three\n".encode())
    assert [each.data for each in reader.read()] == [b"two\n", b"three\n"]
    reader.close()


@pytest.mark.parametrize("line", [b"", b"x", f"{TIME} stdout F".encode(), b"now stdout F text"])
def test_damaged_lines_are_refused(line: bytes) -> None:
    with pytest.raises(HostError, match="damaged container log"):
        parse_line(line)
