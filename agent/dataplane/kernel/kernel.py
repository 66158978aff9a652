"""Access to the routers' namespaces and their kernel objects, from one worker thread."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple, TypeVar

from agent.dataplane.drivers import (
    bridge_filter,
    docker_isolation,
    esp_socket,
    firewalld,
    foreign_tunnels,
    host_routes,
    ipsec,
    ipsec_link,
    iptables,
    reservations,
)
from agent.dataplane.drivers.docker_isolation import DockerIsolation
from agent.dataplane.kernel import executor, features, ipsec_errors, observer
from agent.dataplane.kernel.path_probe import EncryptedSender, ProbeDevice
from agent.dataplane.model import DataplaneSettings, VxlanCounters
from agent.dataplane.mtu import ETHERNET_MTU
from agent.dataplane.names import (
    DEVICE_GROUP,
    ESP_PORT,
    HOST_SCOPE,
    IPSEC_DEVICE,
    IPSEC_SCOPE,
    MESH_MARK_TABLE,
    MESH_PEER,
    MULTICAST_TABLE,
    OUTBOUND_PREFIX,
    PLAIN_SOURCE_PORTS,
    PORT_PREFIX,
    TABLE,
    outbound_name,
)
from agent.dataplane.plan import bridge_rules, multicast
from agent.dataplane.plan.matches import IP
from agent.dataplane.plan.objects import (
    ChecksumOffload,
    KernelObject,
    Key,
    Operation,
    Put,
    ScopeState,
    SecurityAssociation,
    VethPort,
    VxlanDevice,
    keyed,
)
from agent.dataplane.plan.tunnel_rules import ForeignTunnel
from agent.dataplane.watch.monitor import Monitor, Notifications, Topic
from agent.fastpath import UPLINK, FastPath, Interfaces, IpsecEntrance, tc, tracking
from agent.fastpath.underlay import is_ethernet
from agent.linux import conntrack, ethtool, forwarding, privileges
from agent.linux.netlink import NetlinkError
from agent.linux.rtnetlink import LOOPBACK, Link, RouteSocket, delete_link_group, loopback_up
from agent.nft.table import delete_commands
from swarm.contract import MAX_MTU, MESH_DEVICE
from swarm.errors import NotFoundError, SwarmError
from swarm.linux.netns import NetnsDirectory, in_netns, netns_exists, own_netns
from swarm.linux.nftables import Nftables, NftablesError
from swarm.reports.facts import FAST_PATH_DISABLED
from swarm.reports.problems import Problem
from swarm.settings.routes import HostRoute
from swarm.util.ip import IPAddress, IPNetwork

T = TypeVar("T")

_MAX_CONTEXTS: Final = 64
_DISABLED: Final = Problem(text=FAST_PATH_DISABLED)
_FAST_PATH_MARKER: Final = "fast-path"
"""Compatibility with 0.13: without this file, it keeps the fast path off after a downgrade."""


def _multicast_dropped(nft: Nftables) -> int:
    """Return the number of multicast packets that a router has dropped.

    Only the chains with counters are listed, because the sets of receivers can be large.
    """
    tables: dict[str, tuple[str, ...]] = {f"bridge {TABLE}": bridge_rules.COUNTING_CHAINS}
    for family in IP.values():
        tables[f"{family} {MULTICAST_TABLE}"] = multicast.COUNTING_CHAINS
    return sum(_dropped(nft, table, chains) for table, chains in tables.items())


def _macs_dropped(nft: Nftables) -> int:
    """Return the number of frames that a bridge has dropped because their source MAC was new."""
    return _dropped(nft, f"bridge {TABLE}", [bridge_rules.LEARNING_CHAIN])


def _dropped(nft: Nftables, table: str, chains: Iterable[str]) -> int:
    """Return the sum of the counters in some chains, or 0 if the router lacks their table."""
    dropped = 0
    with contextlib.suppress(NftablesError):  # Another program may have deleted a chain.
        if nft.has_table(*table.split()):  # This costs far less than a listing that fails.
            for chain in chains:
                dropped += multicast.dropped_packets(nft.query(f"list chain {table} {chain}"))
    return dropped


def find_underlay(address: IPAddress) -> Link | None:
    """Return the interface with a tunnel address in the calling thread's namespace, or None.

    If the address is on ``lo``, as is usual with BGP to the host, this is the uplink.
    """
    with RouteSocket() as netlink:
        index = netlink.find_address(address)
        links = {link.index: link for link in netlink.links({index})}
    if index == LOOPBACK:
        return host_routes.uplink() or replace(links[index], mtu=ETHERNET_MTU)
    return links.get(index)


class RouterLinks(NamedTuple):
    """The links of a router.

    Attributes:
        endpoint_ids: the endpoints that have a port.
        devices: the names of its VXLAN devices.
    """

    endpoint_ids: set[str]
    devices: set[str]


class Kernel:
    """Creates and removes routers, and reads and changes the kernel objects of each scope.

    Routed networks use the fast path (:mod:`agent.fastpath`). Its cache is flushed
    after every operation in a namespace, even a read. This costs each connection two packets on the
    ordinary path, but no other code has to deal with the cache.

    The constructor calls ``on_adopted`` for each router of an earlier agent.
    """

    def __init__(self, settings: DataplaneSettings, on_adopted: Callable[[], None]) -> None:
        self._settings = settings
        self._fast = FastPath(port=settings.port, group=DEVICE_GROUP)
        self._host = own_netns()
        self._routers = NetnsDirectory(settings.run_dir / "netns")
        self._nftables: dict[str, Nftables] = {}
        self._probe_device: ProbeDevice | None = None
        self.encrypted_sender = EncryptedSender(settings)
        """Sends the probes of encrypted paths. Any thread may use it."""
        self.legacy_iptables: tuple[bytes, ...] = ()
        """The state of the host's iptables-legacy tables, if any. They must be polled."""
        self.on_transaction: Callable[[str], None] = lambda _: None
        """Called with a scope, in its namespace, after :meth:`apply` has changed nftables."""
        with self._inside(HOST_SCOPE):
            self.monitor: Monitor = Monitor()
            self.monitor.watch(HOST_SCOPE)
        if netns_exists(self._routers.path(IPSEC_SCOPE)):
            self._watch_namespace(IPSEC_SCOPE)
        self._start_fast_path(settings, on_adopted)

    def close(self) -> None:
        """Close all descriptors and the probe device. Routers and rules are left in place."""
        self._fast.close()
        self.close_probe_device()
        self.encrypted_sender.close()
        while self._nftables:
            self._nftables.popitem()[1].close()
        self.monitor.close()
        os.close(self._host)

    @contextlib.contextmanager
    def _inside(self, scope: str) -> Iterator[None]:
        """Enter a scope's network namespace, and convert OSError to HostError in the block."""
        router = scope.partition("/")[0]
        netns = self.monitor.namespaces.get(router) if router else self._host
        try:
            with in_netns(self._routers.path(router) if netns is None else netns):
                yield
        except OSError as error:
            raise NetlinkError(f"a system call failed: {error}", error.errno or 0) from error
        finally:
            self._fast.empty()

    def _nft(self, scope: str) -> Nftables:
        """Return the nftables context of a scope. Must be called in the scope's namespace.

        Recently used contexts are cached, because closing one after a deletion delays the next
        change by 13 ms.
        """
        name = scope.partition("/")[0]
        context = self._nftables.pop(name, None) or Nftables()
        self._nftables[name] = context
        if len(self._nftables) > _MAX_CONTEXTS:
            self._nftables.pop(next(iter(self._nftables))).close()
        return context

    # --- scopes ------------------------------------------------------------------------------

    def observe(self, scope: str, wanted: ScopeState) -> dict[Key, KernelObject]:
        """Return our current kernel objects in a scope.

        Some kinds are only read if they are in ``wanted``.
        """
        self.monitor.expect(scope, wanted.values())
        with self._inside(scope):
            source = self._settings.source
            return observer.observe(scope, wanted, self._nft(scope), source, self._ipsec_netns)

    def observe_containers(self, router: str, wanted: ScopeState) -> dict[Key, KernelObject]:
        """Return the current state of the container interfaces in ``wanted``."""
        self.monitor.expect(router, wanted.values())
        with self._inside(router):
            return keyed(observer.observe_containers(wanted))

    def apply(self, scope: str, operations: Sequence[Operation]) -> None:
        """Execute operations in a scope; see :func:`agent.dataplane.kernel.executor.execute`."""
        try:
            with self._inside(scope):
                executor.execute(
                    operations,
                    settings=self._settings,
                    host=self._host,
                    ipsec_netns=self._ipsec_netns,
                    nft=self._nft(scope),
                    on_transaction=lambda: self.on_transaction(scope),
                )
        except SwarmError:
            self.monitor.suspect(scope.partition("/")[0])  # It may be partly changed.
            self.monitor.containers.suspect_all()
            raise
        self.monitor.follow(scope, operations)
        ports = []
        for operation in operations:
            item = operation.object
            if isinstance(item, VxlanDevice | ChecksumOffload) or item.ifname == MESH_PEER:
                self._equip(scope.partition("/")[0])
                return
            if isinstance(operation, Put) and isinstance(item, VethPort):
                ports.append(item.ifname)
        if ports:
            with self._inside(scope):
                self._fast.add_ports(scope, ports)

    def run(self, scope: str, step: Callable[[Nftables], T]) -> T:
        """Run a function in a scope's network namespace."""
        with self._inside(scope):
            return step(self._nft(scope))

    def notifications(self) -> dict[str, Notifications]:
        """Return the kernel's change notifications since the last call, by scope."""
        self.expire_resets()
        with self._inside(HOST_SCOPE):
            by_scope = self.monitor.read()
            before = self.legacy_iptables
            self.legacy_iptables = iptables.legacy_states()
        if before != self.legacy_iptables:
            by_scope.setdefault(HOST_SCOPE, Notifications()).subjects.add(Topic.FORWARDING)
        self._repair_fast_path(by_scope)
        return by_scope

    # --- routers -----------------------------------------------------------------------------

    def routers(self) -> tuple[str, ...]:
        """Return the names of all routers, including those that a previous agent created."""
        return tuple(name for name in self._routers.names() if name != IPSEC_SCOPE)

    def create_router(self, name: str) -> bool:
        """Create a router's namespace unless it exists; return whether it was created."""
        created = self._watch_namespace(name)
        self._equip(name)
        return created

    def _watch_namespace(self, name: str) -> bool:
        """Watch a namespace, which is created unless it exists; return whether it was created."""
        self.restore_router_file(name)
        created = not netns_exists(self._routers.path(name))
        if created:
            self._routers.create(name)
        with self._inside(name):
            loopback_up()
            self.monitor.watch(name)
        return created

    def watch_router(self, name: str) -> RouterLinks:
        """Watch a previous agent's router, and return its links. A missing router has none."""
        self.restore_router_file(name)
        links = []
        if netns_exists(self._routers.path(name)):
            with self._inside(name), RouteSocket() as netlink:
                self.monitor.watch(name)
                links = netlink.links()
        return RouterLinks(
            endpoint_ids={link.alias for link in links if link.name.startswith(PORT_PREFIX)},
            devices={link.name for link in links if link.kind == "vxlan"},
        )

    def restore_router_file(self, name: str) -> bool:
        """Remount a router's namespace file if it was removed, and return whether it was."""
        netns = self.monitor.namespaces.get(name)
        if netns is None:
            return False
        with contextlib.suppress(OSError):
            if os.path.samestat(self._routers.path(name).stat(), os.fstat(netns)):
                return False
        self._routers.remove(name)
        self._routers.keep(name, f"/proc/self/fd/{netns}")
        return True

    def remove_router(self, name: str) -> None:
        """Remove a router with everything in it, if it exists."""
        self._fast.forget_router(name)
        with contextlib.suppress(NotFoundError), self._inside(name), RouteSocket() as netlink:
            # Delete the devices first. The kernel destroys a namespace asynchronously, and the VNIs
            # would stay in use until then.
            executor.delete_links(
                delete_link_group(DEVICE_GROUP), lambda: len(netlink.links()) == 1
            )
        self.monitor.unwatch(name)  # its sockets and the context keep the namespace alive
        if context := self._nftables.pop(name, None):
            context.close()
        self._routers.remove(name)

    def remove_routers_directory(self) -> None:
        """Remove the directory of the router namespaces."""
        self._routers.remove_directory()
        (self._settings.run_dir / _FAST_PATH_MARKER).unlink(missing_ok=True)

    def counters(self, router: str, devices: Iterable[str]) -> VxlanCounters:
        """Return the summed traffic counters of a router's devices."""
        with self._inside(router), RouteSocket() as netlink:
            links = [netlink.link(device) for device in devices]
            dropped = _multicast_dropped(self._nft(router))
            macs_dropped = _macs_dropped(self._nft(router))
        counters = [self._fast.traffic(router), *(link.counters for link in links if link)]
        rx_packets, tx_packets, rx_bytes, tx_bytes = zip(*counters, strict=True)
        return VxlanCounters(
            rx_packets=sum(rx_packets),
            tx_packets=sum(tx_packets),
            rx_bytes=sum(rx_bytes),
            tx_bytes=sum(tx_bytes),
            multicast_dropped=dropped,
            macs_dropped=macs_dropped,
        )

    # --- the host ----------------------------------------------------------------------------

    def underlay(self) -> Link | None:
        """Return the interface that carries the tunnels, or None if none has their address."""
        with self._inside(HOST_SCOPE):
            return find_underlay(self._settings.source)

    def uplink_mtu(self) -> int:
        """Return the MTU of the interface through which the host reaches the outside."""
        with self._inside(HOST_SCOPE):
            link = host_routes.uplink()
        return ETHERNET_MTU if link is None else min(link.mtu, MAX_MTU)

    def routes(self) -> tuple[HostRoute, ...]:
        """Return the host's routes, except for ours, default routes and link-local ones."""
        with self._inside(HOST_SCOPE):
            return host_routes.host_routes()

    def reserve_subnets(self, subnets: frozenset[IPNetwork], *, keep_others: bool = False) -> int:
        """Set the host's reserved subnets, and return the number of routes that this changed."""
        with self._inside(HOST_SCOPE):
            return reservations.reserve(subnets, keep_others=keep_others)

    def foreign_tunnels(self) -> frozenset[ForeignTunnel]:
        """Return the host's own VXLAN tunnels on the data path port."""
        with self._inside(HOST_SCOPE):
            return foreign_tunnels.find(self._settings.port, self._settings.vtep.version)

    def forwards(self, version: int) -> bool:
        """Return whether the host forwards packets of an IP version."""
        with self._inside(HOST_SCOPE):
            return forwarding.is_enabled(version)

    def forwards_for_others(self, version: int) -> bool:
        """Return whether the operator or another program has turned forwarding on."""
        with self._inside(HOST_SCOPE):
            return forwarding.is_enabled(version) and not forwarding.is_restricted(version)

    def bridges(self) -> frozenset[str]:
        """Return the names of the host's bridges."""
        with self._inside(HOST_SCOPE), RouteSocket() as netlink:
            return frozenset(link.name for link in netlink.links_of_kind("bridge"))

    def shares_outbound_prefix(self) -> bool:
        """Return whether an interface of another program is named like our outbound interfaces."""
        with self._inside(HOST_SCOPE), RouteSocket() as netlink:
            similar = {
                index for index, name in socket.if_nameindex() if name.startswith(OUTBOUND_PREFIX)
            }
            links = netlink.links(similar) if similar else []
            return any(link.group != DEVICE_GROUP for link in links)

    def has_source_routing(self) -> bool:
        """Return whether one of the host's routing rules selects packets by their source."""
        with self._inside(HOST_SCOPE), RouteSocket() as netlink:
            return any(rule.source for rule in netlink.rules(self._settings.vtep.version))

    def needs_forwarding(self) -> bool:
        """Return whether the host has an outbound interface or the routing mesh's link."""
        with self._inside(HOST_SCOPE), RouteSocket() as netlink:
            return any(
                link.name == MESH_DEVICE or (link.alias and link.name == outbound_name(link.alias))
                for link in netlink.links()
            )

    def has_lasting_routers(self) -> bool:
        """Return whether the routers' namespaces persist after this process exits."""
        return self._routers.is_lasting()

    def iptables_programs(self, version: int) -> list[str]:
        """Return the iptables programs (legacy or nft) that the host uses for an IP version."""
        with self._inside(HOST_SCOPE):
            return list(iptables.programs(version, self._nft(HOST_SCOPE)))

    def docker_isolation(self, version: int) -> list[DockerIsolation]:
        """Return the state of the chains that isolate Docker's bridges in an IP version."""
        with self._inside(HOST_SCOPE):
            return list(docker_isolation.read(version, self._nft(HOST_SCOPE)))

    def has_firewalld(self) -> bool:
        """Return whether firewalld filters the host's forwarded packets."""
        with self._inside(HOST_SCOPE):
            return firewalld.is_used(self._nft(HOST_SCOPE))

    def remove_outbound_access(self) -> None:
        """Remove all outbound interfaces with their rules."""
        with self._inside(HOST_SCOPE), RouteSocket() as netlink:
            netlink.request(delete_link_group(DEVICE_GROUP))
            for table in (TABLE, f"{TABLE}-outbound"):
                self._nft(HOST_SCOPE).run("\n".join(delete_commands(f"inet {table}")))

    def remove_mesh_rules(self) -> None:
        """Remove the routing mesh's table from the host, if it exists."""
        with self._inside(HOST_SCOPE):
            self._nft(HOST_SCOPE).run("\n".join(delete_commands(f"inet {MESH_MARK_TABLE}")))

    def forget_untranslated(self, sources: Collection[IPAddress]) -> None:
        """Delete unanswered conntrack entries from ``sources`` that were not masqueraded.

        NAT is chosen for the first packet, so these connections would never be translated.
        """
        packed = {ip.packed for ip in sources}
        with self._inside(HOST_SCOPE):
            conntrack.delete_if(
                lambda entry: entry.source in packed and not (entry.translated or entry.answered),
                packed,
            )

    def can_log_packets(self) -> bool:
        """Return whether nftables can report packets through NFLOG."""
        return features.can_log_packets()

    def can_copy_packets(self) -> bool:
        """Return whether nftables can copy packets, which multicast and broadcast need."""
        return features.can_copy_packets()

    def can_rewrite_headers(self) -> bool:
        """Return whether nftables may write to packet headers."""
        return privileges.can_rewrite_headers()

    def require_bridges(self) -> None:
        """Prepare the kernel for bridged networks, or raise HostError if it cannot carry them."""
        features.require_bridges()
        with self._inside(HOST_SCOPE):
            bridge_filter.load()

    def container_exists(self, netns: str) -> bool:
        """Return whether a container's network namespace exists."""
        return netns_exists(netns)

    # --- the IPsec namespace -----------------------------------------------------------------

    def check_encryption_support(self) -> None:
        """Raise HostError if this kernel cannot carry encrypted networks."""
        with self._inside(HOST_SCOPE):
            ipsec.check_support(self._settings)

    @property
    def _ipsec_netns(self) -> int | None:
        """A descriptor of the IPsec namespace, if it exists."""
        return self.monitor.namespaces.get(IPSEC_SCOPE)

    def open_ipsec_namespace(self, mtu: int) -> tuple[int, int]:
        """Create or repair the namespace and its link; see :func:`ipsec_link.connect`."""
        self._watch_namespace(IPSEC_SCOPE)
        with self._inside(IPSEC_SCOPE):
            link, changes = ipsec_link.connect(self._host, mtu)
        if changes:
            self._cache_esp(self.underlay())
        self._connect_probe_device()
        return link, changes

    def open_ipsec_sockets(self, inherited: socket.socket | None) -> socket.socket | None:
        """Open :attr:`encrypted_sender`, and return the socket for ESP in UDP if one is needed.

        That is the ``inherited`` one if it fits. The caller closes it.
        """
        version = self._settings.vtep.version
        with self._inside(IPSEC_SCOPE):
            self.encrypted_sender.open()
            if not self._settings.esp_in_udp:
                return None
            netns = self.monitor.namespaces[IPSEC_SCOPE]
            if inherited is not None and esp_socket.fits(inherited, version, netns):
                return inherited
            return esp_socket.create(version)

    def remove_ipsec_namespace(self) -> None:
        """Remove the namespace with its link, if it exists."""
        if IPSEC_SCOPE in self.monitor.namespaces:
            self.encrypted_sender.close()
            self.remove_router(IPSEC_SCOPE)
            self._cache_esp(None)
            if self._probe_device is not None:
                self._probe_device.has_ipsec = False

    def associations(self) -> list[SecurityAssociation]:
        """Return the namespace's associations, with their counters."""
        with self._inside(IPSEC_SCOPE):
            found = ipsec.observe(self._settings.source)
            return [item for item in found if isinstance(item, SecurityAssociation)]

    def ipsec_errors(self) -> dict[str, int]:
        """Return the number of packets that IPsec has dropped, by cause."""
        with self._inside(HOST_SCOPE):
            on_host = ipsec_errors.read()
        if IPSEC_SCOPE not in self.monitor.namespaces:
            return on_host
        with self._inside(IPSEC_SCOPE):
            return ipsec_errors.combine(ipsec_errors.read(), on_host)

    # --- the fast path -----------------------------------------------------------------------

    def _start_fast_path(self, settings: DataplaneSettings, on_adopted: Callable[[], None]) -> None:
        with contextlib.suppress(OSError):
            settings.run_dir.mkdir(parents=True, exist_ok=True)
            (settings.run_dir / _FAST_PATH_MARKER).write_bytes(b"mesh")
        program = self._find_router_program()
        with self._inside(HOST_SCOPE):
            self._fast.start(self._host, None if settings.fast_path else _DISABLED, program)
        self._on_ethernet = True
        self._follow_underlay(self.underlay())
        for router in self.routers():
            self._equip(router)
            on_adopted()
        self.check_fast_path()

    def _find_router_program(self) -> int | None:
        """Return the id of a BPF program that a previous agent has left on a router's ports."""
        for name in self.routers():
            with contextlib.suppress(SwarmError), self._inside(name), RouteSocket() as netlink:
                if program := tc.program_id(netlink, tc.SHARED_INGRESS):
                    return program
        return None

    def expire_resets(self) -> None:
        """Expire the conntrack entries of connections that were reset on the fast path."""
        for router, resets in self._fast.take_resets().items():
            with contextlib.suppress(SwarmError), self._inside(router):  # it may be gone
                tracking.expire(resets)

    def _repair_fast_path(self, by_scope: Mapping[str, Notifications]) -> None:
        host = by_scope.get(HOST_SCOPE, Notifications())
        damaged = {
            scope
            for scope, notes in by_scope.items()
            if scope != HOST_SCOPE and (notes.filters or UPLINK in notes.subjects)
        }
        if host.filters:  # The host's end of an uplink may have a filter.
            damaged.update(self.routers())
        if host.filters or Topic.CONFIGURATION in host.subjects:
            self.check_fast_path()
            named = None if Topic.ANYTHING in host.subjects else host.links
            with self._inside(HOST_SCOPE):
                damaged.update(self._fast.disconnected(named))
        for router in damaged:
            self._equip(router)

    def _equip(self, router: str) -> None:
        """Install, repair or remove a router's fast path, depending on its VXLAN devices."""
        # Another program may have removed the router, which its check repairs.
        with contextlib.suppress(SwarmError), self._inside(router), RouteSocket() as netlink:
            links = netlink.links() if self._settings.fast_path else []
            devices = [link for link in links if link.kind == "vxlan"]
            if not devices or any(link.learns for link in devices):
                self._fast.put_router(router, None)
                return
            ports = [link.index for link in links if link.name.startswith((PORT_PREFIX, MESH_PEER))]
            sealed = not self._can_skip_tunnels(devices)
            self._fast.put_router(router, Interfaces(devices=devices, ports=ports, sealed=sealed))

    def _can_skip_tunnels(self, devices: Iterable[Link]) -> bool:
        """Return whether the BPF programs may do the work of a router's VXLAN devices.

        They cannot encrypt, they write only Ethernet and IPv4 headers, and they leave checksums to
        the network card. Must be called in the router's namespace.
        """
        for device in devices:
            is_encrypted = device.source_ports[0] != PLAIN_SOURCE_PORTS[0]
            if is_encrypted or not ethtool.checksum_offload(device.name):
                return False
        return self._settings.vtep.version == 4 and self._on_ethernet

    def _follow_underlay(self, underlay: Link | None) -> bool:
        """Record whether the underlay is Ethernet, and return whether that has changed."""
        before = self._on_ethernet
        if underlay is not None:
            self._on_ethernet = is_ethernet(underlay)
        return self._on_ethernet != before

    def check_fast_path(self) -> None:
        """Repair the BPF programs on the underlay interface, and adapt the routers' to its kind.

        This does not count as drift, because packets take the ordinary path without them.
        """
        self.expire_resets()
        underlay = self.underlay()
        if self._follow_underlay(underlay):
            for router in self.routers():
                self._equip(router)
        with self._inside(HOST_SCOPE):
            self._fast.put_underlay(underlay)
        self._cache_esp(underlay)

    def _cache_esp(self, underlay: Link | None) -> None:
        with self._inside(HOST_SCOPE), RouteSocket() as netlink:
            index = IPSEC_SCOPE in self.monitor.namespaces and netlink.find_index(IPSEC_DEVICE)
            self._fast.put_ipsec(IpsecEntrance(index, ESP_PORT) if index else None, underlay)

    @property
    def fast_path_status(self) -> str:
        """The fast path's status: ``on``, or ``off:`` and the reason. Thread-safe."""
        problem = self._fast.problem
        return "on" if problem is None else f"off: {problem.joined('; ')}"

    @property
    def fast_path_problem(self) -> Problem | None:
        """The reason why the fast path is off, or None if it is on."""
        return self._fast.problem

    def fast_received_bytes(self, vteps: Iterable[IPAddress]) -> dict[IPAddress, int]:
        """Return the bytes received from each node on the fast path, which bypasses nftables."""
        return {vtep: self._fast.received_bytes(vtep) for vtep in vteps}

    # --- path probes -------------------------------------------------------------------------

    def open_probe_device(self) -> ProbeDevice | None:
        """Return the device for path probes, or None if there is no underlay interface."""
        underlay = self.underlay()
        if underlay is not None and self._probe_device is not None:
            self._probe_device.follow_underlay(underlay.mtu)
        elif underlay is not None:
            with self._inside(HOST_SCOPE):
                self._probe_device = ProbeDevice.create(
                    self._settings, underlay.mtu, self._host, self.encrypted_sender
                )
        self._connect_probe_device()
        return self._probe_device

    def _connect_probe_device(self) -> None:
        """Let the probe device receive encrypted probes. The next check repeats a failure."""
        device = self._probe_device
        netns = self._ipsec_netns
        if device is not None and netns is not None and not device.has_ipsec:
            with contextlib.suppress(SwarmError), self._inside(HOST_SCOPE):
                device.connect_ipsec(netns)

    def close_probe_device(self) -> None:
        """Remove the probe device, if it exists."""
        device, self._probe_device = self._probe_device, None
        if device is not None:
            device.close()
