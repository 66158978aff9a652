"""Tests of the lab's state, its names and faults."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarm.errors import InvalidArgumentError, NotFoundError
from swarmctl.lab import state as module
from swarmctl.lab.faults import PacketLoss, Partition, nft_commands
from swarmctl.lab.state import MAX_HOSTS, Host, LabState, check_host_name, load


@pytest.fixture(autouse=True)
def lab_in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_RUN", tmp_path / "run")
    monkeypatch.setattr(module, "_STATE", tmp_path / "state")


def test_saved_state_is_loaded() -> None:
    lab = LabState("lab", mtu=9000)
    lab.hosts["m1"] = Host(name="m1", role="manager", number=1, pid=7, started=9)
    lab.save()
    loaded = load("lab")
    assert (loaded.hosts, loaded.mtu) == (lab.hosts, 9000)
    assert loaded.describe()["hosts"][0]["netns"] == "lab-m1"
    assert loaded.describe()["underlay"]["subnet"] == "192.0.2.0/24"


def test_lab_that_does_not_exist() -> None:
    with pytest.raises(NotFoundError, match="swarm lab up"):
        load("lab").require("m1")


def test_host_numbers_are_reused() -> None:
    lab = LabState("lab")
    for number in range(1, MAX_HOSTS + 1):
        lab.hosts[f"h{number}"] = Host(name=f"h{number}", role="bare", number=number)
    with pytest.raises(InvalidArgumentError, match=str(MAX_HOSTS)):
        lab.next_number()
    del lab.hosts["h17"]
    assert lab.next_number() == 17


@pytest.mark.parametrize("name", ["", "M1", "1m", "underlay", "verylongname", "a-b", "../x"])
def test_invalid_host_names(name: str) -> None:
    with pytest.raises(InvalidArgumentError):
        check_host_name(name)


@pytest.mark.parametrize("name", ["", "Lab", "../lab", "averyverylongname"])
def test_invalid_lab_names(name: str) -> None:
    with pytest.raises(InvalidArgumentError):
        LabState(name)


def test_nftables_rules_of_faults() -> None:
    assert "chain" not in nft_commands([])
    partition = nft_commands([Partition(sources=("a", "b"), targets=("c",))])
    assert partition.count("add rule") == 2
    lossy = nft_commands([PacketLoss(host="a", percent=12.5)])
    assert lossy.count("numgen random mod 10000 < 1250 drop") == 2


@pytest.mark.parametrize("percent", [-1, 101, float("nan")])
def test_invalid_packet_loss(percent: float) -> None:
    with pytest.raises(InvalidArgumentError):
        PacketLoss(host="a", percent=percent)
