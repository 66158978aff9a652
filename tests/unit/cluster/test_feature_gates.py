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
SUBNET = model.IPAMOptions(
    configs=(model.IPAMConfig(subnet="10.5.0.0/24"), model.IPAMConfig(subnet="fd05::/64"))
)
PORT = model.PortConfig(target_port=80, published_port=8080, publish_mode=model.PublishMode.HOST)


def network(tx, labels, options=None):
    spec = model.NetworkSpec(
        annotations=model.Annotations(name="net", labels=labels),
        driver_config=model.Driver(name="overlay", options=options or {}),
        ipam=SUBNET,
        ipv6_enabled=True,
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


class Gate(NamedTuple):
    """A way to use a setting, and the feature that it needs.

    Attributes:
        use: stores an object that has the setting.
        suffix: completes the key of a family of labels.
    """

    use: Callable[..., None]
    value: str
    feature: Feature
    suffix: str = ""


GATES = {
    "overswarm.multicast": Gate(option, "swarm", Feature.MULTICAST),
    "overswarm.multicast.rate": Gate(option, "5", Feature.MULTICAST),
    "overswarm.floating": Gate(option, "10.5.0.9", Feature.FLOATING_ADDRESSES),
    "overswarm.routes": Gate(option, "192.168.0.0/24 via vpn", Feature.GATEWAYS),
    "overswarm.publish": Gate(service, "10.9.0.0/16", Feature.PUBLISH_ADDRESSES),
    "overswarm.clients": Gate(service, "none", Feature.CLIENT_LISTS),
    "overswarm.vip": Gate(service, "fd05::50", Feature.FIXED_ADDRESSES),
    "overswarm.address": Gate(service, "fd05::60", Feature.FIXED_ADDRESSES, suffix=".1"),
    "overswarm.discovery": Gate(service, "early", Feature.TASK_NAMES),
    "overswarm.srv": Gate(service, "80", Feature.TASK_NAMES, suffix=".http"),
}
"""The gate of each setting, by its key. A spec field's key is its full name in ``proto/``."""

RELEASED_UNGATED = "it was released without a gate, and a new refusal would break programs"
MANAGERS = "the managers implement it, and those of the last release do too"
PLACEMENT = "the managers keep its tasks away from Docker Swarm nodes"

UNGATED = {
    "overswarm.affinity": MANAGERS,
    "overswarm.prefer": MANAGERS,
    "overswarm.weight": MANAGERS,
    "overswarm.sticky": MANAGERS,
    "overswarm.schedule": MANAGERS,
    "overswarm.schedule.timeout": MANAGERS,
    "overswarm.schedule.paused": MANAGERS,
    "overswarm.schedule.timezone": MANAGERS,
    "overswarm.updatable": MANAGERS,
    "overswarm.policy": PLACEMENT,
    "overswarm.allow": PLACEMENT,
    "overswarm.outbound": PLACEMENT,
    "overswarm.devices": PLACEMENT,
    "overswarm.privileged": PLACEMENT,
    "overswarm.grace": "every release has it",
    "overswarm.l2": "Docker Swarm nodes bridge every network",
    "overswarm.interface-names": "Docker Swarm nodes always use Docker's names",
    "overswarm.health": "Docker Swarm nodes use their health checks, and 'swarm deploy' says so",
    "overswarm.discovery.fallback": "Docker Swarm nodes wait for health; 'swarm deploy' says so",
    "overswarm.shared-mounts": "it only lifts a refusal, which Docker does not have",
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


@pytest.mark.parametrize("hostname", ["m1", "w1"])
@pytest.mark.parametrize("key", GATES)
def test_a_node_without_the_feature_prevents_the_setting(replicas, key, hostname):
    with refused(key, hostname):
        use(replicas, key, lacking_on=hostname)
