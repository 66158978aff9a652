"""VNIs below 4096, which users can choose."""

import time

import pytest
from support.docker.docker_files import network, state_of

from manager.cluster.networks import create_network
from manager.migrate.convert import convert
from manager.store import Store, vnis_of
from swarm.contract import VNI_OPTION
from swarm.model import (
    Annotations,
    Driver,
    NetworkSpec,
)


def create(replicas, name, vni=""):
    driver = Driver(name="overlay", options={VNI_OPTION: vni} if vni else {})
    spec = NetworkSpec(annotations=Annotations(name=name), driver_config=driver)
    replicas.transact(lambda tx: create_network(tx, spec, network_id=name))
    return vnis_of(replicas.view.networks.require(name).driver_state)


@pytest.mark.parametrize("vni", [2, 4095])
def test_a_low_vni_does_not_change_the_automatic_ones(replicas, vni):
    assert create(replicas, "low", str(vni)) == (vni,)
    assert create(replicas, "automatic") >= (4096,)


def test_a_migrated_network_keeps_its_low_vni():
    blue = network("blue", driver_config={"name": "overlay", "options": {VNI_OPTION: "257"}})
    blue.driver_state.options[VNI_OPTION] = "257"
    result = convert(state_of(blue), time.time_ns())
    assert result.findings == []
    store = Store(clock_ns=lambda: 0)
    store.restore(result.state.index, result.state.snapshot)
    assert vnis_of(store.view.networks.require("blue").driver_state) == (257,)
