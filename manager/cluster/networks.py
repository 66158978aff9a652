"""Create and remove networks.

Source: libnetwork ``cnmallocator`` and ``drivers/overlay/ovmanager``.
"""

from __future__ import annotations

from dataclasses import replace

from manager.cluster.default_encryption import with_default_encryption
from manager.cluster.endpoints import needs_ingress
from manager.cluster.errors import NameConflictError
from manager.cluster.network_options import routed_prefixes, with_options
from manager.cluster.network_spec import (
    NO,
    canonical,
    check_network_spec,
    driver_of,
    is_local,
)
from manager.cluster.new_settings import check_new_network
from manager.cluster.removed_networks import (
    check_released,
    explain_down_nodes,
    finish_removal,
    is_on_absent_node,
)
from manager.cluster.requirements import require_features
from manager.cluster.service_spec import service_networks
from manager.cluster.subnets import allocate_subnets, allocate_vnis, requested_subnets
from manager.store import (
    Transaction,
    View,
    holds_addresses,
)
from swarm.contract import ENCRYPTED_OPTION, LAYER2_OPTION, PREDEFINED_LABEL, VNI_OPTION
from swarm.docker.predefined import HOST, PREDEFINED
from swarm.errors import ConflictError, InvalidArgumentError, PreconditionError
from swarm.model import (
    Driver,
    IPAMFamily,
    IPAMOptions,
    Network,
    NetworkSpec,
    ServiceSpec,
    TaskState,
)
from swarm.settings.network_options import is_bridged


def create_network(tx: Transaction, spec: NetworkSpec, *, network_id: str) -> Network:
    """Check a spec, allocate VNIs and subnets, and store the network."""
    spec = canonical(spec)
    check_network_spec(spec)
    check_new_network(spec)
    spec = with_default_encryption(tx, spec)
    require_features(tx, spec)
    if tx.networks.find(spec.annotations.name):
        raise NameConflictError(f"network with name {spec.annotations.name} already exists")
    if spec.ingress and (existing := tx.networks.ingress()) is not None:
        raise ConflictError(f"ingress network ({existing.id}) is already present")
    return tx.create(allocate_network(tx, Network(id=network_id, spec=spec)))


def prepare_networks(tx: Transaction, spec: ServiceSpec) -> None:
    """Create the predefined networks that a service uses, and validate its use of ``host``."""
    targets = [config.target for config in service_networks(spec)]
    for network in PREDEFINED:
        name = network.spec.annotations.name
        stored = tx.networks.find(name)
        if not {name, (stored or network).id}.intersection(targets):
            continue
        if name == HOST and len(targets) > 1:
            raise InvalidArgumentError(
                "a service on the host network cannot be attached to other networks"
            )
        if name == HOST and needs_ingress(spec):
            raise InvalidArgumentError(
                "a service on the host network cannot publish ports through the routing mesh:"
                " remove them, because its tasks listen on their node's own addresses"
            )
        if stored is None:
            tx.create(allocate_network(tx, network))


def remove_network(tx: Transaction, network_id: str) -> None:
    """Delete a network, or hide it until its last tasks have ended.

    Clients remove a service and its network in one go, while the service's tasks still shut down.
    Engines recognise the error for a network in use by ``network <id> is in use``.
    """
    network = tx.networks.require(network_id)
    if PREDEFINED_LABEL in network.spec.annotations.labels:
        raise PreconditionError(
            f"{network.spec.annotations.name} is a pre-defined network and cannot be removed"
        )
    if network.spec.ingress:
        for service in tx.services.all():
            if needs_ingress(service.spec):
                raise PreconditionError(
                    "ingress network cannot be removed because service"
                    f" {service.spec.annotations.name} depends on it"
                )
    for service in tx.services.by_network(network):
        raise PreconditionError(f"network {network_id} is in use by service {service.id}")
    tasks = [task for task in tx.tasks.by_network(network_id) if holds_addresses(task)]
    for task in tasks:
        # A service's task on an absent node will be updated when the node returns.
        is_ending = task.service_id and (
            task.service_id not in tx.services or is_on_absent_node(tx, task)
        )
        if task.desired_state <= TaskState.RUNNING and not is_ending:
            remedy = explain_down_nodes(tx, [task])
            raise PreconditionError(f"network {network_id} is in use by task {task.id}{remedy}")
    if tasks:
        tx.update(replace(network, pending_delete=True))
    else:
        finish_removal(tx, network_id)


def allocate_network(view: View, network: Network) -> Network:
    """Return a network with its VNIs, subnets and gateways filled in.

    They are only reserved once the transaction stores the network.
    """
    spec = network.spec
    if is_local(spec):
        state = Driver(name=driver_of(spec))
        ipam = IPAMOptions(driver=Driver())
    else:
        requested = requested_subnets(spec)
        configs = allocate_subnets(view, requested, routed_prefixes(spec), may_overlap=True)
        configs = with_options(spec, configs)
        ipv4_count = sum(config.family is IPAMFamily.IPV4 for config in configs)
        vnis = allocate_vnis(view, spec, ipv4_count)
        options = {**_driver_options(spec), VNI_OPTION: ",".join(map(str, vnis))}
        state = Driver(name=driver_of(spec), options=options)
        driver = Driver()
        if spec.ipam and spec.ipam.driver:
            driver = spec.ipam.driver
        ipam = IPAMOptions(driver=replace(driver, name=driver.name or "default"), configs=configs)
    allocated = replace(network, driver_state=state, ipam=ipam)
    check_released(view, allocated)
    view.check(allocated)
    return allocated


def _driver_options(spec: NetworkSpec) -> dict[str, str]:
    """Return a network's driver options in the form that is sent to the nodes.

    Engines only check whether ``encrypted`` is present, so for them ``encrypted=false`` would
    encrypt. The option is therefore dropped when its value is false.
    """
    options = dict(spec.driver_config.options) if spec.driver_config else {}
    if options.get(ENCRYPTED_OPTION, "").lower() in NO:
        del options[ENCRYPTED_OPTION]
    if is_bridged(options):
        options[LAYER2_OPTION] = "true"
    return options
