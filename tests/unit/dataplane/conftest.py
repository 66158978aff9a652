"""A fake kernel that enforces the real one's order of operations, and record factories."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.dataplane import names
from agent.dataplane.kernel.kernel import RouterLinks
from agent.dataplane.model import (
    DataplaneSettings,
    IpsecKey,
    LocalEndpoint,
    OverlayNetwork,
    OverlaySubnet,
    RemoteEndpoint,
    VxlanCounters,
)
from agent.dataplane.plan.objects import (
    ENCRYPTION,
    FORWARDING,
    ISOLATION,
    MESH,
    OUTBOUND,
    TUNNEL,
    AcceptRule,
    Alias,
    ChecksumOffload,
    ContainerInterface,
    Delete,
    FdbEntry,
    HostForwarding,
    IpsecPolicy,
    KernelObject,
    Key,
    Operation,
    PlannedTable,
    Put,
    Route,
    ScopeState,
    SecurityAssociation,
    SetElement,
    Sysctl,
    VethPort,
    VxlanDevice,
)
from swarm.errors import ConflictError, HostError, NotFoundError
from swarm.settings.routes import HostRoute

VTEP = ipaddress.ip_address("192.0.2.1")


class FakeKernel:
    """Scopes as dictionaries of objects, and containers as sets of interface names."""

    def __init__(self) -> None:
        self.scopes: dict[str, dict[Key, KernelObject]] = {
            scope: {} for scope in (TUNNEL, OUTBOUND, FORWARDING, ISOLATION, ENCRYPTION, MESH)
        }
        self.bridge_names: set[str] = set()
        self.firewalld = False
        self.copies = True
        self.filtered: set[int] = set()
        """IP versions that the host filters with iptables."""
        self.containers: dict[str, set[str]] = {f"/box/{number}": set() for number in range(2, 10)}
        self.device = (2, "eth0")
        self.mtu: int | None = 1500
        self.unsupported = ""
        self.support_checks = 0
        self.host_routes: tuple[HostRoute, ...] = ()
        self.applied = 0
        self.fail_after: int | None = None
        self.monitor = SimpleNamespace(
            trust=lambda _: None,
            suspect=lambda _: None,
            containers=SimpleNamespace(trust=lambda *_: None),
        )
        """It has no notifications, so no comparison may be skipped."""

    @property
    def held(self) -> dict[str, dict[Key, KernelObject]]:
        """The routers."""
        others = ("/", names.IPSEC_SCOPE)
        return {name: held for name, held in self.scopes.items() if not name.startswith(others)}

    @property
    def outbound(self) -> dict[Key, KernelObject]:
        return self.scopes[OUTBOUND]

    @property
    def ipsec(self) -> dict[Key, KernelObject]:
        return self.scopes[ENCRYPTION]

    # --- interface of Kernel -----------------------------------------------------------------

    def routers(self) -> tuple[str, ...]:
        return tuple(self.held)

    def create_router(self, name: str) -> bool:
        created = name not in self.scopes
        self.scopes.setdefault(name, {})
        return created

    def watch_router(self, name: str) -> RouterLinks:
        held = self.scopes.get(name, {}).values()
        return RouterLinks(
            {item.endpoint_id for item in held if isinstance(item, VethPort)},
            {item.ifname for item in held if isinstance(item, VxlanDevice)},
        )

    def remove_router(self, name: str) -> None:
        self._delete_ports(self.scopes.pop(name, {}))

    def remove_routers_directory(self) -> None:
        assert not self.held

    def remove_outbound_access(self) -> None:
        self._delete_ports(self.outbound)
        self.outbound.clear()

    def remove_mesh_rules(self) -> None:
        """Do nothing, because this kernel holds none of the load balancer's tables."""

    def forwards(self, version: int) -> bool:
        return (HostForwarding, version) in self.scopes[FORWARDING]

    def forwards_for_others(self, version: int) -> bool:
        setting = self.scopes[FORWARDING].get((HostForwarding, version))
        return setting is not None and not setting.is_restricted

    def bridges(self) -> frozenset[str]:
        return frozenset(self.bridge_names)

    def iptables_programs(self, version: int) -> list[str]:
        return [{4: "iptables-nft", 6: "ip6tables-nft"}[version]] * (version in self.filtered)

    def docker_isolation(self, version: int) -> list:
        return []

    def has_firewalld(self) -> bool:
        return self.firewalld

    def needs_forwarding(self) -> bool:
        return any(isinstance(item, VethPort) for item in self.outbound.values())

    def routes(self) -> tuple[HostRoute, ...]:
        return self.host_routes

    def reserve_subnets(self, subnets: frozenset, *, keep_others: bool = False) -> int:
        """Change no route, because this kernel has no routing table for the host."""
        return 0

    def underlay(self) -> Any:
        index, name = self.device
        return self.mtu and SimpleNamespace(index=index, name=name, mtu=self.mtu, up=True)

    def uplink_mtu(self) -> int:
        return self.mtu or 1500

    def foreign_tunnels(self) -> frozenset:
        return frozenset()

    def shares_outbound_prefix(self) -> bool:
        return False

    def has_source_routing(self) -> bool:
        return False

    def can_log_packets(self) -> bool:
        return True

    def can_copy_packets(self) -> bool:
        return self.copies

    def can_rewrite_headers(self) -> bool:
        return True

    def forget_untranslated(self, sources: Any) -> None:
        pass

    def check_encryption_support(self) -> None:
        self.support_checks += 1
        if self.unsupported:
            raise HostError(self.unsupported)

    def ipsec_errors(self) -> dict[str, int]:
        return {}

    def open_ipsec_namespace(self, mtu: int) -> tuple[int, int]:
        if names.IPSEC_SCOPE in self.scopes:
            return 9, 0
        self.scopes[names.IPSEC_SCOPE] = {}
        return 9, 2

    def open_ipsec_sockets(self, inherited: Any) -> Any:
        return inherited or SimpleNamespace()

    def remove_ipsec_namespace(self) -> None:
        self.scopes.pop(names.IPSEC_SCOPE, None)

    def open_probe_device(self) -> None:
        pass

    def close_probe_device(self) -> None:
        pass

    def container_exists(self, netns: str) -> bool:
        return netns in self.containers

    def counters(self, router: str, devices: Iterable[str]) -> VxlanCounters:
        assert all((VxlanDevice, device) in self.held[router] for device in devices)
        return VxlanCounters()

    def observe(self, scope: str, wanted: ScopeState) -> dict[Key, KernelObject]:
        optional = Sysctl | ContainerInterface | ChecksumOffload | HostForwarding | AcceptRule
        return {
            key: item
            for key, item in self.scopes[scope].items()
            if key in wanted or not isinstance(item, optional)
        }

    def observe_containers(self, router: str, wanted: ScopeState) -> dict[Key, KernelObject]:
        return {key: item for key, item in self.scopes[router].items() if key in wanted}

    def apply(self, scope: str, operations: Sequence[Operation]) -> None:
        """Execute operations, or fail where the test wants it."""
        for operation in operations:
            if self.fail_after is not None:
                if self.fail_after == 0:
                    self.fail_after = None
                    raise HostError("injected")
                self.fail_after -= 1
            self.applied += 1
            if isinstance(operation, Delete):
                self._delete(self.scopes[scope], operation.object)
            else:
                self._check_element(self.scopes[scope], operation)
                self._put(self.scopes[scope], operation.object)

    # --- what the kernel does ----------------------------------------------------------------

    @staticmethod
    def _check_element(held: dict[Key, KernelObject], put: Put) -> None:
        """A map element cannot be overwritten, and a missing one cannot be replaced."""
        item, old = put.object, held.get(put.object.key)
        if isinstance(item, SetElement):
            assert old is not None if put.replaces else old in {None, item}

    def _put(self, held: dict[Key, KernelObject], item: KernelObject) -> None:
        if not isinstance(item, VxlanDevice | VethPort) and item.ifname not in {
            None,
            "lo",
            names.IPSEC_PEER,
        }:
            assert find_link(held, item.ifname), f"{item} before its interface"
        match item:
            case VxlanDevice():
                if item.is_encrypted:
                    assert (PlannedTable, "inet", names.TABLE) in self.scopes[names.IPSEC_SCOPE]
                old = held.get(item.key)
                assert old is None or (isinstance(old, VxlanDevice) and old.fixed == item.fixed)
                for other in (other for router in self.held.values() for other in router.values()):
                    if (
                        isinstance(other, VxlanDevice)
                        and other.vni == item.vni
                        and other is not old
                    ):
                        raise ConflictError(f"VNI {item.vni}")
            case VethPort():
                item = self._put_port(held.get(item.key), item)
            case Alias():
                port = held[VethPort, item.ifname]
                assert isinstance(port, VethPort)
                held[port.key] = replace(port, endpoint_id=item.text)
            case PlannedTable() if item.previous:  # changed in place, so its elements stay
                if item.key not in held:
                    raise NotFoundError("no such table")
            case PlannedTable():
                assert {(VxlanDevice, device) for device in item.devices} <= held.keys()
                self._delete_elements(held, item)
            case SetElement():
                assert (PlannedTable, item.family, item.table) in held, "an element before its set"
            case SecurityAssociation():
                assert names.IPSEC_SCOPE in self.scopes
            case IpsecPolicy(spi=int()):
                assert any(
                    isinstance(sa, SecurityAssociation)
                    and (sa.spi, sa.destination) == (item.spi, item.remote)
                    for sa in held.values()
                )
            case FdbEntry():
                assert (VxlanDevice, item.ifname) in held
            case Route(kind="unicast"):
                assert item.ifname is not None
            case _:
                pass
        held[item.key] = item

    def _put_port(self, old: KernelObject | None, port: VethPort) -> VethPort:
        if isinstance(old, VethPort):
            return replace(old, mtu=port.mtu)
        if port.netns not in self.containers:
            raise NotFoundError("the container has ended")
        if port.peer_name in self.containers[port.netns]:
            raise ConflictError("interface name")
        self.containers[port.netns].add(port.peer_name)
        return replace(port, endpoint_id="")

    def _delete(self, held: dict[Key, KernelObject], item: KernelObject) -> None:
        if isinstance(item, VxlanDevice | VethPort):
            found = held.get(item.key)
            if isinstance(found, VxlanDevice | VethPort):
                self.delete_link(held, found)
        elif not isinstance(item, Sysctl | ContainerInterface):
            held.pop(item.key, None)
            if isinstance(item, PlannedTable):
                self._delete_elements(held, item)

    @staticmethod
    def _delete_elements(held: dict[Key, KernelObject], table: PlannedTable) -> None:
        for key, item in list(held.items()):
            if isinstance(item, SetElement) and (item.family, item.table) == (
                table.family,
                table.name,
            ):
                del held[key]

    def delete_link(self, held: dict[Key, KernelObject], link: VxlanDevice | VethPort) -> None:
        """Delete a link with everything on it, and the nftables chains that are attached to it."""
        for key in [key for key, item in held.items() if item.ifname == link.ifname]:
            del held[key]
        for key, item in list(held.items()):
            if isinstance(item, PlannedTable) and link.ifname in item.definition.chains:
                chains = {k: v for k, v in item.definition.chains.items() if k != link.ifname}
                held[key] = replace(item, definition=replace(item.definition, chains=chains))
        if isinstance(link, VethPort):
            self.containers.get(link.netns, set()).discard(link.peer_name)

    def _delete_ports(self, held: dict[Key, KernelObject]) -> None:
        for item in list(held.values()):
            if isinstance(item, VethPort):
                self.delete_link(held, item)

    def end_container(self, netns: str) -> None:
        """End a container: its interfaces disappear, and the other ends of their veth pairs."""
        del self.containers[netns]
        for held in self.scopes.values():
            for item in list(held.values()):
                if isinstance(item, VethPort) and item.netns == netns:
                    self.delete_link(held, item)


def find_link(held: dict[Key, KernelObject], ifname: str) -> KernelObject | None:
    return held.get((VxlanDevice, ifname)) or held.get((VethPort, ifname))


def make_network(
    number: int, *, v6: bool = False, extra: bool = False, mtu: int = 0, **more: Any
) -> OverlayNetwork:
    """Return network ``number``: one IPv4 subnet, two if ``extra``, plus IPv6 if ``v6``."""
    texts = [(f"10.0.{number}.", "0/24", 4096 + 2 * number)]
    if extra:
        texts.append((f"10.1.{number}.", "0/24", 4097 + 2 * number))
    if v6:
        texts.append((f"fd00:{number}::", "/64", None))
    subnets = tuple(
        OverlaySubnet(
            cidr=ipaddress.ip_network(base + length),
            gateway=ipaddress.ip_address(f"{base}1"),
            vni=vni,
        )
        for base, length, vni in texts
    )
    return OverlayNetwork(
        id=f"network{number}xxxxxxxx", name=f"n{number}", subnets=subnets, mtu=mtu, **more
    )


def make_endpoint(
    network: int, number: int, *, v6: bool = False, out: bool = False
) -> LocalEndpoint:
    """Return an endpoint of container /box/``number``."""
    addresses = [ipaddress.ip_interface(f"10.0.{network}.{number}/24")]
    if v6:
        addresses.append(ipaddress.ip_interface(f"fd00:{network}::{number}/64"))
    return LocalEndpoint(
        id=f"{network:06x}{number:06x}".ljust(64, "0"),
        network_id=f"network{network}xxxxxxxx",
        container=f"c{number}",
        netns=f"/box/{number}",
        ifname=f"eth{network}",
        mac=f"02:42:0a:00:{network:02x}:{number:02x}",
        addresses=tuple(addresses),
        default_route=out,
    )


def make_remote(
    network: int, number: int, *, vtep: int = 2, mac: int | None = None
) -> RemoteEndpoint:
    """Return a remote endpoint behind node 192.0.2.``vtep``."""
    return RemoteEndpoint(
        network_id=f"network{network}xxxxxxxx",
        ip=ipaddress.ip_address(f"10.0.{network}.{number}"),
        prefixlen=24,
        mac=f"02:42:0a:00:{network:02x}:{mac or number:02x}",
        vtep=ipaddress.ip_address(f"192.0.2.{vtep}"),
    )


def make_key(number: int) -> IpsecKey:
    """Return IPsec key ``number``."""
    return IpsecKey(lamport=number, key=bytes([number]) * 16)


@pytest.fixture
def settings(tmp_path: Path) -> DataplaneSettings:
    """Settings of node 192.0.2.1."""
    return DataplaneSettings(vtep=VTEP, run_dir=tmp_path)


@pytest.fixture
def kernel() -> FakeKernel:
    """A kernel without routers, with containers /box/2 to /box/9."""
    return FakeKernel()


@pytest.fixture
def make() -> Any:
    """The makers above."""
    return SimpleNamespace(
        network=make_network,
        endpoint=make_endpoint,
        remote=make_remote,
        kernel=FakeKernel,
        key=make_key,
    )
