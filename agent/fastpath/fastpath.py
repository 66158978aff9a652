"""Attaches the BPF programs to the underlay and to routers, and flushes their cache.

Use it from one thread only.

The interfaces keep the programs and their maps in the kernel, so nothing is pinned, and they work
without this process.
"""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import structlog

from agent.fastpath import esp_cache, libbpf, tc, tracking, tunnels, underlay
from agent.fastpath.abilities import abilities
from agent.fastpath.esp_cache import EspCache, IpsecEntrance
from agent.fastpath.loader import OBJECTS, ONLY, Interfaces, Loader, RouterHooks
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

log = structlog.get_logger(component="agent.fastpath")


def uplink_name(router: str) -> str:
    """Return the name of the host's end of a router's uplink."""
    return f"fp{router}"


@dataclass(slots=True)
class _Router:
    """A router that has the fast path's BPF programs attached.

    Attributes:
        uplink: the index of its uplink's end in the host.
        program: the id of the program on its ports' ingress.
        sealed: whether its programs are those of ``sealed.c``.
        vnis: the VNIs that are mapped to this router in the host's BPF map.
    """

    uplink: int
    program: int
    sealed: bool
    vnis: Collection[int] = field(default=frozenset(), compare=False)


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
        self._loader: Loader | None = None
        self._esp = EspCache(port)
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

    def start(self, host: int, veto: Problem | None = None, in_router: int | None = None) -> None:
        """Load the BPF programs, unless ``veto`` gives a reason not to.

        A previous agent's programs keep working until :meth:`put_router` and :meth:`put_underlay`
        adopt, replace or remove them. ``host`` is a descriptor of the host's network namespace,
        which must stay open. ``in_router`` is the id of such a program on a router's ports. It
        leads to the maps of a node that has none on its underlay, because its routers are sealed.
        """
        self._host = host
        with self._attempt("programs"), RouteSocket() as netlink:
            self._attached, earlier = underlay.find(netlink)
            if veto:
                raise FixableHostError(veto.text, veto.remedy)
            self._load(earlier, in_router)
        if self._loader is None:  # Detach old programs now: they need the routers' uplinks.
            self.put_underlay(None)

    def _load(self, on_underlay: int | None, in_router: int | None) -> None:
        if not all((PROGRAMS / name).exists() for name in (*OBJECTS, esp_cache.OBJECT)):
            raise FixableHostError(
                "this installation was built without it",
                "install clang and libbpf-dev, and then install Overswarm again",
            )
        # The files are read only once, because an upgrade replaces them under a running agent.
        objects = {name: (PROGRAMS / name).read_bytes() for name in OBJECTS}
        try:
            self._loader = Loader(objects, on_underlay, in_router)
        except FixableHostError:  # libbpf is missing
            raise
        except HostError as error:
            if userns.in_user_namespace():
                text = f"the kernel forbids its BPF programs {userns.IN_USER_NAMESPACE}"
                raise FixableHostError(text, userns.USE_PRIVILEGED_HOST) from error
            raise FixableHostError(str(error), KERNEL) from error
        self._esp.content = (PROGRAMS / esp_cache.OBJECT).read_bytes()
        self._state = self._loader.host.map("state")
        self._generation = _STATE.unpack(libbpf.lookup(self._state, ONLY, _STATE.size))[0]
        self.empty()

    def close(self) -> None:
        """Close all descriptors. Attached programs keep running."""
        if self._loader is not None:
            self._loader.close()
        self._loader = None
        self._esp.close()

    def empty(self) -> None:
        """Flush the cache, so that each connection's next packets take the ordinary path.

        This takes one system call.
        """
        if self._loader is not None:
            self._generation = (self._generation + 1) & 0xFFFF_FFFF
            libbpf.update(self._state, ONLY, _STATE.pack(self._generation, self._port))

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
        if self._loader is None and not self._attached:
            return
        with self._attempt("underlay"), RouteSocket() as netlink:
            is_needed = not all(router.sealed for router in self._routers.values())
            if self._attached and not (is_needed and link and link.index == self._attached):
                underlay.detach(netlink, self._attached)
                self._attached = 0
            if self._loader is None:
                return
            libbpf.update(self._loader.host.map("abilities"), ONLY, _U32.pack(abilities(link)))
            if link is None:
                raise HostError("no interface has the data path address")
            if is_needed:
                underlay.check(netlink, link)
                self._attached = link.index
                underlay.attach(netlink, link.index, self._loader.host)

    def put_ipsec(self, entrance: IpsecEntrance | None, link: Link | None) -> None:
        """Let ESP skip the host between the underlay ``link`` and the IPsec namespace, if any."""
        with self._attempt("encryption"):
            self._esp.put(entrance, link)

    def disconnected(self, uplinks: Collection[str] | None) -> list[str]:
        """Return the routers whose uplink is missing on the host, or is needed and down.

        Only the ``uplinks`` with these names are examined, or all if that is None.
        """
        names = [name for name in self._routers if uplinks is None or uplink_name(name) in uplinks]
        with RouteSocket() as netlink:
            links = {name: netlink.link(uplink_name(name)) for name in names}
        return [
            name
            for name, link in links.items()
            if link is None or not (link.up or self._routers[name].sealed)
        ]

    def received_bytes(self, node: IPAddress) -> int:
        """Return the bytes received from a node on the fast path, including outer IP headers."""
        if self._loader is None:
            return 0
        return libbpf.totals(self._loader.host.map("received"), node.packed, 1)[0]

    # --- routers -----------------------------------------------------------------------------

    def put_router(self, name: str, interfaces: Interfaces | None) -> None:
        """Attach or repair a router's BPF programs on ``interfaces``, or remove them if None."""
        with self._attempt(f"router {name}"), RouteSocket() as netlink:
            if interfaces and self._loader is not None:
                self._equip(netlink, self._loader, name, interfaces)
            elif netlink.link(UPLINK) is not None:
                self.forget_router(name)
                devices = [link.index for link in netlink.links_of_kind("vxlan")]
                tunnels.detach(netlink, devices)
                netlink.request(
                    tc.delete_filter(tc.SHARED_INGRESS),
                    tc.delete_filter(tc.SHARED_EGRESS),
                    rtnetlink.delete_link(UPLINK),
                )
                tracking.restore_timeouts()

    def _equip(
        self, netlink: RouteSocket, loader: Loader, name: str, interfaces: Interfaces
    ) -> None:
        try:
            tracking.tolerate_gaps()
        except HostError as error:
            raise FixableHostError(str(error), KERNEL) from error
        with in_netns(self._host):
            host = RouteSocket()
        with host:
            # A sealed router's uplink carries nothing. Its index names the router in the cache, and
            # its qdisc keeps the shared filters.
            near, far = self._uplink(netlink, host, name)
            missing = {near.index, *interfaces.ports} - tc.qdiscs(netlink).keys()
            netlink.request(*(tc.add_qdisc(index, shared=True) for index in sorted(missing)))
            hooks = RouterHooks(netlink, host, (far.index, near.index), interfaces)
            program = loader.adopt(hooks)
            if program is None:
                self._forget_vnis(name)  # If the load fails, the old programs must not use tunnels.
                program = loader.equip(hooks)
            router = _Router(far.index, program, interfaces.sealed)
            before = self._routers.get(name)
            if before != router:
                self._routers[name] = router
            if interfaces.sealed:
                if near.up:
                    netlink.request(rtnetlink.set_down(near.index))
            else:
                _connect(netlink, near, host, far)
                self._map_vnis(loader.host, name, {device.vni for device in interfaces.devices})
        # At the start, the underlay keeps its programs until all routers are known.
        was_needed = before is not None and not before.sealed
        if was_needed if interfaces.sealed else not self._attached:
            with in_netns(self._host):
                self.put_underlay(self._underlay)

    def _map_vnis(self, programs: libbpf.Programs, name: str, vnis: Collection[int]) -> None:
        """Let the host's programs cache a router's connections to other nodes."""
        router = self._routers[name]
        if router.vnis != vnis:
            self._forget_vnis(name)
            router.vnis = vnis
            for vni in vnis:
                libbpf.update(programs.map("routers"), _U32.pack(vni), _U32.pack(router.uplink))

    def _uplink(self, netlink: RouteSocket, host: RouteSocket, name: str) -> tuple[Link, Link]:
        """Return the router's and the host's end of an uplink, which is created if necessary."""
        peer = uplink_name(name)
        near = netlink.link(UPLINK)
        far = host.link(peer)
        if near is None or far is None or near.peer != far.index:
            if far is not None and far.kind == "veth":  # Left by an earlier router of this name.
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
        if self._routers.pop(name, None) is not None:
            with in_netns(self._host):
                self.put_underlay(self._underlay)

    def _forget_vnis(self, name: str) -> None:
        if self._loader is not None and name in self._routers:
            for vni in self._routers[name].vnis:
                libbpf.delete(self._loader.host.map("routers"), _U32.pack(vni))
            self._routers[name].vnis = frozenset()
            self.empty()

    def take_resets(self) -> dict[str, list[tracking.Reset]]:
        """Return a batch of the connections that have been reset or left unanswered, by router."""
        if self._loader is None:
            return {}
        by_router: dict[str, list[tracking.Reset]] = {}
        if resets := tracking.take(self._loader.host.map("resets")):
            names = {router.uplink: name for name, router in self._routers.items()}
            for reset in resets:
                if reset.router in names:
                    by_router.setdefault(names[reset.router], []).append(reset)
        return by_router

    def traffic(self, name: str) -> tuple[int, ...]:
        """Return a router's fast path counters: rx packets, tx packets, rx bytes, tx bytes."""
        if name in self._routers:
            with libbpf.maps_of(self._routers[name].program) as maps:
                if "traffic" in maps:
                    return libbpf.totals(maps["traffic"], ONLY, 4)
        return (0, 0, 0, 0)


def _connect(netlink: RouteSocket, near: Link, host: RouteSocket, far: Link) -> None:
    """Bring up both ends of an uplink."""
    if not far.up:
        host.request(
            rtnetlink.prevent_link_local(far.index),
            rtnetlink.set_link(far.index, up=True),
        )
    if not near.up:
        netlink.request(rtnetlink.set_link(near.index, up=True))
