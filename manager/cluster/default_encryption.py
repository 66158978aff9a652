"""The cluster setting that encrypts new overlay networks (``--encrypt-networks``)."""

from __future__ import annotations

from dataclasses import replace

from manager.cluster.network_spec import driver_of, is_local
from manager.store import View
from swarm.contract import ENCRYPT_NETWORKS_LABEL, ENCRYPTED_OPTION
from swarm.model import ClusterSpec, Driver, NetworkSpec
from swarm.settings.label_values import is_on
from swarm.settings.labels import Place, check_values


def with_default_encryption(view: View, spec: NetworkSpec) -> NetworkSpec:
    """Add the option ``encrypted`` to a new overlay network if that is the cluster's default.

    An explicit value, such as ``encrypted=false``, takes precedence.
    """
    is_default = any(
        is_on(cluster.spec.annotations.labels, ENCRYPT_NETWORKS_LABEL) for cluster in view.clusters
    )
    if not is_default or is_local(spec):
        return spec
    driver = spec.driver_config or Driver(name=driver_of(spec))
    options = {ENCRYPTED_OPTION: "", **driver.options}
    return replace(spec, driver_config=replace(driver, options=options))


def keep_encryption_setting(current: ClusterSpec, updated: ClusterSpec) -> ClusterSpec:
    """Validate an updated cluster spec's encryption label, and restore the label if it is missing.

    Some API clients send a spec without the existing labels. That must not turn encryption off.
    """
    stored = current.annotations.labels
    labels = dict(updated.annotations.labels)
    check_values(labels, Place.CLUSTER, stored)
    if is_on(stored, ENCRYPT_NETWORKS_LABEL):
        labels.setdefault(ENCRYPT_NETWORKS_LABEL, stored[ENCRYPT_NETWORKS_LABEL])
    return replace(updated, annotations=replace(updated.annotations, labels=labels))
