"""The underlay network: its MTU, and whether checksums can be offloaded."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from agent.dataplane.kernel.kernel import Kernel
from agent.dataplane.kernel.path_probe import PathResult, ProbeDevice
from agent.dataplane.model import DataplaneSettings, OverlayNetwork
from agent.dataplane.mtu import ESP_IN_UDP_EXTRA, ETHERNET_MTU, VXLAN_OVERHEAD, network_mtu
from agent.dataplane.plan.wanted import WantedNetworks
from swarm.errors import HostError
from swarm.util.ip import IPAddress

MAX_EXAMINED: Final = 1024
"""Nodes without endpoints on our networks whose paths can be probed."""


def missing_address(settings: DataplaneSettings) -> str:
    """Return the problem of a host that lacks the data path address."""
    return f"no interface has the data path address {settings.source}: restore it, or choose another one"


class Underlay:
    """What is known about the device with the tunnel address, and about the paths to other nodes.

    Attributes:
        path_mtus: path MTUs below the device's MTU, by tunnel endpoint.
    """

    def __init__(
        self, settings: DataplaneSettings, kernel: Kernel, networks: WantedNetworks
    ) -> None:
        self._settings, self._networks = settings, networks
        self._version = settings.vtep.version
        self._kernel = kernel
        self._mtu: int | None = None
        self._devices: tuple[object, ...] = ()
        self._examined: tuple[IPAddress, ...] = ()
        self.path_mtus: dict[IPAddress, int] = {}
        self._bad_checksums: set[IPAddress] = set()

    @property
    def checksum_offload(self) -> bool:
        """Whether the device's checksums arrived intact on every path, when that was last probed."""
        return not self._bad_checksums

    def problem(self) -> str:
        """Return why the device cannot carry tunnels; empty if it can."""
        device = self._kernel.underlay()
        if device is None:
            return missing_address(self._settings)
        down = f"interface {device.name}, which carries the data path, is down"
        return "" if device.up else f"{down}: run 'ip link set {device.name} up'"

    def has_changed(self) -> bool:
        """Tell whether this device or the host's uplink has changed since the last call."""
        before, link = self._devices, self._kernel.underlay()
        self._devices = link and (link.index, link.name, link.mtu), self._kernel.uplink_mtu()
        return before not in {(), self._devices}

    def device_mtu(self) -> int:
        """Return the MTU of the device; the last known one while no device has the tunnel address."""
        device = self._kernel.underlay()
        if device is not None:
            self._mtu = device.mtu
        return self._mtu or ETHERNET_MTU

    def default_mtu(self, network: OverlayNetwork | None = None) -> int:
        """Return the MTU that containers get on a network, or on one without options."""
        if network is None:
            return network_mtu(0, self._path_mtu(), self._version, encrypted=False)
        mtu = network_mtu(network.mtu, self._path_mtu(), self._version, network.encrypted)
        if network.encrypted and self._settings.esp_in_udp and mtu >= network.min_mtu:
            # If only Docker's format fits, the host fragments the largest packets.
            return max(mtu - ESP_IN_UDP_EXTRA, network.min_mtu)
        return mtu

    def network_mtu(self, network: OverlayNetwork) -> int:
        """Return the MTU of a network's interfaces.

        Raises:
            HostError: it is too small for the network's protocols.
        """
        path_mtu, mtu = self._path_mtu(), self.default_mtu(network)
        if mtu < network.min_mtu:
            raise HostError(
                f"the underlay's MTU of {path_mtu} leaves {mtu} bytes for network {network.name}, "
                f"which needs {network.min_mtu}"
            )
        return mtu

    def _path_mtu(self) -> int:
        """Return the smallest MTU on the way to another node."""
        vteps = self._networks.vteps()
        paths = (mtu for vtep, mtu in self.path_mtus.items() if vtep in vteps)
        return min([self.device_mtu(), *paths])

    def open_probe_device(self, vni: int, others: Collection[IPAddress]) -> ProbeDevice | None:
        """Return the device that probes our networks' nodes and ``others``, if there is one."""
        device = self._kernel.open_probe_device(vni)
        self._examined = tuple(dict.fromkeys((*others, *self._examined)))[:MAX_EXAMINED]
        if device is not None:
            device.set_peers(self._networks.vteps().union(self._examined))
        return device

    def record_path(self, vtep: IPAddress, result: PathResult) -> bool:
        """Note what a path carries; return whether that is new. The next check adapts to it."""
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
