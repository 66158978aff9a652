"""VNIs below 4096, which users can choose, but which managers before 0.11 cannot store."""

import time

import pytest
from support.docker.docker_files import network, state_of

from manager.cluster.networks import create_network
from manager.migrate.convert import convert
from manager.rpc.compat_nodes import check_can_read_log
from manager.store import Store, vnis_of
from swarm.contract import AGENT_VERSION_LABEL, VNI_OPTION
from swarm.errors import PreconditionError
from swarm.model import (
    Annotations,
    Driver,
    EngineDescription,
    NetworkSpec,
    Node,
    NodeDescription,
    NodeRole,
)


def create(replicas, name, vni=""):
    driver = Driver(name="overlay", options={VNI_OPTION: vni} if vni else {})
    spec = NetworkSpec(annotations=Annotations(name=name), driver_config=driver)
    replicas.transact(lambda tx: create_network(tx, spec, network_id=name))
    return vnis_of(replicas.view.networks.require(name).driver_state)


def add_old_node(replicas, role):
    engine = EngineDescription(labels={AGENT_VERSION_LABEL: "0.10.0"})
    node = Node(id="old", role=role, description=NodeDescription(hostname="old", engine=engine))
    replicas.transact(lambda tx: tx.create(node))


@pytest.mark.parametrize("vni", [2, 4095])
def test_a_low_vni_keeps_out_older_managers_but_not_workers(replicas, vni):
    add_old_node(replicas, NodeRole.WORKER)
    assert create(replicas, "low", str(vni)) == (vni,)
    assert create(replicas, "automatic") >= (4096,)
    with pytest.raises(PreconditionError, match="need the current release"):
        check_can_read_log(replicas.view, "0.10.0")


def test_a_low_vni_is_refused_beside_an_older_manager(replicas):
    add_old_node(replicas, NodeRole.MANAGER)
    with pytest.raises(PreconditionError, match=r"below 4096 .*old runs Overswarm 0\.10\.0"):
        create(replicas, "low", "257")
    assert create(replicas, "high", "5000") == (5000,)
    check_can_read_log(replicas.view, "0.10.0")


def test_a_migrated_network_keeps_its_low_vni():
    blue = network("blue", driver_config={"name": "overlay", "options": {VNI_OPTION: "257"}})
    blue.driver_state.options[VNI_OPTION] = "257"
    result = convert(state_of(blue), time.time_ns())
    assert result.findings == []
    store = Store(clock_ns=lambda: 0)
    store.restore(result.state.index, result.state.snapshot)
    assert vnis_of(store.view.networks.require("blue").driver_state) == (257,)
    with pytest.raises(PreconditionError, match="need the current release"):
        check_can_read_log(store.view, "0.10.0")
