"""Tracks the underlay network's MTU and its support for checksum offload."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from agent.dataplane.kernel.kernel import Kernel
from agent.dataplane.kernel.path_probe import PathResult, ProbeDevice
from agent.dataplane.model import DataplaneSettings, OverlayNetwork, RemoteEndpoint
from agent.dataplane.mtu import ESP_IN_UDP_EXTRA, ETHERNET_MTU, VXLAN_OVERHEAD, network_mtu
from agent.dataplane.plan.wanted import WantedNetworks, fabric_of
from swarm.errors import HostError
from swarm.reports.problems import status_message
from swarm.util.ip import IPAddress

MAX_EXAMINED: Final = 1024
"""Maximum number of probed nodes that share no network with this node."""


def missing_address(settings: DataplaneSettings) -> str:
    """Return the error message for a host that lacks the data path address."""
    return status_message(
        f"no interface has the data path address {settings.source}",
        "restore it, or choose another one",
    )


class NetworkMtu(NamedTuple):
    """The MTU of a network's interfaces, and the largest one that this node could carry."""

    used: int
    limit: int


class Underlay:
    """Tracks the interface that carries the tunnels, and the paths to other nodes.

    Attributes:
        path_mtus: path MTUs below the device's MTU, by tunnel endpoint.
    """

    def __init__(
        self, settings: DataplaneSettings, kernel: Kernel, networks: WantedNetworks
    ) -> None:
        self._settings = settings
        self._networks = networks
        self._version = settings.vtep.version
        self._kernel = kernel
        self._mtu: int | None = None
        self._devices: tuple[object, ...] = ()
        self._examined: tuple[IPAddress, ...] = ()
        self.path_mtus: dict[IPAddress, int] = {}
        self._bad_checksums: set[IPAddress] = set()

    @property
    def checksum_offload(self) -> bool:
        """Whether offloaded checksums arrived intact in the latest probe of every path."""
        return not self._bad_checksums

    def problem(self) -> str:
        """Return the reason why the underlay interface cannot carry tunnels, or ""."""
        device = self._kernel.underlay()
        if device is None:
            return missing_address(self._settings)
        down = f"interface {device.name}, which carries the data path, is down"
        return "" if device.up else status_message(down, f"run 'ip link set {device.name} up'")

    def has_changed(self) -> bool:
        """Return whether the underlay interface or uplink MTU changed since the last call."""
        before = self._devices
        link = self._kernel.underlay()
        identity = None if link is None else (link.index, link.name, link.mtu)
        self._devices = (identity, self._kernel.uplink_mtu())
        return before not in {(), self._devices}

    def device_mtu(self) -> int:
        """Return the underlay interface's MTU, or the last known MTU if it is missing."""
        device = self._kernel.underlay()
        if device is not None:
            self._mtu = device.mtu
        return self._mtu or ETHERNET_MTU

    def default_mtu(self, network: OverlayNetwork | None = None) -> int:
        """Return the container MTU for ``network``, or for a default network if it is None."""
        if network is None:
            path_mtu = self._path_mtu(self._networks.vteps())
            return network_mtu(0, path_mtu, self._version, encrypted=False)
        if existing := self._networks.get(network.id):
            return existing.mtu
        return self._fitting_mtu(network, self._path_mtu(self._networks.vteps()))

    def network_mtu(self, network: OverlayNetwork, peers: Iterable[RemoteEndpoint]) -> NetworkMtu:
        """Choose a network's MTU, given an endpoint of each other node on it.

        If all nodes need the same MTU, it is the smallest of their limits. A limit depends only on
        its node's own paths, so the MTU rises again when the cause is gone.

        Raises:
            HostError: it is too small for the network's protocols.
        """
        limits = []
        if fabric_of(network).has_one_mtu:
            peers = tuple(peers)
            path_mtu = self._path_mtu({peer.vtep for peer in peers})
            limits = [max(peer.mtu_limit, network.min_mtu) for peer in peers if peer.mtu_limit]
        else:
            path_mtu = self._path_mtu(self._networks.vteps())
        mtu = self._fitting_mtu(network, path_mtu)
        if mtu < network.min_mtu:
            raise HostError(
                f"the underlay's MTU of {path_mtu} leaves {mtu} bytes for network {network.name}, "
                f"which needs {network.min_mtu}"
            )
        return NetworkMtu(used=min([mtu, *limits]), limit=mtu)

    def _fitting_mtu(self, network: OverlayNetwork, path_mtu: int) -> int:
        mtu = network_mtu(network.mtu, path_mtu, self._version, network.encrypted)
        if network.encrypted and self._settings.esp_in_udp and mtu >= network.min_mtu:
            # If only Docker's format fits, the host fragments the largest packets.
            return max(mtu - ESP_IN_UDP_EXTRA, network.min_mtu)
        return mtu

    def _path_mtu(self, vteps: Collection[IPAddress]) -> int:
        """Return the smallest path MTU to the given nodes."""
        paths = (mtu for vtep, mtu in self.path_mtus.items() if vtep in vteps)
        return min([self.device_mtu(), *paths])

    def open_probe_device(self, others: Collection[IPAddress]) -> ProbeDevice | None:
        """Return the device for probing all peers and ``others``, or None without an underlay."""
        device = self._kernel.open_probe_device()
        self._examined = tuple(dict.fromkeys((*others, *self._examined)))[:MAX_EXAMINED]
        if device is not None:
            device.set_peers(self._networks.vteps().union(self._examined))
        return device

    def record_path(self, vtep: IPAddress, result: PathResult) -> bool:
        """Record the result of a path probe, and return whether anything changed.

        The next check applies the change to the kernel.
        """
        before = self.path_mtus.pop(vtep, None), self.checksum_offload
        mtu = result.mtu + VXLAN_OVERHEAD[vtep.version]
        if mtu < self.device_mtu():
            self.path_mtus[vtep] = mtu
        if result.checksum_offload:
            self._bad_checksums = self._bad_checksums.intersection(self._networks.vteps()) - {vtep}
        else:
            self._bad_checksums = self._bad_checksums | {vtep}
        for network in self._networks.values():
            network.checksum_offload = self.checksum_offload
        return before != (self.path_mtus.get(vtep), self.checksum_offload)
