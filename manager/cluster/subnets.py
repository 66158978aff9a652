"""Allocates subnets and VNIs when a network is created, and again when it is full.

Source: libnetwork ``cnmallocator`` and ``drivers/overlay/ovmanager``; IPv6 subnets and growth are
ours.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network, IPv6Network
from itertools import product
from typing import Final

from manager.cluster.network_options import routed_prefixes, with_options
from manager.cluster.network_spec import check_subnets, is_any_subnet, is_local
from manager.cluster.removed_networks import check_released
from manager.store import (
    FIRST_AUTOMATIC_VNI,
    MAX_VNI,
    Subnet,
    Transaction,
    View,
    parse_address,
    parse_subnet,
    vnis_of,
)
from swarm.contract import MAX_SUBNETS, VNI_OPTION
from swarm.errors import ExhaustedError, InvalidArgumentError, PreconditionError
from swarm.model import IPAMConfig, IPAMFamily, Network, NetworkSpec
from swarm.settings.routes import HostRoute, node_addresses, node_routes, node_sites

DEFAULT_POOL: Final = "10.0.0.0/8"
DEFAULT_SUBNET_SIZE: Final = 24
IPV6_SUBNET_SIZE: Final = 64
"""Prefix length of automatic IPv6 subnets. RFC 4291 requires a /64."""
RARELY_USED: Final = IPv4Address("10.173.0.0")
"""Where automatic subnets begin if the hosts use the default pool too.

People number their networks from the pool's start, and clouds and Kubernetes begin at other places.
"""


def grow_network(tx: Transaction, network: Network) -> Network:
    """Add an IPv4 subnet to a network that has run out of addresses, up to doubling its size.

    Raises:
        ExhaustedError: the user chose the network's subnets, or no address range is free.
    """
    name = network.spec.annotations.name or network.id
    configs = _configs(network)
    sizes = [
        parse_subnet(config.subnet).num_addresses
        for config in configs
        if _family(config) is IPAMFamily.IPV4
    ]
    if _has_chosen_subnet(network.spec) or len(configs) >= MAX_SUBNETS:
        subnets = ", ".join(config.subnet for config in configs)
        raise ExhaustedError(
            f"no address is left on network {name} ({subnets}): add a subnet with"
            f" 'swarm network update {name} --subnet CIDR',"
            " or detach containers that are not needed"
        )
    # Start with the largest subnet that is no larger than all existing ones together.
    length = 33 - sum(sizes).bit_length()
    while True:
        try:
            return add_subnets(tx, network, (IPAMConfig(subnet=f"0.0.0.0/{length}"),))
        except ExhaustedError:
            length += 1
            if 1 << (32 - length) < min(sizes):
                raise


def add_subnets(tx: Transaction, network: Network, requested: tuple[IPAMConfig, ...]) -> Network:
    """Add subnets to a network, which may be in use.

    Raises:
        InvalidArgumentError: a subnet is malformed, overlaps another one, or there are too many.
        PreconditionError: the network has no subnets of that kind.
        ConflictError: a subnet belongs to another network.
        ExhaustedError: no subnet of the requested size is free.
    """
    network = tx.networks.require(network.id)
    name = network.spec.annotations.name
    state = network.driver_state
    ipam = network.ipam
    if is_local(network.spec) or state is None or ipam is None:
        raise PreconditionError(f"the subnets of network {name} are not managed by this swarm")
    requested = tuple(replace(config, family=_family(config)) for config in requested)
    if not network.spec.ipv6_enabled and any(
        config.family is IPAMFamily.IPV6 for config in requested
    ):
        raise PreconditionError(f"network {name} was created without --ipv6")
    check_subnets((*ipam.configs, *requested))
    added = allocate_subnets(tx, requested, routed_prefixes(network.spec))
    configs = with_options(network.spec, (*ipam.configs, *added))
    vnis = vnis_of(state)
    missing = sum(config.family is IPAMFamily.IPV4 for config in configs) - len(vnis)
    vnis += next_vnis(tx, max(missing, 0))
    options = {**state.options, VNI_OPTION: ",".join(map(str, vnis))}
    grown = replace(
        network, driver_state=replace(state, options=options), ipam=replace(ipam, configs=configs)
    )
    check_released(tx, grown)
    return tx.update(grown)


def _configs(network: Network) -> tuple[IPAMConfig, ...]:
    return network.ipam.configs if network.ipam else ()


def _has_chosen_subnet(spec: NetworkSpec) -> bool:
    """Return whether the user chose an IPv4 subnet."""
    configs = spec.ipam.configs if spec.ipam else ()
    subnets = [parse_subnet(config.subnet) for config in configs if config.subnet]
    return any(subnet.version == 4 and not is_any_subnet(subnet) for subnet in subnets)


def address_pools(view: View, family: IPAMFamily) -> tuple[tuple[Subnet, ...], int]:
    """Return the address pools for an IP version, and the default prefix length of subnets.

    IPv4: the cluster's default address pools and subnet size. IPv6: the cluster's IPv6 pools, or a
    unique local /48 derived from the cluster id (RFC 4193).
    """
    cluster = next(iter(view.clusters), None)
    pool_cidrs = cluster.default_address_pool if cluster else ()
    configured = map(parse_subnet, pool_cidrs)
    pools = tuple(pool for pool in configured if pool.version == family)
    if family is IPAMFamily.IPV6:
        cluster_id = cluster.id if cluster else ""
        global_id = hashlib.sha256(cluster_id.encode()).digest()[:5]
        return pools or (IPv6Network((b"\xfd" + global_id + bytes(10), 48)),), IPV6_SUBNET_SIZE
    size = DEFAULT_SUBNET_SIZE
    if cluster is not None and cluster.subnet_size:
        size = cluster.subnet_size
    return pools or (parse_subnet(DEFAULT_POOL),), size


def requested_subnets(spec: NetworkSpec) -> tuple[IPAMConfig, ...]:
    """Return the subnets that a spec requests, which always include one for IPv4."""
    given = spec.ipam.configs if spec.ipam else ()
    configs = tuple(replace(config, family=_family(config)) for config in given)
    if not any(config.family is IPAMFamily.IPV4 for config in configs):
        # Engines do not create overlay networks without an IPv4 subnet.
        configs = (IPAMConfig(family=IPAMFamily.IPV4), *configs)
    if spec.ipv6_enabled and not any(config.family is IPAMFamily.IPV6 for config in configs):
        configs = (*configs, IPAMConfig(family=IPAMFamily.IPV6))
    return configs


def _family(config: IPAMConfig) -> IPAMFamily:
    if config.subnet:
        return IPAMFamily(parse_subnet(config.subnet).version)
    return config.family if config.family is IPAMFamily.IPV6 else IPAMFamily.IPV4


def allocate_subnets(
    view: View,
    requested: tuple[IPAMConfig, ...],
    routes: Collection[HostRoute] = (),
    *,
    sites: Collection[IPv4Network] = (),
    may_overlap: bool = False,
) -> tuple[IPAMConfig, ...]:
    """Fill in the missing subnets and gateways of a network's IPAM configuration.

    Automatic subnets avoid ``routes`` and the routes of all nodes. With ``may_overlap``, they
    overlap the latter if nothing else is left, as Docker's do. If possible, they also avoid
    ``sites`` and the sites of all nodes.
    """
    parsed = [parse_subnet(config.subnet) if config.subnet else None for config in requested]
    # Subnets that the user chose come first, so that no automatic one overlaps them.
    taken = [subnet for subnet in parsed if subnet is not None and not is_any_subnet(subnet)]
    configs = []
    for config, subnet in zip(requested, parsed, strict=True):
        if subnet is None or is_any_subnet(subnet):
            size = subnet.prefixlen if subnet is not None else None
            subnet = _free_subnet(  # noqa: PLW2901
                view, config.family, size, taken, routes, sites=sites, may_overlap=may_overlap
            )
            taken.append(subnet)
        gateway = config.gateway or _default_gateway(subnet, config)
        configs.append(replace(config, subnet=str(subnet), gateway=gateway))
    return tuple(configs)


def _free_subnet(
    view: View,
    family: IPAMFamily,
    size: int | None,
    taken: Collection[Subnet],
    routes: Collection[HostRoute],
    *,
    sites: Collection[IPv4Network],
    may_overlap: bool,
) -> Subnet:
    """Return the lowest free subnet in the cluster's pools that avoids ``taken`` and all routes.

    If there is none, it may be a part of a wider route through a gateway. If there is still none,
    ``may_overlap`` allows any route of the nodes, but not their own addresses. Each of these
    attempts first looks outside the sites.
    """
    pools, default_size = address_pools(view, family)
    size = size or default_size
    known = {*routes, *node_routes(view.nodes)}
    in_pools = [route for route in known if any(map(route.overlaps, pools))]
    used = [HostRoute(subnet, direct=True) for subnet in taken]
    attempts = [(in_pools, HostRoute.overlaps), (in_pools, HostRoute.rules_out)]
    if may_overlap:
        attempts.append(([*routes, *node_addresses(view.nodes)], HostRoute.rules_out))
    nearby = [HostRoute(site, direct=True) for site in {*sites, *node_sites(view.nodes)}]
    searches = product(attempts, (nearby, []), _starts(pools, nearby))
    for (avoided, conflicts), also_avoided, (pool, start) in searches:
        subnet = _lowest_free(view, pool, size, [*used, *avoided, *also_avoided], conflicts, start)
        if subnet is not None:
            return subnet
    reason = f" (nodes have routes into it, such as {min(in_pools).target})" if in_pools else ""
    raise ExhaustedError(
        f"no free /{size} subnet is left in the address pool {', '.join(map(str, pools))}{reason};"
        " remove unused networks, choose a subnet yourself,"
        " or create the swarm with another --default-addr-pool"
    )


def _starts(pools: Iterable[Subnet], sites: Iterable[HostRoute]) -> Iterator[tuple[Subnet, int]]:
    """Yield each pool with the addresses from which to search it, in order of preference."""
    is_shared = any(site.overlaps(parse_subnet(DEFAULT_POOL)) for site in sites)
    for pool in pools:
        if is_shared and RARELY_USED in pool:
            yield pool, int(RARELY_USED)
        yield pool, 0


def _lowest_free(
    view: View,
    pool: Subnet,
    size: int,
    avoided: Collection[HostRoute],
    conflicts: Callable[[HostRoute, Subnet], bool],
    start: int,
) -> Subnet | None:
    while size >= pool.prefixlen:
        candidate = view.subnets.lowest_free(pool, size, start=start)
        if candidate is None:
            break
        other = next((route for route in avoided if conflicts(route, candidate)), None)
        if other is None:
            return candidate
        start = max(int(other.target.broadcast_address), int(candidate.broadcast_address)) + 1
    return None


def _default_gateway(subnet: Subnet, config: IPAMConfig) -> str:
    reserved = {parse_address(text) for text in config.reserved.values()}
    address = subnet.network_address + 1
    while address in reserved:
        address += 1
    if address not in subnet or (subnet.version == 4 and address == subnet.broadcast_address):
        raise InvalidArgumentError(f"the reserved addresses leave no gateway in subnet {subnet}")
    return str(address)


def allocate_vnis(view: View, spec: NetworkSpec, count: int) -> tuple[int, ...]:
    """Return the VNIs that the user chose, or the next free ones: one per IPv4 subnet."""
    chosen = vnis_of(spec.driver_config)
    if chosen:
        if len(chosen) < count:
            raise InvalidArgumentError(
                f"{VNI_OPTION} names {len(chosen)} VNIs for {count} IPv4 subnets; each needs one"
            )
        return chosen
    return next_vnis(view, count)


def next_vnis(view: View, count: int) -> tuple[int, ...]:
    """Return the next ``count`` free VNIs, starting after the most recently allocated one."""
    vnis: list[int] = []
    vni = view.last_vni
    for _ in range(MAX_VNI - FIRST_AUTOMATIC_VNI + 1):
        if len(vnis) == count:
            break
        vni = vni + 1 if FIRST_AUTOMATIC_VNI <= vni < MAX_VNI else FIRST_AUTOMATIC_VNI
        if view.holder(("vni", vni)) is None:
            vnis.append(vni)
    if len(vnis) < count:
        raise ExhaustedError(f"no VNI in {FIRST_AUTOMATIC_VNI}-{MAX_VNI} is free; remove networks")
    return tuple(vnis)
