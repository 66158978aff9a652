"""Real daemons with a container each on an encrypted network, and ways to look at their IPsec."""

from __future__ import annotations

import shlex
import socket
import struct
from collections import Counter
from contextlib import ExitStack, contextmanager
from ipaddress import ip_address
from pathlib import Path

from kernel.test_engine import CALL_SECONDS, Sides, network
from kernel.wiretap import Wiretap
from support.namespaces import packets, wire
from support.namespaces.conversations import ATTEMPTS, Conversation
from support.waiting import eventually

from agent.dataplane.drivers import ipsec, xfrm
from agent.dataplane.plan.objects import IpsecPolicy, SecurityAssociation
from agent.linux.netlink import NETLINK_XFRM, NLM_F_REPLACE, Message, NetlinkSocket, attribute
from swarm.api.overswarm.v1 import local_pb2
from swarm.linux.netns import in_netns, netns_exists
from swarmctl.lab.hosts import port_name, run_in_netns
from swarmctl.lab.processes import TIMEOUT_FACTOR

SECONDS = 10
"""For each wait, before the machine's patience is applied."""
ANSWER = 20.0
_NEWAE, _LTIME_VAL, _REPLAY_VAL, _REPLAY_ESN_VAL = 0x1E, 9, 10, 23

FIREWALL = """
table inet site {
  chain documented {
    tcp dport { 2377, 7946 } accept
    meta l4proto tcp ct state established accept
    udp dport { 7946, PORT } accept
    meta l4proto ipv6-icmp accept
    drop
  }
  chain input { type filter hook input priority 0; iifname "eth0" jump documented; }
  chain output { type filter hook output priority 0; oifname "eth0" jump documented; }
}
"""


class EncryptedLab:
    """A cluster of a lab's hosts, with the manager m1."""

    def __init__(self, lab, port=4789):
        self.lab, self.port = lab, port
        self.wiretap = Wiretap(lab.state.underlay_netns)
        self.wiretap.forbid(b"x" * 16)  # the payload of pings
        self.containers = {}  # the namespace and the address, by host
        address = lab.state.require("m1").address
        request = local_pb2.InitRequest(
            advertise_addr=address,
            data_path_port=port,
            dispatcher_heartbeat_ns=int(5e9 * TIMEOUT_FACTOR),
        )
        with lab.client("m1") as client:
            client.local.Init(request, timeout=CALL_SECONDS)
        for host in list(lab.state.hosts)[1:]:
            lab.join(host, address, lab.tokens("m1")["worker"])
        network(lab, "secret", encrypted="")

    def sh(self, host, script, stdin=None):
        result = self.lab.run(host, "sh", "-ec", script, stdin=stdin)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def ipsec_netns(self, host):
        """Return the namespace with a host's IPsec. Docker uses the host's."""
        own = self.lab.state.run_dir(host) / "netns/ipsec"
        return own if netns_exists(own) else self.lab.state.netns(host)

    def in_ipsec(self, host, script):
        return self.sh(host, f"nsenter --net={self.ipsec_netns(host)} sh -ec {shlex.quote(script)}")

    def open_only_documented_ports(self):
        for host in self.lab.state.hosts:
            self.sh(host, "nft -f -", FIREWALL.replace("PORT", str(self.port)))

    def start_container(self, host, name="box"):
        Sides(self.lab, {}).run(host, f"{name}{host}", "secret", "exec sleep 10000")
        with self.lab.client(host) as client:
            query = local_pb2.ListContainersRequest(container=f"{name}{host}")
            (container,) = client.local.ListContainers(query, timeout=CALL_SECONDS).containers
        self.add_container(host, f"/proc/{container.pid}/ns/net")

    def add_container(self, host, netns):
        shown = self.sh(host, f"nsenter --net={netns} ip -4 -o addr show eth0")
        self.containers[host] = netns, shown.split()[3].partition("/")[0]
        self.wiretap.forbid_subnet(self.address(host))
        self.inside(host, packets.serve, self.address(host))

    def address(self, host):
        return self.containers[host][1]

    def inside(self, host, function, *args, **kwargs):
        with in_netns(self.containers[host][0]):
            return function(*args, **kwargs)

    def mtu(self, host):
        shown = self.sh(host, f"nsenter --net={self.containers[host][0]} ip -o link show eth0")
        return int(shown.split()[4])

    def ping(self, source, target, *, timeout=ANSWER, **kwargs):
        return self.inside(source, packets.ping, self.address(target), timeout=timeout, **kwargs)

    def await_connection(self, source="m1", target="w1"):
        eventually(lambda: self.ping(source, target, timeout=0.3), 1, seconds=SECONDS)

    def transfer(self, source="m1", target="w1"):
        """Send full-size segments in both directions."""
        result = self.inside(source, packets.fetch, self.address(target), 30_000, timeout=ANSWER)
        assert result == (self.address(source), 30_000)

    @contextmanager
    def connections(self, *pairs):
        """Open TCP connections; yield a function that sends full-size segments on them."""

        def use():
            for connection in opened:
                connection.sendall(b"x" * 20_000)
                assert len(packets.receive(connection, 20_000)) == 20_000

        with ExitStack() as stack:
            opened = []
            for source, target in pairs:
                server = self.address(target), 7777
                opened.append(self.inside(source, socket.create_connection, server, ANSWER))
                packets.receive(stack.enter_context(opened[-1]), 64)
            yield use

    def talk(self, source="m1", target="w1"):
        """Return a UDP connection, on which a lost packet fails the test."""
        ends = self.containers[source][0], self.containers[target][0]
        return Conversation(*ends, self.address(target), udp=True)

    def is_cached(self, talk, host, attempts=ATTEMPTS):
        """Return whether a connection's packets bypass a host's routers."""
        routers = map(str, self.lab.state.run_dir(host).glob("netns/*"))
        return talk.bypasses(routers, attempts=attempts)

    @contextmanager
    def without_loss(self, source="m1", target="w1"):
        self.inside(source, packets.ping_start, self.address(target), 0.02, ANSWER)
        try:
            yield
        finally:
            sent, answered = packets.ping_stop()
        assert sent == answered

    @contextmanager
    def capture(self, host="w1"):
        """Count the kinds of frames on a host's cable."""
        kinds = Counter()
        with in_netns(self.lab.state.underlay_netns):
            packets.capture_start(port_name(host))
        try:
            yield kinds
        finally:
            frames = packets.finish("capture")
        kinds += wire.kinds(frames, self.port)

    def on_the_wire(self, host, rule):
        """Apply an nftables rule to what a host sends, in the switch."""
        hook = f"type filter hook ingress device {port_name(host)} priority 0"
        table = f"table netdev wire{host}"
        script = f"{table}\ndelete {table}\n{table} {{ chain c {{ {hook}; {rule}\n}}\n}}"
        self.sh(host, f"nsenter --net={self.lab.state.underlay_netns} nft -f -", script)

    def _objects(self, host, kind):
        state = self.lab.state
        with in_netns(self.ipsec_netns(host)):
            objects = ipsec.observe(ip_address(state.require(host).local_address))
            return [item for item in objects if isinstance(item, kind)]

    def associations(self, host):
        return self._objects(host, SecurityAssociation)

    def sending(self, source, target):
        """Return the association that encrypts, if there is one."""
        peer = ip_address(self.lab.state.require(target).address)
        spis = {p.spi for p in self._objects(source, IpsecPolicy) if p.remote == peer}
        return next(
            (sa for sa in self.associations(source) if sa.outbound and sa.spi in spis), None
        )

    def await_format(self, one, two, *, in_udp):
        def ports():
            return [sa and sa.udp_port for sa in (self.sending(one, two), self.sending(two, one))]

        eventually(ports, [self.port if in_udp else 0] * 2, seconds=SECONDS)

    def rotate_keys(self, pairs=(("m1", "w1"), ("w1", "m1"))):
        def spis():
            return {sa and sa.spi for sa in (self.sending(*pair) for pair in pairs)}

        before = spis() | {None}
        eventually(
            lambda: self.lab.run("m1", "swarm", "rotate-keys").returncode, 0, seconds=SECONDS
        )
        eventually(spis, before.isdisjoint, seconds=SECONDS)

    def set_counter(self, host, spi, count):
        """Make an association look as if it had carried this many packets."""
        sa = next(sa for sa in self.associations(host) if sa.spi == spi)
        numbers = (count, 0) if sa.outbound else (0, count)
        state = attribute(_REPLAY_VAL, struct.pack("=3I", *numbers, 0))
        if sa.udp_port:
            window = xfrm.REPLAY_WINDOW
            head = struct.pack("=6I", window // 32, *numbers, 0, 0, window)
            state = attribute(_REPLAY_ESN_VAL, head + bytes(window // 8))
        lifetime = attribute(_LTIME_VAL, struct.pack("=4Q", 0, count, 0, 0))
        body = xfrm.get_association(sa).body + bytes(24) + state + lifetime  # xfrm_aevent_id
        with in_netns(self.ipsec_netns(host)), NetlinkSocket(NETLINK_XFRM) as netlink:
            netlink.request(Message(_NEWAE, NLM_F_REPLACE, body))

    def replays_dropped(self, host):
        path = Path("/proc/thread-self/net/xfrm_stat")
        words = run_in_netns(self.ipsec_netns(host), path.read_text).split()
        return int(words[words.index("XfrmInStateSeqError") + 1])
