"""The cluster's default for encryption, and what the doctor reports about unencrypted networks."""

import pytest

from manager.cluster.default_encryption import keep_encryption_setting
from manager.cluster.ingress import create_first_ingress
from manager.cluster.network_spec import is_encrypted
from manager.cluster.networks import create_network
from swarm import model
from swarm.contract import ENCRYPT_NETWORKS_LABEL
from swarm.errors import InvalidArgumentError
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.unencrypted import judge_unencrypted_traffic


def cluster_spec(value=None):
    labels = {} if value is None else {ENCRYPT_NETWORKS_LABEL: value}
    return model.ClusterSpec(annotations=model.Annotations(name="default", labels=labels))


def turn_on(replicas):
    replicas.transact(lambda tx: tx.create(model.Cluster(id="c", spec=cluster_spec("true"))))


def create(replicas, name, driver=None):
    spec = model.NetworkSpec(annotations=model.Annotations(name=name), driver_config=driver)
    replicas.transact(lambda tx: create_network(tx, spec, network_id=name))
    return replicas.view.networks.require(name)


def faults(replicas, **facts):
    facts = ClusterFacts(networks=list(replicas.view.networks), now=0, **facts)
    return [check.fault for check in judge_unencrypted_traffic(facts)]


@pytest.mark.parametrize(
    ("driver", "expected"),
    [
        (None, True),
        (model.Driver(name="overlay"), True),
        (model.Driver(name="overlay", options={"Encrypted": "false"}), False),
        (model.Driver(name="bridge"), False),
    ],
)
def test_the_default_applies_to_new_overlay_networks(replicas, driver, expected):
    assert not is_encrypted(create(replicas, "earlier"))
    turn_on(replicas)
    assert is_encrypted(create(replicas, "later", driver)) == expected
    assert faults(replicas, encrypts_networks=True) == ["unencrypted-network"]


def test_only_an_explicit_value_turns_the_default_off():
    current = cluster_spec("true")
    assert keep_encryption_setting(current, cluster_spec()) == current
    assert keep_encryption_setting(current, cluster_spec("false")) == cluster_spec("false")
    with pytest.raises(InvalidArgumentError, match="true or false"):
        keep_encryption_setting(current, cluster_spec("always"))


@pytest.mark.parametrize(
    ("by_default", "mode", "expected"),
    [
        (False, model.PublishMode.INGRESS, ["unencrypted-ingress"]),
        (False, model.PublishMode.HOST, []),
        (True, model.PublishMode.INGRESS, []),
    ],
)
def test_the_doctor_names_ports_that_bypass_encryption(replicas, by_default, mode, expected):
    if by_default:
        turn_on(replicas)
    replicas.transact(lambda tx: create_first_ingress(tx, "ingress", routes="", ipv6=False))
    create(replicas, "secret", model.Driver(name="overlay", options={"encrypted": ""}))
    task = model.TaskSpec(networks=(model.NetworkAttachmentConfig(target="secret"),))
    port = model.PortConfig(published_port=80, publish_mode=mode)
    service = model.Service(
        spec=model.ServiceSpec(task=task), endpoint=model.Endpoint(ports=(port,))
    )
    assert faults(replicas, services={"web": service}) == expected
