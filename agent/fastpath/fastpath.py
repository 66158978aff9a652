"""Attaches the BPF programs to the underlay and to routers, and flushes their cache.

Use it from one thread only.

The interfaces keep the programs and their maps in the kernel, so nothing is pinned, and they work
without this process.
"""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import structlog

from agent.fastpath import libbpf, tc, tracking, tunnels, underlay
from agent.fastpath.abilities import abilities
from agent.linux import rtnetlink
from agent.linux.rtnetlink import Link, RouteSocket
from swarm.errors import HostError
from swarm.linux import userns
from swarm.linux.netns import in_netns
from swarm.reports.problems import FixableHostError, Problem, problem_from
from swarm.util.ip import IPAddress

PROGRAMS: Final = Path(__file__).parent
"""The directory of the compiled programs."""

UPLINK: Final = "fastpath"
"""Name of the router's end of the veth pair that carries fast path packets to the host."""

KERNEL: Final = (
    "use Linux 5.14 or newer with CONFIG_BPF_SYSCALL, CONFIG_NET_CLS_BPF and CONFIG_NET_SCH_INGRESS"
)

_U32: Final = struct.Struct("=I")
_STATE: Final = struct.Struct("=II")
_UPLINK: Final = struct.Struct("=II8x")
_KEPT: Final = ("state", "received", "resets")
_SHARED: Final = ("slots", "far_sides", "in_flight", "abilities", "state", "resets", "waiting")
_ONLY: Final = _U32.pack(0)

log = structlog.get_logger(component="agent.fastpath")


def uplink_name(router: str) -> str:
    """Return the name of the host's end of a router's uplink."""
    return f"fp{router}"


@dataclass(slots=True)
class _Router:
    """A router that has the fast path's BPF programs attached.

    Attributes:
        uplink: the indexes of its uplink's ends, in the host and in the router.
        programs: the ids of the programs on the shared ingress, the shared egress and the host's
            end.
        devices: the id of the program on each VXLAN device, by the device's index.
        vnis: the VNIs that are mapped to this router in the host's BPF map.
    """

    uplink: tuple[int, int]
    programs: tuple[int | None, ...]
    devices: Mapping[int, int | None]
    vnis: Collection[int] = ()


class FastPath:
    """Manages the fast path's BPF programs on one node.

    Setup errors are not raised. The affected traffic uses the ordinary path, and :attr:`problem`
    has the error. Call router methods in the router's network namespace, and others in the host's.

    Args:
        port: UDP port of VXLAN.
        group: interface group of the uplinks' ends in the routers. Those on the host have none,
            because its group is deleted with the last outbound interface.
    """

    def __init__(self, *, port: int, group: int) -> None:
        self._port = port
        self._group = group
        self._host = -1
        self._programs: libbpf.Programs | None = None
        self._state = -1
        self._generation = 0
        self._underlay: Link | None = None
        self._attached = 0  # index of the interface with our programs
        self._routers: dict[str, _Router] = {}
        self._reasons: dict[str, Problem] = {}  # by the subject that has failed

    @property
    def problem(self) -> Problem | None:
        """The reason why some or all networks use the ordinary path, or None if none does.

        Any thread may read it.
        """
        return next(iter(self._reasons.copy().values()), None)

    def start(self, host: int, veto: Problem | None = None) -> None:
        """Load the BPF programs, unless ``veto`` gives a reason not to.

        A previous agent's programs keep working until :meth:`put_router` and :meth:`put_underlay`
        replace or remove them. ``host`` is a descriptor of the host's network namespace, which must
        stay open.
        """
        self._host = host
        with self._attempt("programs"), RouteSocket() as netlink:
            self._attached, earlier = underlay.find(netlink)
            if veto:
                raise FixableHostError(veto.text, veto.remedy)
            self._load(earlier)
        if self._programs is None:  # first, because they send packets through the routers' uplinks
            self.put_underlay(None)

    def _load(self, earlier: int | None) -> None:
        if not all((PROGRAMS / name).exists() for name in ("host.o", "router.o")):
            raise FixableHostError(
                "this installation was built without it",
                "install clang and libbpf-dev, and then install Overswarm again",
            )
        with libbpf.maps_of(earlier) as maps:
            # The generation also governs the earlier programs, as long as routers have them.
            kept = {name: descriptor for name, descriptor in maps.items() if name in _KEPT}
            try:
                self._programs = libbpf.Programs(PROGRAMS / "host.o", kept)
            except HostError as error:
                if userns.in_user_namespace():
                    text = f"the kernel forbids its BPF programs {userns.IN_USER_NAMESPACE}"
                    raise FixableHostError(text, userns.USE_PRIVILEGED_HOST) from error
                raise FixableHostError(str(error), KERNEL) from error
        self._programs.bind("from_underlay", "resets")  # where the next agent looks for it
        self._state = self._programs.map("state")
        self._generation = _STATE.unpack(libbpf.lookup(self._state, _ONLY, _STATE.size))[0]
        self.empty()

    def close(self) -> None:
        """Close all descriptors. Attached programs keep running."""
        if self._programs is not None:
            self._programs.close()
            self._programs = None

    def empty(self) -> None:
        """Flush the cache, so that each connection's next packets take the ordinary path.

        This takes one system call.
        """
        if self._programs is not None:
            self._generation = (self._generation + 1) & 0xFFFF_FFFF
            libbpf.update(self._state, _ONLY, _STATE.pack(self._generation, self._port))

    @contextlib.contextmanager
    def _attempt(self, subject: str) -> Iterator[None]:
        try:
            yield
        except (HostError, OSError) as error:
            problem = problem_from(error)
            if self._reasons.get(subject) != problem:
                log.info("fastpath.unavailable", subject=subject, reason=str(error))
            self._reasons[subject] = problem
        else:
            self._reasons.pop(subject, None)

    # --- the host ----------------------------------------------------------------------------

    def put_underlay(self, link: Link | None) -> None:
        """Attach the programs to the underlay interface, or detach them if no router needs it."""
        self._underlay = link
        if self._programs is None and not self._attached:
            return
        with self._attempt("underlay"), RouteSocket() as netlink:
            if self._attached and not (self._routers and link and link.index == self._attached):
                underlay.detach(netlink, self._attached)
                self._attached = 0
            if self._programs is None:
                return
            libbpf.update(self._programs.map("abilities"), _ONLY, _U32.pack(abilities(link)))
            if link is None:
                raise HostError("no interface has the data path address")
            underlay.check(netlink, link)
            if self._routers:
                self._attached = link.index
                underlay.attach(netlink, link.index, self._programs)

    def disconnected(self) -> list[str]:
        """Return the routers whose uplink is down or missing on the host."""
        with RouteSocket() as netlink:
            links = {name: netlink.link(uplink_name(name)) for name in self._routers}
        return [name for name, link in links.items() if link is None or not link.up]

    def received_bytes(self, node: IPAddress) -> int:
        """Return the bytes received from a node on the fast path, including outer IP headers."""
        if self._programs is None:
            return 0
        return libbpf.totals(self._programs.map("received"), node.packed, 1)[0]

    # --- routers -----------------------------------------------------------------------------

    def put_router(
        self,
        name: str,
        vnis: Mapping[int, int],
        ports: Collection[int],
        veto: Problem | None = None,
    ) -> None:
        """Attach the BPF programs to a router, or repair or remove them.

        Args:
            name: the router's name.
            vnis: the indexes of its VXLAN devices, by VNI. If empty, the programs are removed.
            ports: indexes of its containers' ports, and of the routing mesh's link to the host.
            veto: if set, the programs are removed, and this reason is reported to the operator.
        """
        with self._attempt(f"router {name}"), RouteSocket() as netlink:
            if vnis and not veto and self._programs is not None:
                self._equip(netlink, self._programs, name, vnis, ports)
            elif netlink.link(UPLINK) is not None:
                self.forget_router(name)
                tunnels.detach(link.index for link in netlink.links() if link.kind == "vxlan")
                netlink.request(
                    tc.delete_filter(tc.SHARED_INGRESS),
                    tc.delete_filter(tc.SHARED_EGRESS),
                    rtnetlink.delete_link(UPLINK),
                )
                tracking.restore_timeouts()
            if veto:
                raise FixableHostError(veto.text, veto.remedy)

    def _equip(
        self,
        netlink: RouteSocket,
        programs: libbpf.Programs,
        name: str,
        vnis: Mapping[int, int],
        ports: Collection[int],
    ) -> None:
        try:
            tracking.tolerate_gaps()
        except HostError as error:
            raise FixableHostError(str(error), KERNEL) from error
        with in_netns(self._host):
            host = RouteSocket()
        with host:
            near, far = self._uplink(netlink, host, name)
            missing = {near.index, *ports} - tc.qdiscs(netlink).keys()
            netlink.request(*(tc.add_qdisc(index, shared=True) for index in sorted(missing)))
            attached = (
                tc.program_id(netlink, tc.SHARED_INGRESS),
                tc.program_id(netlink, tc.SHARED_EGRESS),
                tc.program_id(host, tc.ingress(far.index)),
            )
            uplink = (far.index, near.index)
            router = self._routers.get(name)
            found = (uplink, attached, tunnels.program_ids(vnis.values()))
            if router is None or (router.uplink, router.programs, router.devices) != found:
                self._forget_vnis(name)
                shared = {map_name: programs.map(map_name) for map_name in _SHARED}
                ids = _attach_router(netlink, host, uplink, vnis.values(), shared, attached[0])
                devices = tunnels.program_ids(vnis.values())
                router = self._routers[name] = _Router(uplink, ids, devices)
            if not far.up:
                host.request(
                    rtnetlink.set_link(far.index, link_local=False),
                    rtnetlink.set_link(far.index, up=True),
                )
            if not near.up:
                netlink.request(rtnetlink.set_link(near.index, up=True))
        if router.vnis != vnis:  # only now can its connections be cached
            self._forget_vnis(name)
            router.vnis = vnis
            for vni in vnis:
                libbpf.update(programs.map("routers"), _U32.pack(vni), _U32.pack(far.index))
        if not self._attached:
            with in_netns(self._host):
                self.put_underlay(self._underlay)

    def _uplink(self, netlink: RouteSocket, host: RouteSocket, name: str) -> tuple[Link, Link]:
        """Return the router's and the host's end of an uplink, which is created if necessary."""
        peer = uplink_name(name)
        near = netlink.link(UPLINK)
        far = host.link(peer)
        if near is None or far is None or near.peer != far.index:
            if far is not None and far.kind == "veth":  # of an earlier router with this name
                host.request(rtnetlink.delete_link(peer))
            netlink.request(
                rtnetlink.delete_link(UPLINK),
                rtnetlink.create_veth(
                    UPLINK, peer=peer, peer_netns=self._host, mtu=1500, group=self._group
                ),
            )
            near = netlink.link(UPLINK)
            far = host.link(peer)
        if near is None or far is None:
            raise HostError(f"another program has removed {peer}")
        return near, far

    def add_ports(self, name: str, ports: Collection[str]) -> None:
        """Attach a router's programs to new ports.

        Errors are left for the next :meth:`put_router` to report.
        """
        if name in self._routers:
            with contextlib.suppress(HostError), RouteSocket() as netlink:
                netlink.request(*(tc.add_qdisc(netlink.index(port), shared=True) for port in ports))

    def forget_router(self, name: str) -> None:
        """Stop caching a router's connections. May be called from any namespace."""
        self._forget_vnis(name)
        self._reasons.pop(f"router {name}", None)
        if self._routers.pop(name, None) is not None and not self._routers:
            with in_netns(self._host):
                self.put_underlay(self._underlay)

    def _forget_vnis(self, name: str) -> None:
        if self._programs is not None and name in self._routers:
            for vni in self._routers[name].vnis:
                libbpf.delete(self._programs.map("routers"), _U32.pack(vni))
            self._routers[name].vnis = ()
            self.empty()

    def take_resets(self) -> dict[str, list[tracking.Reset]]:
        """Return a batch of the connections that have been reset or left unanswered, by router."""
        if self._programs is None:
            return {}
        by_router: dict[str, list[tracking.Reset]] = {}
        if resets := tracking.take(self._programs.map("resets")):
            names = {router.uplink[0]: name for name, router in self._routers.items()}
            for reset in resets:
                if reset.router in names:
                    by_router.setdefault(names[reset.router], []).append(reset)
        return by_router

    def traffic(self, name: str) -> tuple[int, ...]:
        """Return a router's fast path counters: rx packets, tx packets, rx bytes, tx bytes."""
        if name in self._routers:
            with libbpf.maps_of(self._routers[name].programs[0]) as maps:
                if "traffic" in maps:
                    return libbpf.totals(maps["traffic"], _ONLY, 4)
        return (0, 0, 0, 0)


def _attach_router(
    netlink: RouteSocket,
    host: RouteSocket,
    uplink: tuple[int, int],
    devices: Collection[int],
    shared: Mapping[str, int],
    earlier: int | None,
) -> tuple[int, ...]:
    """Load and attach a router's programs, keeping the old counters, and return their ids.

    No descriptor stays open, because many routers would exceed libnftables' descriptor limit.
    """
    with libbpf.maps_of(earlier) as maps:
        kept = {"traffic": maps["traffic"]} if "traffic" in maps else {}
        programs = libbpf.Programs(PROGRAMS / "router.o", {**shared, **kept})
    with programs:
        libbpf.update(programs.map("uplink"), _ONLY, _UPLINK.pack(*uplink))
        host.request(
            tc.add_qdisc(uplink[0]),
            tc.put_filter(tc.ingress(uplink[0]), programs.program("into_host")),
        )
        netlink.request(
            tc.put_filter(tc.SHARED_INGRESS, programs.program("into_router")),
            tc.put_filter(tc.SHARED_EGRESS, programs.program("to_port")),
        )
        tunnels.attach(devices, programs)
        return tuple(map(programs.program_id, ("into_router", "to_port", "into_host")))
