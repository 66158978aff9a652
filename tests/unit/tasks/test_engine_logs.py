"""Logs as Docker and Podman send them."""

from __future__ import annotations

import pytest

from agent.runtime.logs import LogLine
from agent.tasks.engine_logs import MAX_LINE, PART_BYTES, read_lines
from swarm.docker.frames import frame

NOON = 1767268800  # 2026-01-01T12:00:00Z


async def parse(data: bytes, *, step: int = 1, tty: bool = False, details: bool = False):
    async def chunks():
        for start in range(0, len(data), step):
            yield data[start : start + step]

    return [
        line async for lines in read_lines(chunks(), tty=tty, details=details) for line in lines
    ]


@pytest.mark.parametrize(
    ("time", "nanos"),
    [
        (b"2026-01-01T12:00:00.123456789Z", 123456789),
        (b"2026-01-01T13:00:00.25+01:00", 250000000),
        (b"2026-01-01T06:30:00-05:30", 0),
    ],
)
async def test_times_in_any_zone(time: bytes, nanos: int) -> None:
    lines = await parse(frame("stderr", time + b" a b\n"))
    assert lines == [LogLine("stderr", NOON, nanos, b"a b\n")]


@pytest.mark.parametrize("step", [1, 7, 1000])
async def test_details_and_lines_without_a_time(step: int) -> None:
    data = (
        frame("stdout", b"2026-01-01T12:00:00Z tier=a%2Cb,x= one\n")
        + frame("stdout", b"2026-01-01T12:00:00Z   two\n")
        + frame("stdout", b"Error grabbing logs\n")
    )
    assert await parse(data, step=step, details=True) == [
        LogLine("stdout", NOON, 0, b"one\n", (("tier", "a,b"), ("x", ""))),
        LogLine("stdout", NOON, 0, b" two\n"),
        LogLine("stdout", NOON, 0, b"Error grabbing logs\n"),
    ]


async def test_lines_of_the_same_second() -> None:
    lines = (
        ("stdout", b"00.000000001Z a=1 one\n"),
        ("stderr", b"00.000000002Z a=1 two\n"),
        ("stdout", b"00.000000003Z a=12 three\n"),
        ("stdout", b"00.0000000x4Z a=12 four\n"),
        ("stdout", b"00.000000005Z a=12 "),
        ("stdout", b"01.000000006Z a=12 six\n"),
    )
    data = b"".join(frame(stream, b"2026-01-01T12:00:" + rest) for stream, rest in lines)
    assert await parse(data, details=True) == [
        LogLine("stdout", NOON, 1, b"one\n", (("a", "1"),)),
        LogLine("stderr", NOON, 2, b"two\n", (("a", "1"),)),
        LogLine("stdout", NOON, 3, b"three\n", (("a", "12"),)),
        LogLine("stdout", NOON, 3, b"2026-01-01T12:00:00.0000000x4Z a=12 four\n"),
        LogLine("stdout", NOON, 5, b"", (("a", "12"),)),
        LogLine("stdout", NOON + 1, 6, b"six\n", (("a", "12"),)),
    ]


async def test_a_terminal_has_no_frames_and_its_lines_are_limited() -> None:
    long = b"x" * 3 * MAX_LINE
    data = b"2026-01-01T12:00:00Z one\r\n2026-01-01T12:00:00Z " + long
    first, *others = await parse(data, step=1 << 16, tty=True)
    assert first.data == b"one\r\n"
    assert b"".join(line.data for line in others) == long
    assert max(len(line.data) for line in others) <= MAX_LINE + (1 << 16)


@pytest.mark.parametrize("step", [13, 1 << 14, 1 << 20])
@pytest.mark.parametrize("end", [b"\n", b"rest\r\n", b"no line break"])
async def test_the_parts_of_a_long_line_on_a_terminal(step, end):
    parts = [b"x" * PART_BYTES, b"2026-01-01T12:00:00.000000002Z ".ljust(PART_BYTES), end]
    data = b"".join(b"2026-01-01T12:00:00.000000001Z a=1 " + part for part in parts)
    assert await parse(data, step=step, tty=True, details=True) == [
        LogLine("stdout", NOON, 1, part, (("a", "1"),)) for part in parts
    ]
