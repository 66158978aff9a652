"""Measures the MTU of the path to another node, and tests checksum offload and encryption on it.

Some networks, such as hosting providers' VLANs, silently drop packets that fit the interface's MTU.
Some network cards, such as vmxnet3, write wrong checksums into VXLAN packets. Either fault makes
connections between containers hang. The data plane detects both within 7 s of learning about a
node, or within 10 minutes if the path changes later. It then lowers the MTU or computes checksums
in software, until a later probe succeeds.

Each node runs an echo service behind a dedicated VXLAN device in a private namespace. The device
uses the tunnel address as both its inner and outer address. Docker engines have no such service, so
a missing reply does not prove that a path is down.

Nodes that share an encrypted network also send probes from the IPsec namespace, which a second
device receives. Replies are not encrypted, so each node tests only its outbound direction.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import math
import os
import secrets
import socket
import threading
import time
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Final, Literal

from agent.dataplane import names
from agent.dataplane.kernel.executor import create_vxlan, set_up
from agent.dataplane.model import DataplaneSettings
from agent.dataplane.mtu import ESP_OVERHEAD, overlay_mtu
from agent.dataplane.plan import probe_packet
from agent.dataplane.plan.objects import VxlanDevice
from agent.dataplane.plan.probe_packet import PROBE_VNI
from agent.linux import rtnetlink
from agent.linux.rtnetlink import RouteSocket, loopback_up
from agent.linux.sysctl import IpSysctls
from swarm.linux.netns import in_netns, in_new_netns, own_netns
from swarm.linux.userns import set_buffer
from swarm.util.ip import IPAddress

PROBE_PORT: Final = 7

NONCE_SIZE: Final = 16
"""Size in bytes of the nonce that starts a probe. The reply contains only the nonce."""
SMALL_SIZE: Final = 128
"""Size in bytes of an IP packet that is small enough for any path."""
MIN_MTU: Final = {4: 576, 6: 1280}
"""Smallest path MTU that the standards allow, by IP version."""
MTU_STEP: Final = 4
FIRST_TIMEOUT = 1.0
"""Seconds to wait for the first reply of a measurement."""
MIN_TIMEOUT = 0.1
"""Minimum seconds to wait for each reply after the first."""
TIMEOUT_FACTOR: Final = 8
"""Timeout for later replies, as a multiple of the first round-trip time."""
FEW_ATTEMPTS: Final = 3
"""Number of lost probes that rules out one size in the MTU search, or ends a measurement."""
MANY_ATTEMPTS: Final = 5
"""Number of lost probes that proves a fault. Random loss must not be mistaken for a small MTU."""
MAX_ROUNDS: Final = 2 * MANY_ATTEMPTS
"""Number of attempts after which a path is considered too lossy to measure."""

_BUFFER: Final = 4 << 20
"""Bytes that a probe socket may queue. All nodes count their lost probes at the same time."""
_HEADERS: Final = {4: 28, 6: 48}
_SO_NO_CHECK: Final = 11
_UDP_NO_CHECK6_TX: Final = 101
_UDP_NO_CHECK6_RX: Final = 102
_UDP_CHECKSUM_OFFSET: Final = 6
_IP_MTU_DISCOVER: Final = 10
_IPV6_MTU_DISCOVER: Final = 23
_PMTUDISC_DONT: Final = 0
_PMTUDISC_PROBE: Final = 3

_Kind = Literal["plain", "offloaded", "encrypted", "like-esp-in-udp"]


@dataclass(slots=True)
class ProbeDevice:
    """The VXLAN device and sockets used for probes. Only the worker thread changes them.

    Attributes:
        mtu: the device's MTU, which is the size of the largest probe.
        echo: answers the probes of other nodes.
        offloaded: sends probes whose checksum the hardware computes.
        plain: sends probes without checksum.
        netns: a descriptor of the device's namespace.
        peers: the tunnel endpoints that the device has routes to.
        has_ipsec: whether it receives the probes that the IPsec namespace has decrypted.
    """

    settings: DataplaneSettings
    version: int
    mtu: int
    netlink: RouteSocket
    index: int
    echo: socket.socket
    offloaded: socket.socket
    plain: socket.socket
    encrypted: EncryptedSender
    netns: int
    peers: frozenset[IPAddress] = field(default=frozenset())
    has_ipsec: bool = False

    @classmethod
    def create(
        cls, settings: DataplaneSettings, underlay_mtu: int, host: int, encrypted: EncryptedSender
    ) -> ProbeDevice:
        """Create the probe device in a new namespace, which lasts until the device is closed.

        Raises:
            ConflictError: another device uses the VNI, perhaps that of the previous agent.
            HostError: the kernel refused.
        """
        vtep = settings.vtep
        mtu = overlay_mtu(underlay_mtu, vtep.version, encrypted=False)
        device = VxlanDevice.create(settings, PROBE_VNI, mtu)
        with in_new_netns():
            create_vxlan(device, host, dont_fragment=True)
            loopback_up()
            netlink = RouteSocket()
            index = netlink.index(device.ifname)
            set_up(device, netlink)
            netlink.request(
                rtnetlink.put_address(index, ipaddress.ip_interface(vtep), prefix_route=False),
            )
            echo, offloaded, plain = (_open_socket(vtep.version) for _ in range(3))
            netns = own_netns()
        echo.bind((str(vtep), PROBE_PORT))
        plain.bind((str(vtep), 0))
        for sock in (echo, plain):
            _disable_checksum(sock, vtep.version)
            set_buffer(sock, socket.SO_RCVBUF, _BUFFER)
            set_buffer(sock, socket.SO_SNDBUF, _BUFFER)
        sockets = echo, offloaded, plain, encrypted
        return cls(settings, vtep.version, device.mtu, netlink, index, *sockets, netns)

    def connect_ipsec(self, ipsec_netns: int) -> None:
        """Add the device that receives the probes from the IPsec namespace."""
        device = VxlanDevice.create(self.settings, PROBE_VNI, self.mtu, encrypted=True)
        with in_netns(self.netns), IpSysctls() as sysctls:
            self.netlink.request(rtnetlink.delete_link(device.ifname))  # of an earlier namespace
            create_vxlan(device, ipsec_netns)
            for name in ("all", device.ifname):  # The replies leave through the other device.
                sysctls.write(f"net/ipv4/conf/{name}/rp_filter", "0")
            set_up(device, self.netlink)
        self.has_ipsec = True

    def follow_underlay(self, underlay_mtu: int) -> None:
        """Adjust the probe device's MTU to that of the underlay."""
        mtu = overlay_mtu(underlay_mtu, self.version, encrypted=False)
        if mtu != self.mtu and mtu >= MIN_MTU[self.version]:
            self.netlink.request(rtnetlink.set_link(self.index, mtu=mtu))
            self.mtu = mtu

    def set_peers(self, peers: Collection[IPAddress]) -> None:
        """Replace the set of peers to which the probe device has routes."""
        for peer in self.peers.symmetric_difference(peers):
            mac = names.vxlan_mac(peer, PROBE_VNI)
            target = ipaddress.ip_network(peer)
            if peer in self.peers:
                self.netlink.request(
                    rtnetlink.delete_route(target, protocol=names.ROUTE_PROTOCOL, index=self.index),
                    rtnetlink.delete_neighbour(self.index, peer),
                    rtnetlink.delete_fdb_entry(self.index, mac, peer),
                )
            else:
                self.netlink.request(
                    rtnetlink.put_fdb_entry(self.index, mac, peer),
                    rtnetlink.put_neighbour(self.index, peer, mac),
                    rtnetlink.put_route(target, protocol=names.ROUTE_PROTOCOL, index=self.index),
                )
        self.peers = frozenset(peers)

    def send(self, data: bytes, peer: IPAddress, kind: _Kind) -> None:
        """Send one probe. The calling thread must be in the host's network namespace."""
        if kind in {"plain", "offloaded"}:
            sock = self.offloaded if kind == "offloaded" else self.plain
            sock.sendto(data, (str(peer), PROBE_PORT))
            return
        ports = self.plain.getsockname()[1], PROBE_PORT
        packet = probe_packet.build(PROBE_VNI, self.settings.vtep, peer, ports, data)
        if kind == "encrypted":
            self.encrypted.send([(packet, peer)])
        else:
            _send_like_esp_in_udp(self.settings, packet, peer)

    def close(self) -> None:
        """Remove the device."""
        self.netlink.results([rtnetlink.delete_link_group(names.DEVICE_GROUP)])
        for sock in (self.netlink, self.echo, self.offloaded, self.plain):
            sock.close()
        os.close(self.netns)


class EncryptedSender:
    """A socket in the IPsec namespace that the worker thread opens, and the event loop uses."""

    def __init__(self, settings: DataplaneSettings) -> None:
        self._settings = settings
        self._lock = threading.Lock()
        self._socket: socket.socket | None = None

    def open(self) -> None:
        """Open the socket in the calling thread's namespace."""
        self.close()
        with _open_socket(self._settings.vtep.version, _PMTUDISC_DONT) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # for the next agent
            _bind_sender(sock, self._settings, names.ENCRYPTED_SOURCE_PORTS[0])
            set_buffer(sock, socket.SO_SNDBUF, _BUFFER)
            self._socket = sock.dup()

    def send(self, packets: Iterable[tuple[bytes, IPAddress]]) -> bool:
        """Send prebuilt VXLAN packets to their peers, and return whether the socket is open."""
        with self._lock:
            if self._socket is not None:
                _send_all(self._socket, self._settings.port, packets)
            return self._socket is not None

    def close(self) -> None:
        with self._lock:
            if self._socket is not None:
                self._socket.close()
            self._socket = None


def send_vxlan(settings: DataplaneSettings, packets: Iterable[tuple[bytes, IPAddress]]) -> None:
    """Send prebuilt VXLAN packets from the host to their peers, treating errors as packet loss.

    Raises:
        OSError: no socket could be opened, which says nothing about the path.
    """
    first, last = names.source_ports(encrypted=False)
    with _open_socket(settings.vtep.version, _PMTUDISC_DONT) as sock, contextlib.suppress(OSError):
        _bind_sender(sock, settings, first + secrets.randbelow(last - first))
        _send_all(sock, settings.port, packets)


def _bind_sender(sock: socket.socket, settings: DataplaneSettings, port: int) -> None:
    if settings.vtep.version == 4:  # NAT cannot correct a checksum that is encrypted
        _disable_checksum(sock, 4)
    sock.bind((str(settings.source), port))


def _send_all(sock: socket.socket, port: int, packets: Iterable[tuple[bytes, IPAddress]]) -> None:
    for packet, vtep in packets:
        with contextlib.suppress(OSError):
            sock.sendto(packet, (str(vtep), port))


def _send_like_esp_in_udp(settings: DataplaneSettings, packet: bytes, vtep: IPAddress) -> None:
    """Send a probe that imitates ESP in UDP. VXLAN owns the source port, so the socket is raw."""
    family = rtnetlink.FAMILY[vtep.version]
    with socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_UDP) as sock:
        sock.setblocking(False)
        if vtep.version == 6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_CHECKSUM, _UDP_CHECKSUM_OFFSET)
        sock.bind((str(settings.source), 0))
        sock.sendto(probe_packet.imitate_esp_in_udp(packet, settings.port), (str(vtep), 0))


def _open_socket(version: int, discovery: int = _PMTUDISC_PROBE) -> socket.socket:
    sock = socket.socket(socket.AF_INET if version == 4 else socket.AF_INET6, socket.SOCK_DGRAM)
    sock.setblocking(False)
    if version == 4:
        sock.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, discovery)
    else:
        sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_MTU_DISCOVER, discovery)
        sock.setsockopt(socket.IPPROTO_UDP, _UDP_NO_CHECK6_RX, 1)
    return sock


def _disable_checksum(sock: socket.socket, version: int) -> None:
    if version == 4:
        sock.setsockopt(socket.SOL_SOCKET, _SO_NO_CHECK, 1)
    else:
        sock.setsockopt(socket.IPPROTO_UDP, _UDP_NO_CHECK6_TX, 1)


@dataclass(frozen=True, slots=True, kw_only=True)
class PathResult:
    """The result of probing the path to another node.

    Attributes:
        mtu: size of the largest IP packet inside the tunnel that arrives, bytes.
        checksum_offload: whether packets with offloaded checksums arrive.
        encrypted_loss: which encrypted packets are lost, ``all`` or ``large``; else empty.
        esp_in_udp_passes: whether packets shaped like ESP in UDP arrive, or None if not tested.
    """

    mtu: int
    checksum_offload: bool
    encrypted_loss: str = ""
    esp_in_udp_passes: bool | None = None

    @property
    def has_loss(self) -> bool:
        """Whether the path drops encrypted packets, in their current or their intended format."""
        return bool(self.encrypted_loss) or self.esp_in_udp_passes is False


class _InconclusiveError(Exception):
    """A measurement failed because even small control packets were lost."""


class PathProber:
    """Probes paths from the event loop, and answers the probes of other nodes.

    Attributes:
        heard: the monotonic time of the last probe received from each peer.
    """

    def __init__(self, device: ProbeDevice) -> None:
        self._device = device
        self._answers: dict[bytes, asyncio.Future[bool]] = {}
        self.heard: dict[IPAddress, float] = {}
        self._sound: dict[IPAddress, float] = {}  # The timeout of each healthy path.
        self._closed = False
        loop = asyncio.get_running_loop()
        loop.add_reader(device.echo, self._answer)
        for sock in (device.offloaded, device.plain):
            loop.add_reader(sock, self._receive, sock)

    @property
    def peers(self) -> frozenset[IPAddress]:
        """The tunnel addresses of the peers that can be probed."""
        return self._device.peers

    def close(self) -> None:
        """Stop reading the sockets and abort all measurements. Call before closing the device."""
        self._closed = True
        for answer in self._answers.values():
            if not answer.done():
                answer.set_result(False)
        loop = asyncio.get_running_loop()
        for sock in (self._device.echo, self._device.offloaded, self._device.plain):
            loop.remove_reader(sock)

    def _answer(self) -> None:
        try:
            nonce, sender = self._device.echo.recvfrom(NONCE_SIZE)
            peer = ipaddress.ip_address(sender[0])
            if peer in self._device.peers:
                self.heard[peer] = time.monotonic()
            self._device.echo.sendto(nonce, sender)
        except OSError:
            return  # the sender is not known (any more)

    def _receive(self, sock: socket.socket) -> None:
        try:
            answer = self._answers.get(sock.recv(NONCE_SIZE))
        except OSError:
            return
        if answer is not None and not answer.done():
            answer.set_result(True)

    async def measure(
        self, peer: IPAddress, encrypted_mtu: int = 0, *, try_esp_in_udp: bool = False
    ) -> PathResult | None:
        """Probe the path to ``peer``, or return None if it does not answer reliably.

        ``encrypted_mtu`` is the largest MTU of the encrypted networks shared with it, or 0.
        ``try_esp_in_udp`` also tests whether the link could switch to that format.
        """
        mtu = self._device.mtu
        timeout = self._sound.pop(peer, 0.0)
        # Two probes confirm that a path still has neither bad checksums nor a small MTU.
        offload = (
            bool(timeout)
            and await self._arrives(peer, SMALL_SIZE, 1, timeout, kind="offloaded")
            and await self._arrives(peer, mtu, 1, timeout)
        )
        try:
            if not offload:
                timeout = await self._find_timeout(peer)
                offload = await self._passes(
                    peer, SMALL_SIZE, MANY_ATTEMPTS, timeout, kind="offloaded"
                )
                if not await self._passes(peer, mtu, MANY_ATTEMPTS, timeout):
                    mtu = await self._find_mtu(peer, timeout)
            if not mtu:
                return None
            loss = await self._find_encrypted_loss(peer, encrypted_mtu, mtu, timeout)
            esp_in_udp_passes = None
            if try_esp_in_udp:
                esp_in_udp_passes = await self._passes(
                    peer, mtu, MANY_ATTEMPTS, timeout, kind="like-esp-in-udp"
                )
        except _InconclusiveError:
            return None
        if offload and mtu == self._device.mtu and not loss:
            self._sound[peer] = timeout
        return PathResult(
            mtu=mtu,
            checksum_offload=offload,
            encrypted_loss=loss,
            esp_in_udp_passes=esp_in_udp_passes,
        )

    async def _find_timeout(self, peer: IPAddress) -> float:
        """Return the seconds to wait for each of a peer's replies, or raise _InconclusiveError."""
        start = time.monotonic()
        if not await self._arrives(peer, SMALL_SIZE, FEW_ATTEMPTS, FIRST_TIMEOUT):
            raise _InconclusiveError
        elapsed = time.monotonic() - start
        return min(FIRST_TIMEOUT, max(MIN_TIMEOUT, TIMEOUT_FACTOR * elapsed))

    async def _find_encrypted_loss(
        self, peer: IPAddress, encrypted_mtu: int, path_mtu: int, seconds: float
    ) -> str:
        """Return which encrypted probes are lost: ``all``, ``large``, or an empty string."""
        if not encrypted_mtu:
            return ""
        if not await self._passes(peer, SMALL_SIZE, MANY_ATTEMPTS, seconds, kind="encrypted"):
            return "all"
        if encrypted_mtu + ESP_OVERHEAD > path_mtu:
            return ""  # the networks' MTU is about to be lowered
        if not await self._passes(peer, encrypted_mtu, MANY_ATTEMPTS, seconds, kind="encrypted"):
            return "large"
        return ""

    async def _find_mtu(self, peer: IPAddress, seconds: float) -> int:
        """Return the path MTU, rounded down to ``MTU_STEP``, or 0 if it is below the minimum."""
        minimum = MIN_MTU[self._device.version]
        if not await self._passes(peer, minimum, MANY_ATTEMPTS, seconds):
            return 0
        good = minimum // MTU_STEP
        bad = math.ceil(self._device.mtu / MTU_STEP)
        while bad - good > 1:
            middle = (good + bad) // 2
            if await self._passes(peer, middle * MTU_STEP, FEW_ATTEMPTS, seconds):
                good = middle
            else:
                bad = middle
        return good * MTU_STEP

    async def _passes(
        self, peer: IPAddress, size: int, losses: int, seconds: float, *, kind: _Kind = "plain"
    ) -> bool:
        """Return whether the path delivers probes of the given size and kind.

        Each probe is followed by a small control packet. The result is false once ``losses``
        consecutive probes are lost although their control packets arrive.

        Raises:
            _InconclusiveError: too many of these controls were lost as well.
        """
        lost = 0
        for _ in range(MAX_ROUNDS):
            arrived, control = await asyncio.gather(
                self._arrives(peer, size, 1, seconds, kind=kind),
                self._arrives(peer, SMALL_SIZE, 1, seconds),
            )
            lost = lost + 1 if control else 0
            if arrived or lost == losses:
                return arrived
        raise _InconclusiveError

    async def _arrives(
        self,
        peer: IPAddress,
        size: int,
        attempts: int,
        seconds: float,
        *,
        kind: _Kind = "plain",
    ) -> bool:
        """Return whether any of ``attempts`` probes is answered, waiting ``seconds`` for each."""
        for _ in range(attempts):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    return await self.send(peer, size, kind)
        return False

    def send(
        self, peer: IPAddress, size: int = SMALL_SIZE, kind: _Kind = "plain"
    ) -> asyncio.Future[bool]:
        """Send one probe. The result is true once it is answered, or false if the prober closes.

        The caller must cancel the future if it stays pending.
        """
        answer: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        if self._closed:
            answer.set_result(False)
            return answer
        nonce = os.urandom(NONCE_SIZE)
        self._answers[nonce] = answer
        answer.add_done_callback(lambda _: self._answers.pop(nonce))
        with contextlib.suppress(OSError):  # A probe that cannot be sent is lost.
            self._device.send(nonce.ljust(size - _HEADERS[peer.version], b"\0"), peer, kind)
        return answer
