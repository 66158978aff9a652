"""Every setting has a feature gate: managers refuse it while a node would silently ignore it.

A new label, network option or spec field fails these tests until it has a row in ``GATES``, or a
reason in ``UNGATED``. See ``docs/internals/adding-a-feature.md``.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

import pytest
from compat import surface
from support.managers.scheduling.services import labelled, make_spec

from manager.cluster.file_versions import update_file
from manager.cluster.networks import create_network
from manager.cluster.services import create_service
from swarm import model
from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import AGENT_VERSION_LABEL
from swarm.errors import PreconditionError
from swarm.features import FEATURES_LABEL, Feature
from swarm.release import version
from swarm.settings.labels import SETTINGS

RELEASED = set(surface.RECORDED.read_text().splitlines())
SUBNET = model.IPAMOptions(configs=(model.IPAMConfig(subnet="10.5.0.0/24"),))
NIGHTLY = {"overswarm.schedule": "0 3 * * *"}
PORT = model.PortConfig(target_port=80, published_port=8080, publish_mode=model.PublishMode.HOST)


def network(tx, labels, options=None):
    spec = model.NetworkSpec(
        annotations=model.Annotations(name="net", labels=labels),
        driver_config=model.Driver(name="overlay", options=options or {}),
        ipam=SUBNET,
    )
    create_network(tx, spec, network_id="net")


def option(tx, options):
    network(tx, {}, options)


def service(tx, labels):
    network(tx, {})
    spec = labelled(make_spec("web"), labels)
    task = replace(spec.task, networks=(model.NetworkAttachmentConfig(target="net"),))
    spec = replace(spec, task=task, endpoint=model.EndpointSpec(ports=(PORT,)))
    create_service(tx, spec, service_id="web")


def job(tx, labels):
    create_service(tx, labelled(make_spec("web", "job"), NIGHTLY | labels), service_id="web")


def config(tx, labels):
    spec = labelled(model.ConfigSpec(annotations=model.Annotations(name="conf")), labels)
    stored = tx.create(model.Config(id="c", spec=replace(spec, data=b"old")))
    update_file(tx, stored, replace(spec, data=b"new"), new_id="d")


class Gate(NamedTuple):
    """A way to use a setting, and the feature that it needs.

    Attributes:
        use: stores an object that has the setting.
        on_workers: whether workers need the feature too. Otherwise only managers do, because they
            implement the setting, or keep its tasks away from workers that lack it.
        suffix: completes the key of a family of labels.
    """

    use: Callable[..., None]
    value: str
    feature: Feature
    on_workers: bool = True
    suffix: str = ""


GATES = {
    "overswarm.multicast": Gate(option, "swarm", Feature.MULTICAST),
    "overswarm.multicast.rate": Gate(option, "5", Feature.MULTICAST),
    "overswarm.floating": Gate(option, "10.5.0.9", Feature.FLOATING_ADDRESSES),
    "overswarm.routes": Gate(option, "192.168.0.0/24 via vpn", Feature.GATEWAYS),
    "overswarm.l2": Gate(option, "true", Feature.BRIDGED_NETWORKS, on_workers=False),
    "overswarm.policy": Gate(network, "enforce", Feature.POLICY, on_workers=False),
    "overswarm.outbound": Gate(service, "none", Feature.POLICY, on_workers=False),
    "overswarm.publish": Gate(service, "10.9.0.0/16", Feature.PUBLISH_ADDRESSES),
    "overswarm.clients": Gate(service, "none", Feature.CLIENT_LISTS),
    "overswarm.vip": Gate(service, "10.5.0.50", Feature.FIXED_ADDRESSES),
    "overswarm.address": Gate(service, "10.5.0.60", Feature.FIXED_ADDRESSES, suffix=".1"),
    "overswarm.discovery": Gate(service, "early", Feature.TASK_NAMES),
    "overswarm.interface-names": Gate(service, "docker", Feature.INTERFACE_NAMES),
    "overswarm.srv": Gate(service, "80", Feature.TASK_NAMES, suffix=".http"),
    "overswarm.sticky": Gate(service, "true", Feature.SCHEDULING, on_workers=False),
    "overswarm.devices": Gate(service, "/dev/fuse", Feature.SCHEDULING, on_workers=False),
    "overswarm.privileged": Gate(service, "true", Feature.SCHEDULING, on_workers=False),
    "overswarm.schedule": Gate(job, "0 4 * * *", Feature.SCHEDULING, on_workers=False),
    "overswarm.schedule.timeout": Gate(job, "1h", Feature.JOB_CONTROLS, on_workers=False),
    "overswarm.schedule.paused": Gate(job, "true", Feature.JOB_CONTROLS, on_workers=False),
    "overswarm.updatable": Gate(config, "true", Feature.SCHEDULING, on_workers=False),
}
"""The gate of each setting, by its key. A spec field's key is its full name in ``proto/``."""

RELEASED_UNGATED = "it was released without a gate, and a new refusal would break programs"

UNGATED = {
    "overswarm.affinity": "every release has it",
    "overswarm.prefer": "every release has it",
    "overswarm.weight": "every release has it",
    "overswarm.grace": "every release has it",
    "overswarm.allow": "it has no effect without overswarm.policy, which is as old",
    "overswarm.schedule.timezone": "it has no effect without overswarm.schedule, which is as old",
    "overswarm.health": "older nodes use Swarm's health checks, and 'swarm deploy' says so",
    "overswarm.discovery.fallback": "older nodes wait for health, and 'swarm deploy' says so",
    "overswarm.shared-mounts": "it only lifts a refusal, which older nodes do not have",
    "overswarm.private-files": "only swarm deploy reads it, and checks the nodes",
    "overswarm.discard-images": "it only skips a wait",
    "overswarm.scheduler": RELEASED_UNGATED,
    "overswarm.encrypt-networks": RELEASED_UNGATED,
}
"""Why the remaining settings have no gate."""


def unreleased_spec_fields():
    """Return the full names of the fields in specs, at any depth, that no release has."""
    messages = list(specs_pb2.DESCRIPTOR.message_types_by_name.values())
    fields = set()
    for message in messages:
        for field in () if message.GetOptions().map_entry else message.fields:
            name = f"proto {message.full_name} {field.number} {field.name} "
            if not any(item.startswith(name) for item in RELEASED):
                fields.add(field.full_name)
            inner = field.message_type
            if inner and inner not in messages and not inner.full_name.startswith("google."):
                messages.append(inner)
    return fields


def use(replicas, key, *, lacking_on):
    """Use a setting in a swarm where the node named ``lacking_on`` lacks only its feature."""
    gate = GATES[key]
    for name, role in (("m1", model.NodeRole.MANAGER), ("w1", model.NodeRole.WORKER)):
        features = set(Feature) - ({gate.feature} if name == lacking_on else set())
        labels = {AGENT_VERSION_LABEL: version(), FEATURES_LABEL: ",".join(features)}
        engine = model.EngineDescription(labels=labels)
        node = model.Node(
            id=name,
            role=role,
            spec=model.NodeSpec(desired_role=role),
            description=model.NodeDescription(hostname=name, engine=engine),
        )
        replicas.transact(lambda tx, node=node: tx.create(node))
    replicas.transact(lambda tx: gate.use(tx, {key + gate.suffix: gate.value}))


def refused(key, hostname):
    setting = key + GATES[key].suffix
    return pytest.raises(PreconditionError, match=rf"{setting} is not supported .*\({hostname} ")


def test_every_setting_has_a_gate_or_a_reason():
    settings = {label.key for label in SETTINGS} | unreleased_spec_fields()
    assert sorted([*GATES, *UNGATED]) == sorted(settings)


def test_a_new_setting_needs_a_new_feature():
    """Nodes of the last release report all of its features, but do not know the setting."""
    new = {key: gate for key, gate in GATES.items() if f"label {key}" not in RELEASED}
    assert [key for key, gate in new.items() if f"feature {gate.feature}" in RELEASED] == []


@pytest.mark.parametrize("key", GATES)
def test_a_manager_without_the_feature_prevents_the_setting(replicas, key):
    with refused(key, "m1"):
        use(replicas, key, lacking_on="m1")


@pytest.mark.parametrize("key", GATES)
def test_a_worker_without_the_feature_prevents_only_settings_for_all_nodes(replicas, key):
    if GATES[key].on_workers:
        with refused(key, "w1"):
            use(replicas, key, lacking_on="w1")
    else:
        use(replicas, key, lacking_on="w1")
