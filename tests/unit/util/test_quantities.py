"""A duration or size means the same wherever a user writes it."""

from __future__ import annotations

import time

import click
import pytest

from agent import config
from swarm.contract import TIMEOUT_LABEL
from swarm.errors import InvalidArgumentError
from swarm.settings.label_values import parse_time_limit
from swarm.util.durations import DAY, HOUR, MINUTE, SECOND, parse_duration
from swarm.util.sizes import MAX_SIZE, parse_size, show_binary_size, show_size
from swarmctl.cli.deploy.compose_forms import complete
from swarmctl.cli.parsing.options import DURATION, SIZE, parse_time
from swarmctl.deploy import pull_policy, values
from swarmctl.deploy.model import Report
from swarmctl.deploy.mounts import _tmpfs
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.networking.network_filters import until

REFUSALS = (InvalidArgumentError, click.BadParameter, RefusedError)

DURATION_READERS = {
    "flag": lambda text: DURATION.convert(text, None, None),
    "since": lambda text: -parse_time(text),
    "until": lambda text: round(-until([text]) * SECOND),
    "label": lambda text: parse_time_limit(TIMEOUT_LABEL, text),
    "compose": lambda text: values.duration(text).ToNanoseconds(),
    "pull_policy": lambda text: round(
        pull_policy.period_of({"pull_policy": f"every_{text}"}) * SECOND
    ),
}


def shm_size_of_compose_2_24(text):
    project = {"services": {"web": {"shm_size": text}}}
    complete(project, ["web"], lambda *_: {})
    return project["services"]["web"]["shm_size"]


SIZE_READERS = {
    "flag": lambda text: SIZE.convert(text, None, None),
    "tmpfs": lambda text: _tmpfs(f"/tmp:size={text}", Report()).tmpfs_options.size_bytes,
    "compose": shm_size_of_compose_2_24,
}


@pytest.fixture(params=DURATION_READERS)
def read_duration(request, monkeypatch):
    """Return a reader of durations. Those that count back from now do so from the epoch."""

    def read(text):
        with monkeypatch.context() as patch:
            patch.setattr(time, "time", float)
            patch.setattr(time, "time_ns", int)
            return DURATION_READERS[request.param](text)

    return read


def test_durations_have_gos_meaning(read_duration):
    expected = {
        "500us": 500_000,
        "500\u00b5s": 500_000,
        "500\u03bcs": 500_000,
        "7ns": 7,
        "1.9ns": 1,
        "500ms": SECOND // 2,
        "1.5s": 1_500_000_000,
        ".5m": 30 * SECOND,
        "+1.m": MINUTE,
        "1h30m": 90 * MINUTE,
        "2160h0m0s": 90 * DAY,
        "1h1m1s1ms1us1ns": 3_661_001_001_001,
    }
    assert {text: read_duration(text) for text in expected} == expected


def test_what_go_refuses_is_refused(read_duration):
    texts = ("", "h", ".s", "1.2.3s", "1 s", "1S", "1y", "1sec", "1h30", "1h-1m", "--1s", "\u0661s")
    for text in (*texts, "9" * 5000 + "s", "1s" * 5000 + "!"):
        with pytest.raises(REFUSALS, match="duration such as"):
            read_duration(text)


def test_the_daemons_lease_is_a_duration_too(tmp_path):
    (tmp_path / "file").write_text('stop-lease = ".5m30s500000us"')
    assert list(config.read_file(tmp_path / "file").values()) == [60.5]


@pytest.mark.parametrize(
    ("reader", "text"),
    [
        ("flag", "-1s"),
        ("compose", "-1s"),
        ("compose", "2562048h"),
        ("label", "-1s"),
        ("label", "0"),
    ],
)
def test_each_reader_has_its_own_range(reader, text):
    with pytest.raises(REFUSALS, match=r"negative|positive"):
        DURATION_READERS[reader](text)


def test_a_stored_label_may_exceed_64_bits():
    assert parse_time_limit(TIMEOUT_LABEL, "999999999h") == 999_999_999 * HOUR


def test_zero_needs_no_unit_but_is_a_unix_time_in_filters():
    assert parse_duration("0") == until(["0"]) == parse_time("0") == 0


def test_only_a_pull_policy_has_days_and_weeks():
    assert DURATION_READERS["pull_policy"]("1w2d3h") == 9 * DAY + 3 * HOUR
    with pytest.raises(InvalidArgumentError, match="not a duration"):
        parse_duration("1d")


@pytest.mark.parametrize("reader", SIZE_READERS)
def test_sizes_have_dockers_meaning(reader):
    read = SIZE_READERS[reader]
    expected = {"0": 0, "512": 512, "512b": 512, "2k": 2048, "1.5M": 3 << 19, "1p": 1 << 50}
    expected |= dict.fromkeys(("1g", "1gb", "1GiB", "1Gi", "1 GB"), 1 << 30)
    assert {text: read(text) for text in expected} == expected
    for text in ("", "m", "-2", "1x", "1gg", "1ib", "1e3", "50%", "1\u212a"):
        with pytest.raises(REFUSALS, match="not a size"):
            read(text)


def test_a_size_fits_a_spec():
    assert parse_size(str(MAX_SIZE)) == MAX_SIZE
    with pytest.raises(InvalidArgumentError, match="too large"):
        parse_size("8192p")


@pytest.mark.parametrize(
    ("size", "decimal", "binary"),
    [(0, "0B", "0B"), (999_600, "1MB", "976.2KiB"), (49_200_000, "49.2MB", "46.92MiB")],
)
def test_sizes_are_shown_as_in_docker(size, decimal, binary):
    assert (show_size(size), show_binary_size(size)) == (decimal, binary)
