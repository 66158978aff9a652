"""A process in a network namespace of its own that executes what the test process asks for.

Run as ``python child.py node`` (may run a data plane) or ``python child.py container``. Requests and answers
are pickles on standard input and output, each after its length.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import os
import pickle
import resource
import select
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
import traceback
import types
from collections.abc import Callable, Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from agent.linux import ethtool, rtnetlink
from swarm.linux import libc
from swarm.linux.netns import NetnsDirectory, in_netns, open_netns

IP_MTU_DISCOVER, IP_PMTUDISC_DO = 10, 2
PATIENCE = 20.0
"""Seconds to wait for an answer that must come."""
MIN_PINGS = 11
"""Requests of :func:`ping_start`, however soon it is stopped."""


def family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


# --- ping ------------------------------------------------------------------------------------


def checksum(data: bytes) -> int:
    """Return the Internet checksum (RFC 1071)."""
    total = sum(struct.unpack(f"!{len(data) // 2}H", data))
    total = (total >> 16) + (total & 0xFFFF)
    return ~(total + (total >> 16)) & 0xFFFF


class Pinger:
    """An ICMP or ICMPv6 echo client with don't-fragment set."""

    def __init__(self, address: str, size: int = 56) -> None:
        self.v6 = ":" in address
        self.address = address
        protocol = socket.IPPROTO_ICMPV6 if self.v6 else socket.IPPROTO_ICMP
        self.socket = socket.socket(family(address), socket.SOCK_RAW, protocol)
        if not self.v6:
            self.socket.setsockopt(socket.IPPROTO_IP, IP_MTU_DISCOVER, IP_PMTUDISC_DO)
        self.payload = b"x" * (size - (48 if self.v6 else 28))
        self.sequence = 0
        self.ident = os.getpid() & 0xFFFF

    def ping(self, timeout: float) -> int:
        """Send one request; return 1 if it was answered."""
        if not self.send():
            return 0
        end = time.monotonic() + timeout
        # An answer that is already there counts, even if this process was stalled until after the end.
        while select.select([self.socket], [], [], max(end - time.monotonic(), 0))[0]:
            if self.answered():
                return 1
            if time.monotonic() > end + PATIENCE:
                break
        return 0

    def send(self) -> bool:
        """Send the next request; return whether the kernel accepted it."""
        self.sequence = (self.sequence + 1) & 0xFFFF
        kind = 128 if self.v6 else 8
        body = struct.pack("!BBHHH", kind, 0, 0, self.ident, self.sequence) + self.payload
        if not self.v6:
            value = checksum(body + b"\0" * (len(body) & 1))
            body = body[:2] + struct.pack("!H", value) + body[4:]
        try:
            self.socket.sendto(body, (self.address, 0))
        except OSError:
            return False
        return True

    def answered(self, *, latest: bool = True) -> bool:
        """Read one packet; return whether it answers the latest request, or any."""
        try:
            data = self.socket.recv(65536)
        except OSError:
            return False
        data = data if self.v6 else data[(data[0] & 15) * 4 :]
        ident, sequence = struct.unpack_from("!HH", data, 4)
        return (data[0], ident) == (129 if self.v6 else 0, self.ident) and (
            sequence == self.sequence or not latest
        )


def ping(address: str, *, size: int = 56, count: int = 1, timeout: float = 0.5) -> int:
    """Send echo requests, IP packets of ``size`` bytes; return the number of answers."""
    pinger = Pinger(address, size)
    with pinger.socket:
        return sum(pinger.ping(timeout) for _ in range(count))


def ping_until(address: str, seconds: float) -> bool:
    """Ping every 2 ms until there is an answer; return whether there was one in time."""
    pinger = Pinger(address)
    end = time.monotonic() + seconds
    with pinger.socket:
        while time.monotonic() < end:
            pinger.send()
            if select.select([pinger.socket], [], [], 0.002)[0] and pinger.answered(latest=False):
                return True
    return False


def reach(pairs: list[tuple[str, str]], timeout: float = PATIENCE) -> list[tuple[str, str]]:
    """Ping from each namespace (by path) to an address; return the pairs that got no answer.

    All requests are sent at once; those without an answer are repeated until the timeout.
    """
    allow_many_files()
    pingers: dict[int, tuple[Pinger, tuple[str, str]]] = {}
    for path, address in pairs:
        with in_netns(path):
            pinger = Pinger(address)
        pingers[pinger.socket.fileno()] = (pinger, (path, address))
    left = set(pingers)
    end = time.monotonic() + timeout
    while left and time.monotonic() < end:
        poller = select.poll()
        for fd in left:
            poller.register(fd, select.POLLIN)
            pingers[fd][0].send()
        again = time.monotonic() + 0.5
        while left and (rest := again - time.monotonic()) > 0:
            for fd, _ in poller.poll(rest * 1000):
                if pingers[fd][0].answered():
                    poller.unregister(fd)
                    left.discard(fd)
    for pinger, _ in pingers.values():
        pinger.socket.close()
    return [pingers[fd][1] for fd in left]


# --- traffic in the background ---------------------------------------------------------------


class Background:
    """Traffic that continues while the test does something else."""

    def __init__(self, work: Callable[[threading.Event], Any]) -> None:
        self.stop = threading.Event()
        self.result: Any = None
        self.thread = threading.Thread(target=self._run, args=(work,), daemon=True)
        self.thread.start()

    def _run(self, work: Callable[[threading.Event], Any]) -> None:
        try:
            self.result = work(self.stop)
        except Exception as error:  # noqa: BLE001  # raised by finish()
            self.result = error


_background: dict[str, Background] = {}
_servers: list[Any] = []
_pinged = threading.Event()


def finish(name: str) -> Any:
    """End background traffic and return its result."""
    job = _background.pop(name)
    job.stop.set()
    job.thread.join()
    if isinstance(job.result, Exception):
        raise job.result
    return job.result


def ping_start(
    address: str, interval: float = 0.002, timeout: float = 1.0, *, netns: str = ""
) -> None:
    """Ping until :func:`ping_stop`, if wanted from another namespace."""
    with in_netns(netns) if netns else contextlib.nullcontext():
        pinger = Pinger(address)

    def work(stop: threading.Event) -> tuple[int, int]:
        sent = answered = 0
        with pinger.socket:
            while not stop.is_set() or sent < MIN_PINGS:
                sent += 1
                answered += pinger.ping(timeout)
                _pinged.set()
                stop.wait(interval)
        return sent, answered

    _background["ping"] = Background(work)


def ping_await(count: int, timeout: float) -> None:
    """Wait until :func:`ping_start` has finished this many more requests."""
    for _ in range(count):
        _pinged.clear()
        assert _pinged.wait(timeout), "the pings have stopped"


def ping_stop() -> tuple[int, int]:
    """Return the numbers of requests and answers."""
    sent, answered = finish("ping")
    return sent, answered


def stream_start(address: str, port: int = 7777) -> None:
    """Send and receive on one TCP connection until ``finish("stream")``."""
    connection = socket.create_connection((address, port), timeout=PATIENCE)

    def work(stop: threading.Event) -> int:
        rounds = 0
        with connection:
            receive(connection, 64)
            stopped = False
            while not stopped:
                stopped = stop.is_set()  # the last round begins after whatever the test has done
                connection.sendall(b"z" * 1000)
                receive(connection, 1000)
                rounds += 1
                stop.wait(0.002)
        return rounds

    _background["stream"] = Background(work)


def udp_count_start(address: str, port: int = 7778) -> None:
    """Collect the senders of datagrams that arrive at a port until ``finish("count")``."""
    receiver = socket.socket(family(address), socket.SOCK_DGRAM)
    receiver.bind((address, port))

    def work(stop: threading.Event) -> list[str]:
        senders = []
        with receiver:
            while not stop.is_set() or select.select([receiver], [], [], 0.1)[0]:
                if select.select([receiver], [], [], 0.02)[0]:
                    senders.append(receiver.recvfrom(100)[1][0])
        return senders

    _background["count"] = Background(work)


def capture_start(device: str) -> None:
    """Collect all frames of a device, in both directions, until ``finish("capture")``."""
    receiver = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))  # ETH_P_ALL
    receiver.setsockopt(socket.SOL_SOCKET, 33, 16 << 20)  # SO_RCVBUFFORCE
    receiver.bind((device, 0))

    def work(stop: threading.Event) -> list[bytes]:
        frames = []
        while select.select([receiver], [], [], 0.05)[0] or not stop.is_set():
            if select.select([receiver], [], [], 0)[0]:
                frames.append(receiver.recv(1 << 16))
        _, dropped = struct.unpack("=II", receiver.getsockopt(263, 6, 8))  # PACKET_STATISTICS
        receiver.close()
        if dropped:
            raise RuntimeError(f"the capture has lost {dropped} frames")
        return frames

    _background["capture"] = Background(work)


# --- TCP and UDP -----------------------------------------------------------------------------


def receive(connection: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        data += connection.recv(size - len(data))
    return data


def serve(address: str, port: int = 7777) -> None:
    """Answer each TCP connection with the client's address, then echo; echo UDP datagrams."""
    listener = socket.create_server((address, port), family=family(address), backlog=64)
    udp = socket.socket(family(address), socket.SOCK_DGRAM)
    udp.bind((address, port))
    _servers.extend([listener, udp])

    def answer(connection: socket.socket, peer: str) -> None:
        with connection:
            connection.sendall(peer.encode().ljust(64))
            while data := connection.recv(65536):
                connection.sendall(data)

    def accept() -> None:
        while True:
            connection, peer = listener.accept()
            threading.Thread(target=answer, args=(connection, peer[0]), daemon=True).start()

    def echo() -> None:
        while True:
            data, peer = udp.recvfrom(65536)
            udp.sendto(data, peer)

    threading.Thread(target=accept, daemon=True).start()
    threading.Thread(target=echo, daemon=True).start()


def fetch(
    address: str, size: int = 0, port: int = 7777, timeout: float = PATIENCE
) -> tuple[str, int]:
    """Send ``size`` bytes to a server; return our address as it sees it, and the bytes that came back."""
    with socket.create_connection((address, port), timeout=timeout) as connection:
        seen = receive(connection, 64)
        sender = threading.Thread(target=connection.sendall, args=(b"y" * size,))
        sender.start()
        received = 0
        while received < size:
            received += len(connection.recv(1 << 16))
        sender.join()
    return seen.decode().strip(), received


def refusal(address: str, port: int = 7777, timeout: float = 3.0) -> str:
    """Try to connect; return the name of the error, empty if there is none."""
    try:
        socket.create_connection((address, port), timeout=timeout).close()
    except TimeoutError:
        return "TIMEOUT"
    except OSError as error:
        return errno.errorcode[error.errno or 0]
    return ""


def segment(address: str, port: int = 7777) -> int:
    """Return the size of the largest TCP segment that a connection would send, bytes."""
    with socket.create_connection((address, port), timeout=PATIENCE) as connection:
        return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)


def udp_from(source: str, address: str, port: int = 7777, timeout: float = 0.3) -> bool:
    """Send a datagram from any source address; return whether there was an echo."""
    with socket.socket(family(address), socket.SOCK_DGRAM) as sender:
        sender.bind((source, 0))
        sender.settimeout(timeout)
        sender.sendto(b"spoof", (address, port))
        try:
            return bool(sender.recv(100))
        except OSError:
            return False


def send_udp(source: str, address: str, port: int = 7778) -> None:
    """Send one datagram from ``source``."""
    with socket.socket(family(address), socket.SOCK_DGRAM) as sender:
        sender.bind((source, 0))
        sender.sendto(b"x", (address, port))


def send_payload(address: str, port: int, data: bytes, count: int = 1) -> None:
    """Send datagrams with this content."""
    with socket.socket(family(address), socket.SOCK_DGRAM) as sender:
        for _ in range(count):
            sender.sendto(data, (address, port))


def inject(device: str, frames: Iterable[bytes]) -> None:
    """Send whole frames on a device."""
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as sender:
        sender.bind((device, 0))
        for frame in frames:
            sender.send(frame)


def advertise(source: str, device: str) -> None:
    """Send a router advertisement: we are a default router for half an hour (RFC 4861, 4.2)."""
    with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as sender:
        sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
        index = socket.if_nametoindex(device)
        sender.bind((source, 0, 0, index))
        message = struct.pack("!BBHBBHII", 134, 0, 0, 64, 0, 1800, 0, 0)
        sender.sendto(message, ("ff02::1", 0, 0, index))


# --- the host --------------------------------------------------------------------------------


def sh(command: str) -> str:
    """Run a shell command in this namespace and return its output."""
    done = subprocess.run(
        ["/bin/sh", "-ec", command], capture_output=True, text=True, check=False, timeout=20
    )
    if done.returncode:
        raise RuntimeError(f"{command!r}: {done.stderr}")
    return done.stdout


def read(path: str) -> str:
    """Return the content of a file in this namespace."""
    return Path(path).read_text(encoding="ascii").strip()


def set_checksum_offload(device: str, *, on: bool) -> None:
    ethtool.set_checksum_offload(device, on=on)


def allow_many_files() -> None:
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def open_files(count: int) -> None:
    """Open this many files and keep them open."""
    allow_many_files()
    for _ in range(count):
        os.open(os.devnull, os.O_RDONLY)


def join(pid: int) -> None:
    """Move this process into the network namespace of another."""
    libc.setns(open_netns(f"/proc/{pid}/ns/net"), libc.CLONE_NEWNET)


def create_namespaces(count: int, directory: str) -> list[str]:
    """Create network namespaces and return their paths."""
    namespaces = NetnsDirectory(Path(directory))
    for number in range(count):
        namespaces.create(str(number))
    return [str(namespaces.path(str(number))) for number in range(count)]


def remove_namespaces(directory: str) -> None:
    """Remove what :func:`create_namespaces` has created."""
    NetnsDirectory(Path(directory)).remove_directory()


# --- the data plane --------------------------------------------------------------------------


class RunningDataplane:
    """A data plane in an event loop, in a thread of its own."""

    def __init__(self, settings: Any) -> None:
        from agent.dataplane import Dataplane

        self.loop = asyncio.new_event_loop()
        self.gone: list[str] = []
        self.plane = Dataplane(settings, gone=self.gone.extend)
        self.thread = threading.Thread(target=self._run)
        self.thread.start()
        self.call("ready")

    def _run(self) -> None:
        asyncio.set_event_loop(self.loop)
        self.task = self.loop.create_task(self.plane.run())
        try:
            self.loop.run_until_complete(self.task)
        except asyncio.CancelledError:
            pass
        finally:
            self.loop.close()

    def call(self, name: str, *args: Any, **kwargs: Any) -> Any:
        """Call a method, or a function of ``support.peers``, from another thread."""
        if name in {"put_peer", "remove_peer", "set_peers"}:
            from support import peers

            return self.call("_call", getattr(peers, name), *args)
        method = getattr(self.plane, name)
        if not asyncio.iscoroutinefunction(method):
            return method(*args, **kwargs)
        return asyncio.run_coroutine_threadsafe(method(*args, **kwargs), self.loop).result(60)

    def stop(self) -> None:
        """Cancel the data plane and wait for its end."""
        self.loop.call_soon_threadsafe(self.task.cancel)
        self.thread.join(10)


_planes: list[RunningDataplane] = []


def plane_start(settings: Any) -> None:
    """Start a data plane in this process."""
    import structlog

    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    _planes.append(RunningDataplane(settings))


def plane(name: str, *args: Any, **kwargs: Any) -> Any:
    """Call a method of the data plane."""
    return _planes[-1].call(name, *args, **kwargs)


def plane_problem() -> str:
    return _planes[-1].plane.problem


def plane_intact_networks() -> set[str]:
    return _planes[-1].plane.intact_networks


def plane_fast_path() -> str:
    return _planes[-1].plane.fast_path


def plane_nft(network_id: str, commands: str) -> None:
    """Run nft commands in a router or on the host, as other parts of the agent do."""
    plane("run_in", network_id, lambda nft: nft.run(commands))


def forget_programs() -> None:
    """Be an installation that was built without a compiler."""
    from agent.fastpath import fastpath

    fastpath.PROGRAMS = Path("/nonexistent")


def forget_tcx() -> None:
    """Attach to the underlay as before Linux 6.6."""
    from agent.fastpath import underlay

    underlay.has_tcx = lambda: False


def pretend_release(release: str) -> None:
    """Have the fast path take the kernel for another version."""
    from agent.fastpath import fastpath

    fastpath.platform = types.SimpleNamespace(release=lambda: release)


def plane_changes() -> Any:
    """Return what the notifications since the last call are about."""
    from agent.dataplane.repair import _Suspects

    suspects = _Suspects()
    _planes[-1].call("_call", _planes[-1].plane._repairs._read_notifications, suspects)
    return suspects.networks, suspects.topics


def plane_gone() -> list[str]:
    """Return the endpoints that were reported as gone."""
    return list(_planes[-1].gone)


def plane_stop() -> None:
    """Stop the data plane; the kernel's state stays."""
    _planes.pop().stop()


def crash(settings: Any, wanted: Any, step: int, name: str, *args: Any) -> bool:
    """Reconcile in a new process that is killed before operation ``step`` of the call that follows.

    Returns whether it was killed; if not, the call had fewer operations and is complete.
    """
    pid = os.fork()
    if pid == 0:
        status = 3
        try:
            running = RunningDataplane(settings)
            running.call("reconcile", wanted)
            left = [step]

            kernel = running.plane._worker.kernel
            apply = kernel.apply

            def one_by_one(scope: str, operations: Any) -> None:
                for operation in operations:
                    if left[0] == 0:
                        os.kill(os.getpid(), signal.SIGKILL)
                    left[0] -= 1
                    apply(scope, (operation,))

            kernel.apply = one_by_one
            running.call(name, *args)
            running.stop()
            status = 0
        except BaseException:  # noqa: BLE001  # a forked process has no caller
            traceback.print_exc()
        finally:
            os._exit(status)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    if code not in {0, -signal.SIGKILL}:
        raise RuntimeError(f"the process ended with {code}")
    return code != 0


def reconcile_and_stop(settings: Any, wanted: Any) -> tuple[Any, Any, Any]:
    """Reconcile twice and check in a new data plane; return the three results."""
    running = RunningDataplane(settings)
    calls = (("reconcile", wanted), ("reconcile", wanted), ("check",))
    try:
        return tuple(running.call(*call) for call in calls)
    finally:
        running.stop()


def destroy_while_probing(after: float) -> str:
    """Destroy everything some seconds after path probes began; return how the data plane ended."""
    running = _planes[-1]

    async def race() -> None:
        probing = asyncio.ensure_future(running.plane.probe_paths())
        await asyncio.sleep(after)
        await running.plane.destroy()
        await probing

    asyncio.run_coroutine_threadsafe(race(), running.loop).result(30)
    plane_stop()
    return "cancelled" if running.task.cancelled() else repr(running.task.exception())


def cancel_examination(after: float) -> str:
    """Cancel the examination of the tunnel to a silent node after some seconds; return the firewall afterwards."""
    running = _planes[-1]

    async def cancel() -> None:
        task = asyncio.ensure_future(
            running.plane.examine_tunnels([ipaddress.ip_address("192.0.2.2")])
        )
        await asyncio.sleep(after)
        task.cancel()
        await asyncio.wait([task])
        await running.plane.preflight()  # the worker does one thing after the other

    asyncio.run_coroutine_threadsafe(cancel(), running.loop).result(30)
    return sh("nft list tables")


def encryption() -> Any:
    """Return the state of IPsec in this namespace, and how many packets were dropped to protect encrypted networks."""
    from agent.dataplane.drivers import ipsec as driver
    from agent.dataplane.names import IPSEC_TABLE
    from agent.dataplane.plan.objects import IpsecPolicy, SecurityAssociation
    from agent.nft.compare import listed_elements
    from swarm.linux.nftables import Nftables

    with Nftables() as nft:
        tables = [nft.list_table(each, IPSEC_TABLE) or [] for each in ("inet", "netdev")]
    dropped = [0, 0]
    for rule in (item["rule"] for table in tables for item in table if "rule" in item):
        counters = (part["counter"] for part in rule["expr"] if "counter" in part)
        dropped[rule["chain"] != "input"] += sum(each["packets"] for each in counters)
    found = list(driver.observe(ipaddress.ip_address("0.0.0.0")))
    return SimpleNamespace(
        vnis={int(vni) for table in tables for vni in listed_elements(table).get("vnis", ())},
        peers={each.remote for each in found if isinstance(each, IpsecPolicy) and each.spi},
        associations=sum(isinstance(each, SecurityAssociation) for each in found),
        dropped_in=dropped[0],
        dropped_out=dropped[1],
    )


def ipsec(settings: Any, operations: Any = (), wanted: Any = None) -> tuple[dict[Any, Any], Any]:
    """Execute IPsec operations in this namespace; return the resulting state and its counters."""
    from agent.dataplane.kernel.kernel import Kernel
    from agent.dataplane.plan.objects import ENCRYPTION

    kernel = Kernel(settings)
    try:
        kernel.apply(ENCRYPTION, operations)
        return kernel.observe(ENCRYPTION, wanted or {}), encryption()
    finally:
        kernel.close()


# --- measurements ----------------------------------------------------------------------------


def timed(name: str, arguments: Iterable[Any]) -> list[float]:
    """Call a method of the data plane with each argument; return the seconds that each call took."""
    durations = []
    for argument in arguments:
        start = time.perf_counter()
        _planes[-1].call(name, argument)
        durations.append(time.perf_counter() - start)
    return durations


def timed_peers(net: Any, count: int, vtep: str) -> dict[str, float]:
    """Program remote endpoints and remove them; return the processor time of each in seconds."""
    from agent.dataplane import RemoteEndpoint

    first = net.subnets[0].cidr.network_address + 20000
    remote = [
        RemoteEndpoint(
            network_id=net.id,
            ip=first + i,
            prefixlen=net.subnets[0].cidr.prefixlen,
            mac="02:42:" + (first + i).packed.hex(":"),
            vtep=ipaddress.ip_address(vtep),
        )
        for i in range(count + 1)
    ]
    found: dict[str, float] = {}

    def measure(what: str, number: int, *call: Any) -> None:
        start = time.process_time()
        _planes[-1].call(*call)
        found[what] = (time.process_time() - start) / number

    measure("programmed at once", count, "set_peers", net.id, remote[:-1])
    measure("unchanged", count, "set_peers", net.id, remote[:-1])
    measure("one more", 1, "put_peer", remote[-1])
    measure("checked", count, "check")
    measure("removed at once", count, "set_peers", net.id, [])
    return found


def timed_bare_attaches(paths: list[str]) -> list[float]:
    """Give each namespace a veth pair and an address, the minimum of any network; return seconds each."""
    durations = []
    with rtnetlink.RouteSocket() as netlink:
        for number, path in enumerate(paths):
            netns = open_netns(path)
            name = f"bare{number}"
            address = ipaddress.ip_interface(f"10.99.{number >> 8}.{number & 255}/16")
            start = time.perf_counter()
            netlink.request(
                rtnetlink.create_veth(name, peer="eth0", peer_netns=netns, mtu=1450, group=1)
            )
            netlink.request(rtnetlink.set_link(netlink.index(name), up=True))
            with in_netns(netns), rtnetlink.RouteSocket() as inner:
                index = inner.index("eth0")
                up, put = rtnetlink.set_link(index, up=True), rtnetlink.put_address(index, address)
                inner.request(up, put)
            durations.append(time.perf_counter() - start)
            os.close(netns)
        netlink.request(rtnetlink.delete_link_group(1))
    return durations


def memory() -> int:
    """Return the memory of this process, bytes."""
    words = Path("/proc/self/statm").read_text(encoding="ascii").split()
    return int(words[1]) * os.sysconf("SC_PAGE_SIZE")


_held: list[socket.socket] = []


def hold_port(address: str, port: int) -> None:
    """Receive datagrams but never read them: what does not fit the buffer is dropped as late as possible."""
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    sock.bind((address, port))
    _held.append(sock)


def release_ports() -> None:
    """Close what :func:`hold_port` has opened."""
    while _held:
        _held.pop().close()


def enter(netns: str) -> None:
    """Move into the network namespace of somebody else's container."""
    libc.setns(open_netns(netns), libc.CLONE_NEWNET)


def timed_datagrams(address: str, port: int, slices: int, each: int = 64) -> float:
    """Send datagrams of 1400 bytes; return the seconds of one, without those that were disturbed.

    Between namespaces of one machine the sender's processor does all the work, up to the receiver's socket.
    """
    durations = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.connect((address, port))
        send, data, clock = sender.send, bytes(1400), time.perf_counter
        for _ in range(slices):
            start = clock()
            for _ in range(each):
                send(data)
            durations.append((clock() - start) / each)
    return sorted(durations)[slices // 10]


def timed_pings(address: str, count: int) -> float:
    """Return the seconds from a request to its answer, without those that were disturbed."""
    durations = []
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as pinger:
        pinger.settimeout(1)
        pinger.connect((address, 0))
        head = struct.pack("!BBHHH", 8, 0, 0, 7, 7) + bytes(56)
        data = head[:2] + struct.pack("!H", checksum(head)) + head[4:]
        send, recv, clock = pinger.send, pinger.recv, time.perf_counter
        for _ in range(count):
            start = clock()
            send(data)
            while recv(256)[20] != 0:
                pass
            durations.append(clock() - start)
    return sorted(durations)[count // 10]


# --- programs --------------------------------------------------------------------------------

_started: dict[int, subprocess.Popen[str]] = {}


def start(words: list[str]) -> int:
    """Start a program; return its process id when its output says that it listens."""
    process = subprocess.Popen(words, stdout=subprocess.PIPE, text=True)
    _started[process.pid] = process
    assert process.stdout is not None
    for line in process.stdout:
        if "listening" in line:
            break
    return process.pid


def await_end(pid: int, timeout: float = 5.0) -> None:
    """Wait for a program's end, or kill it."""
    process = _started.pop(pid)
    try:
        process.communicate(timeout=timeout)
    except subprocess.TimeoutExpired:
        process.kill()
        process.communicate()


def run_until_success(words: list[str], attempts: int = 5) -> str:
    """Run a program until it succeeds within a minute, and return its output."""
    output = ""
    for attempt in range(attempts):
        try:
            done = subprocess.run(words, capture_output=True, text=True, check=False, timeout=60)
        except subprocess.TimeoutExpired:
            output = "it does not end"
            continue
        if done.returncode == 0:
            return done.stdout
        output = done.stdout[-500:] + done.stderr
        time.sleep(0.1 * attempt)
    raise RuntimeError(f"{words}: {output}")


def main(role: str) -> None:
    """Serve requests until standard input ends."""
    libc.unshare(libc.CLONE_NEWNET)
    Path("/proc/sys/net/ipv4/ip_forward").write_text("0")  # a new namespace inherits it
    out = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)
    source = sys.stdin.buffer
    if role == "node":
        rtnetlink.loopback_up()
    while head := source.read(4):
        name, args, kwargs = pickle.loads(source.read(struct.unpack("!I", head)[0]))
        try:
            answer = (True, globals()[name](*args, **kwargs))
        except Exception as error:  # noqa: BLE001  # raised in the test
            error.add_note(traceback.format_exc())
            answer = (False, error)
        data = pickle.dumps(answer)
        out.write(struct.pack("!I", len(data)) + data)
        out.flush()
    while _planes:
        plane_stop()
    os._exit(0)


if __name__ == "__main__":
    main(sys.argv[1])
