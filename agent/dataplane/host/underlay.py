"""The underlay network: its MTU, and whether checksums can be offloaded."""

from __future__ import annotations

from collections.abc import Collection

from agent.dataplane.kernel.kernel import Kernel
from agent.dataplane.kernel.path_probe import PathResult
from agent.dataplane.model import DataplaneSettings, OverlayNetwork
from agent.dataplane.mtu import ETHERNET_MTU, VXLAN_OVERHEAD, network_mtu
from swarm.errors import HostError
from swarm.ip import IPAddress


class Underlay:
    """What is known about the device with the tunnel address, and about the paths to other nodes.

    Attributes:
        path_mtus: path MTUs below the device's MTU, by tunnel endpoint.
    """

    def __init__(self, settings: DataplaneSettings, kernel: Kernel) -> None:
        self._version = settings.vtep.version
        self._kernel = kernel
        self._mtu: int | None = None
        self.path_mtus: dict[IPAddress, int] = {}
        self._bad_checksums: set[IPAddress] = set()

    @property
    def checksum_offload(self) -> bool:
        """Whether the device's checksums arrived intact on every path, when that was last probed."""
        return not self._bad_checksums

    def device_mtu(self) -> int:
        """Return the MTU of the device; the last known one while no device has the tunnel address."""
        device = self._kernel.underlay()
        if device is not None:
            self._mtu = device.mtu
        return self._mtu or ETHERNET_MTU

    def default_mtu(self, vteps: Collection[IPAddress], *, encrypted: bool) -> int:
        """Return the MTU of containers on networks that do not request another one.

        Args:
            vteps: tunnel endpoints of the other nodes.
            encrypted: whether the network is.
        """
        return network_mtu(0, self._path_mtu(vteps), self._version, encrypted)

    def network_mtu(self, network: OverlayNetwork, vteps: Collection[IPAddress]) -> int:
        """Return the MTU of a network's interfaces.

        Raises:
            HostError: it is too small for the network's protocols.
        """
        path_mtu = self._path_mtu(vteps)
        mtu = network_mtu(network.mtu, path_mtu, self._version, network.encrypted)
        if mtu < network.min_mtu:
            raise HostError(
                f"the underlay's MTU of {path_mtu} leaves {mtu} bytes for network {network.name}, "
                f"which needs {network.min_mtu}"
            )
        return mtu

    def _path_mtu(self, vteps: Collection[IPAddress]) -> int:
        """Return the smallest MTU on the way to another node."""
        return min(
            [self.device_mtu(), *(mtu for vtep, mtu in self.path_mtus.items() if vtep in vteps)]
        )

    def apply_path_result(
        self, vtep: IPAddress, result: PathResult, vteps: Collection[IPAddress]
    ) -> bool:
        """Note what a path carries; return whether that is new. ``vteps`` are the paths that are still probed."""
        before = self.path_mtus.pop(vtep, None), self.checksum_offload
        mtu = result.mtu + VXLAN_OVERHEAD[vtep.version]
        if mtu < self.device_mtu():
            self.path_mtus[vtep] = mtu
        if result.checksum_offload:
            self._bad_checksums = self._bad_checksums.intersection(vteps) - {vtep}
        else:
            self._bad_checksums = self._bad_checksums | {vtep}
        return before != (self.path_mtus.get(vtep), self.checksum_offload)
