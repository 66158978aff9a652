"""Validates network policies, and checks which nodes can enforce them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace

from manager.cluster.endpoints import needs_ingress
from manager.cluster.features import MAX_NAMED, lacks
from manager.cluster.network_spec import MAX_LABEL_BYTES, MAX_LABELS, is_local
from manager.store import Transaction, holds_addresses, name_of
from swarm.errors import InvalidArgumentError, PreconditionError
from swarm.features import Feature
from swarm.model import (
    Network,
    Node,
    NodeDescription,
    ServiceSpec,
    Task,
)
from swarm.settings import bridging, ineffective_labels, policy
from swarm.settings.labels import Place, check_values
from swarm.settings.policy import Mode


def check_service_policy(spec: ServiceSpec, networks: Iterable[Network]) -> None:
    """Validate a service's policy labels against the networks that it uses."""
    policy.check_labels(spec.annotations.labels)
    if policy.OUTBOUND in spec.annotations.labels:
        attached = list(networks)
        has_local_network = any(is_local(network.spec) for network in attached)
        has_any_network = bool(attached) or needs_ingress(spec)
        if has_local_network or not has_any_network:
            raise InvalidArgumentError(
                f"label {policy.OUTBOUND} needs a service that is on overlay networks only:"
                " attach it to one, and to no host, bridge or macvlan network"
            )


def is_limited(spec: ServiceSpec) -> bool:
    """Return whether a service has outbound rules."""
    return policy.OUTBOUND in spec.annotations.labels


def escapes_limits(spec: ServiceSpec, task: Task) -> bool:
    """Return whether a task predates its service's outbound rules, and so can bypass them."""
    return is_limited(spec) and policy.OUTBOUND not in task.service_annotations.labels


def why_unfit(
    description: NodeDescription | None,
    networks: Collection[Network],
    spec: ServiceSpec | None = None,
) -> str:
    """Return why a node cannot enforce the policies of ``networks``, or the rules in ``spec``.

    The result is an empty string if it can.
    """
    settings = [
        f"the policy of network {network.spec.annotations.name}"
        for network in networks
        if policy.mode_of(network.spec.annotations.labels) is Mode.ENFORCE
    ]
    if spec is not None and is_limited(spec):
        settings.append("outbound rules")
    if settings:
        reason = lacks(description, Feature.POLICY)
        if reason:
            return f"{reason}, which cannot enforce {settings[0]}"
    return ""


def check_node_policy(network: Network, node: Node) -> None:
    """Check that a node can carry a network and its policy for a standalone container."""
    if reason := why_unfit(node.description, [network]):
        raise PreconditionError(
            f"node {name_of(node) or node.id} {reason}: start the container on an Overswarm node"
        )


def set_policy(tx: Transaction, network_id: str, mode: str, targets: Mapping[str, str]) -> Network:
    """Change the policy of a network, which may be in use.

    Args:
        tx: the transaction.
        network_id: the ID of an overlay network.
        mode: the new mode, or empty to keep the current one.
        targets: rules by container name or prefix; an empty value removes them.
    """
    network = tx.networks.require(network_id)
    name = network.spec.annotations.name
    labels = dict(network.spec.annotations.labels)
    if is_local(network.spec) or network.spec.ingress:
        raise InvalidArgumentError(
            f"network {name} cannot have a policy:"
            " use an overlay network other than the ingress network"
        )
    if mode:
        labels[policy.MODE] = mode
    for target, text in targets.items():
        key = f"{policy.ALLOW}.{target}"
        if text:
            labels[key] = text
        elif labels.pop(key, None) is None:
            raise InvalidArgumentError(f"network {name} has no rules for {target!r:.80}")
    spec = replace(network.spec, annotations=replace(network.spec.annotations, labels=labels))
    check_values(labels, Place.NETWORK, network.spec.annotations.labels)
    bridging.check_spec(spec)
    size = sum(len(key.encode()) + len(value.encode()) for key, value in labels.items())
    if len(labels) > MAX_LABELS or size > MAX_LABEL_BYTES:
        raise InvalidArgumentError(
            f"a network has at most {MAX_LABELS} labels of {MAX_LABEL_BYTES} bytes in total: remove"
            " the rules of containers that no longer exist"
        )
    if any(targets.values()):
        ineffective_labels.check_mode(spec)
    if mode == Mode.ENFORCE:
        _check_nodes_in_use(tx, network)
    return tx.update(replace(network, spec=spec))


def _check_nodes_in_use(tx: Transaction, network: Network) -> None:
    used = {task.node_id for task in tx.tasks.by_network(network.id) if holds_addresses(task)}
    if nodes := _lacking(tx, used, Feature.POLICY):
        raise PreconditionError(
            f"network {network.spec.annotations.name} has containers on nodes that cannot enforce a"
            f" policy ({nodes}): move them to Overswarm nodes first"
        )


def _lacking(tx: Transaction, node_ids: Iterable[str], feature: Feature) -> str:
    """List the nodes that lack a feature, for an error message. Empty if all have it."""
    reasons = []
    for node in filter(None, map(tx.nodes.get, node_ids)):
        reason = lacks(node.description, feature)
        if reason:
            reasons.append(f"{name_of(node) or node.id} {reason}")
    reasons.sort()
    more = f", and {len(reasons) - MAX_NAMED} more" if len(reasons) > MAX_NAMED else ""
    return ", ".join(reasons[:MAX_NAMED]) + more
