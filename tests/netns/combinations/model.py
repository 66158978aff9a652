"""Random clusters and policies, and what the documentation promises about them.

Shares no code with the product.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from typing import NamedTuple

OUTSIDE = ("192.0.2.100", "198.51.100.1", "2001:db8::100")
"""The addresses of a host outside the cluster. The IPv4 ones are also name servers."""
EVERYONE = "224.0.0.1"
TRACED = 81
"""The TCP port that only traces use."""
PROBES = (("tcp", 80), ("udp", 80), ("tcp", 5432), ("icmp", 0))
SERVED = (("tcp", 80), ("udp", 80), ("tcp", TRACED), ("tcp", 5432))
"""The ports on which every container listens."""
PUBLISHED = (("tcp", 80), ("udp", 80), ("tcp", TRACED))
"""The ports that a service publishes, if any."""

PORTS = {
    "80-81": {("tcp", 80), ("tcp", 81)},
    "81-6000": {("tcp", 81), ("tcp", 5432)},
    "80/udp": {("udp", 80)},
    "icmp": {("icmp", 0)},
    "10000-29999": {("tcp", port) for port in range(10000, 30000)},
    "10000-19999/udp": {("udp", port) for port in range(10000, 20000)},
    "all": None,
}
PREFIXES = ("any", "192.0.2.0/24", "192.0.2.1", "198.51.100.0/24", "2001:db8::/32", "10.0.0.0/8")

Rules = list[tuple[list[str], list[str]]]
"""The ports of each rule, and its clients or prefixes."""


@dataclass(frozen=True)
class Net:
    """A network.

    Number 0 is the ingress network; ``gateway`` names the service behind which ``prefix`` is.
    """

    number: int
    ipv6: bool = False
    internal: bool = False
    multicast: str = "off"
    mtu: int = 0
    gateway: str = ""

    @property
    def name(self) -> str:
        return f"net{self.number}" if self.number else "ingress"

    @property
    def prefix(self) -> str:
        return f"192.168.{self.number}.0/24"

    @property
    def behind_gateway(self) -> str:
        return f"192.168.{self.number}.7"

    def addresses(self, last: int) -> tuple[str, ...]:
        return (f"10.0.{self.number}.{last}", f"fd00:{self.number + 1}::{last}")[: 1 + self.ipv6]


@dataclass(frozen=True)
class App:
    """A service or a standalone container.

    It is ``limited`` if it has outbound rules. ``publish`` is the mode of its ports.
    """

    number: int
    is_service: bool
    hosts: tuple[int, ...]
    nets: tuple[Net, ...]
    has_vip: bool
    publish: str
    limited: bool
    name_server: str

    @property
    def name(self) -> str:
        return f"app{self.number}"

    @property
    def exit(self) -> Net | None:
        """The network through which it reaches the outside."""
        return next((net for net in self.nets if net.number and not net.internal), None)

    def vips(self, net: Net) -> tuple[str, ...]:
        return net.addresses(100 + self.number) if self.has_vip else ()

    def published(self, port: int) -> int:
        return (10000 if self.publish == "ingress" else 20000) + 100 * self.number + port


class Box(NamedTuple):
    """A container."""

    app: App
    slot: int

    @property
    def name(self) -> str:
        return f"{self.app.name}.{self.slot}.task" if self.app.is_service else self.app.name

    @property
    def host(self) -> int:
        return self.app.hosts[self.slot - 1]

    def addresses(self, net: Net) -> tuple[str, ...]:
        return net.addresses(10 * self.app.number + self.slot)


class Cluster:
    """Settings that cannot change without replacing containers.

    ``fast_path`` lists the hosts that use the fast path, by number. ``on_vpn`` lists those whose
    data path address is on an interface that is not Ethernet, which seals their routers.
    """

    def __init__(self, rng: random.Random) -> None:
        self.fast_path = {number: rng.random() < 0.7 for number in range(1, rng.choice((3, 3, 4)))}
        self.mtu = rng.choice((1500, 1500, 1400))
        self.ingress = Net(0, ipv6=rng.random() < 0.3)
        self.nets = [
            Net(
                number,
                ipv6=rng.random() < 0.5,
                internal=rng.random() < 0.25,
                multicast=rng.choice(("off", "local", "swarm")),
                mtu=rng.choice((0, 0, 1360)),
                gateway="app1" if number == 1 and rng.random() < 0.5 else "",
            )
            for number in range(1, rng.choice((3, 3, 4)))
        ]
        self.apps = [self._app(rng, number) for number in range(1, 5)]
        self.boxes = [Box(app, slot + 1) for app in self.apps for slot in range(len(app.hosts))]
        self.on_vpn = {number: rng.random() < 0.3 for number in self.fast_path}

    def _app(self, rng: random.Random, number: int) -> App:
        is_service = number < 4 or rng.random() < 0.4
        nets = rng.sample(self.nets, rng.randint(1, 2))
        if number == 1 and self.nets[0] not in nets:
            nets[0] = self.nets[0]
        publish = rng.choice(("", "ingress", "ingress", "ingress", "host")) if is_service else ""
        if publish == "host" and all(net.internal for net in nets):
            publish = ""
        return App(
            number,
            is_service,
            hosts=tuple(
                rng.sample(sorted(self.fast_path), rng.randint(1, 2) if number == 2 else 1)
            ),
            nets=(*nets, *([self.ingress] if publish == "ingress" else [])),
            has_vip=is_service and (publish == "ingress" or rng.random() < 0.7),
            publish=publish,
            limited=rng.random() < 0.45,
            name_server=rng.choice(OUTSIDE[:2]),
        )


@dataclass
class Policy:
    """What changes while containers run. The default allows everything.

    ``allow`` is by the name of an app or by a gateway's prefix, and ``outbound`` by the name of a
    service.
    """

    modes: dict[Net, str] = field(default_factory=dict)
    roles: dict[str, str] = field(default_factory=dict)
    allow: dict[str, Rules] = field(default_factory=dict)
    outbound: dict[str, Rules] = field(default_factory=dict)

    @classmethod
    def draw(cls, rng: random.Random, cluster: Cluster) -> Policy:
        def rules(choices: list[str]) -> Rules:
            return [
                (
                    rng.sample(sorted(PORTS), rng.randint(1, 3)),
                    rng.sample(choices, rng.randint(1, 3)),
                )
                for _ in range(rng.randint(0, 3))
            ]

        services = [app.name for app in cluster.apps if app.is_service]
        clients = [*services, "container:app4", "any", "label:role=a", "10.0.1.0/27", "fd00:3::/64"]
        servers = [*(app.name for app in cluster.apps), cluster.nets[0].prefix]
        return cls(
            modes={n: rng.choice(("open", "audit", "enforce", "enforce")) for n in cluster.nets},
            roles={name: rng.choice("ab") for name in services},
            allow={name: rules(clients) for name in servers},
            outbound={name: rules(list(PREFIXES)) for name in services},
        )

    def outbound_of(self, app: App) -> Rules:
        """Return the rules of a limited app. Those of a standalone container cannot change."""
        if not app.is_service:
            return [(["80-81", "10000-29999"], ["192.0.2.0/24"])]
        return self.outbound.get(app.name, [(["all"], ["any"])])


def text(rules: Rules, word: str) -> str:
    return "; ".join(f"{','.join(ports)} {word} {','.join(to)}" for ports, to in rules) or "none"


class Flow(NamedTuple):
    network: str
    client: str
    server: str
    protocol: str
    port: int
    verdict: str


class Path(NamedTuple):
    """An attempt to connect, and its result.

    Attributes:
        kind: of the destination.
        client: None for the host outside.
        receivers: who may get the packets; a multicast packet must reach all of them. Empty if
            nobody may.
        refused: a rule refuses it, so a TCP client gets a reset.
        flows: what it adds to ``swarm flows``.
        possible: what it may add, depending on the kernel's choice of a source address.
        net: the overlay network that carries it.
    """

    kind: str
    client: Box | None
    address: str
    protocol: str
    port: int
    receivers: frozenset[str] = frozenset()
    refused: bool = False
    flows: frozenset[Flow] = frozenset()
    possible: frozenset[Flow] = frozenset()
    net: Net | None = None

    def __str__(self) -> str:
        client = self.client.name if self.client else "outside"
        return f"{client} -> {self.address} {self.port}/{self.protocol} ({self.kind})"

    def ends(self, verdict: str, network: str, server: str) -> Path:
        """Return the path after a policy has judged it."""
        flow = Flow(network, self.client.app.name, server, self.protocol, self.port, verdict)
        if verdict == "refused":
            return self._replace(receivers=frozenset(), refused=True, flows=frozenset({flow}))
        return self._replace(flows=frozenset({flow}))


@dataclass
class Model:
    cluster: Cluster
    policy: Policy

    def paths(self, client: Box | None, protocol: str, port: int) -> Iterator[Path]:
        """Yield a client's attempts to reach a port at every address that there is."""
        start = Path("", client, "", protocol, port)
        yield from self._published(start)
        if client is None:
            return
        for address in OUTSIDE:
            yield self._leaving(_to(start, "outside", address, "outside"))
        for app in self.cluster.apps:
            boxes = [box for box in self.cluster.boxes if box.app == app]
            for net in app.nets:
                for box in boxes:
                    for address in box.addresses(net) if box != client else ():
                        yield self._overlay(_to(start, "container", address, box.name), net, app)
                # A replica may be balanced to itself, which no rule refuses.
                if app != client.app or (len(boxes) == 1 and net.number):
                    for address in app.vips(net):
                        path = _to(start, "virtual", address, *(box.name for box in boxes))
                        yield self._overlay(path, net, app)
        for net in self.cluster.nets:
            if net.gateway and net.gateway != client.app.name:
                path = _to(start, "gateway", net.behind_gateway, self.cluster.boxes[0].name)
                yield self._overlay(path, net, None)
            if protocol == "udp" and net in client.app.nets:
                yield self._multicast(_to(start, "multicast", EVERYONE)._replace(net=net))

    def _published(self, start: Path) -> Iterator[Path]:
        for app in self.cluster.apps:
            if not app.publish or (start.protocol, start.port) not in PUBLISHED:
                continue
            for host in self.cluster.fast_path:
                boxes = (box for box in self.cluster.boxes if box.app == app)
                names = [box.name for box in boxes if app.publish == "ingress" or box.host == host]
                path = _to(start, f"{app.publish} port", f"192.0.2.{host}", *names)
                path = path._replace(port=app.published(start.port))
                yield self._leaving(path) if start.client else path

    def _leaving(self, path: Path) -> Path:
        """Follow a packet that takes the container's default route."""
        app = path.client.app
        if app.exit is None or (":" in path.address and not app.exit.ipv6):
            path = path._replace(receivers=frozenset())
            if (
                ":" in path.address
                and app.limited
                and any(n.ipv6 and not n.number for n in app.nets)
            ):
                # Without a route, IPv6 may choose the ingress address, and then take the route for
                # replies.
                return path._replace(possible=path.ends("refused", "ingress", path.address).flows)
            return path
        if not app.limited:
            return path
        allowed = _matches(self.policy.outbound_of(app), path, lambda to: _has(to, path.address))
        return path.ends("allowed" if allowed else "refused", "", path.address)

    def _overlay(self, path: Path, net: Net, server: App | None) -> Path:
        client = path.client.app
        if net not in client.nets:
            return self._leaving(path._replace(kind="other network", receivers=frozenset()))
        path = path._replace(net=net)
        if not net.number:
            path = path._replace(kind="ingress")
            if client.limited or "enforce" in map(self.policy.modes.get, server.nets):
                return path.ends("refused", net.name, server.name)
            is_open = (path.protocol, path.port) in PUBLISHED
            return path if is_open else path._replace(receivers=frozenset())
        if path.receivers == {path.client.name}:
            return path
        if server is None:
            return self._judged(path, net.prefix, path.address)
        return self._judged(path, server.name, server.name)

    def _judged(self, path: Path, owner: str, server: str) -> Path:
        mode, client = self.policy.modes.get(path.net, "open"), path.client
        if mode == "open":
            return path
        app, source = client.app, client.addresses(path.net)[":" in path.address]
        names = {f"container:{app.name}"}
        if app.is_service:
            names = {app.name, f"label:role={self.policy.roles[app.name]}"}
        if _matches(self.policy.allow[owner], path, lambda who: who in names or _has(who, source)):
            return path.ends("allowed", path.net.name, server)
        return path.ends("refused" if mode == "enforce" else "audited", path.net.name, server)

    def _multicast(self, path: Path) -> Path:
        net, client = path.net, path.client
        copies = [
            self._judged(path._replace(receivers=frozenset({box.name})), box.app.name, box.app.name)
            for box in self.cluster.boxes
            if box != client and net in box.app.nets
            if net.multicast == "swarm" or (net.multicast == "local" and box.host == client.host)
        ]
        return path._replace(
            receivers=frozenset().union(*(copy.receivers for copy in copies)),
            flows=frozenset().union(*(copy.flows for copy in copies)),
        )

    def names(self, client: Box) -> dict[str, list[set[str]]]:
        """Return the IPv4 answers that a container may get for each name.

        A name server outside answers with its address.
        """
        found = {"www.example.org": [{client.app.name_server} if client.app.exit else set()]}
        for app in self.cluster.apps:
            boxes = [box for box in self.cluster.boxes if box.app == app]
            found[app.name] = [
                {(app.vips(net) or box.addresses(net))[0] for box in boxes}
                for net in client.app.nets
                if net.number and net in app.nets
            ] or [set()]
        return found


def _to(start: Path, kind: str, address: str, *receivers: str) -> Path:
    return start._replace(kind=kind, address=address, receivers=frozenset(receivers))


def _has(prefix: str, address: str) -> bool:
    is_prefix = prefix[0].isdigit() or prefix.startswith("fd")
    return prefix == "any" or (is_prefix and ip_address(address) in ip_network(prefix))


def _matches(rules: Rules, path: Path, selects) -> bool:
    return any(
        any(PORTS[each] is None or (path.protocol, path.port) in PORTS[each] for each in ports)
        and any(map(selects, others))
        for ports, others in rules
    )
