"""``swarm doctor`` finds dead services with real packets, and harms no working one."""

import json
import re
import shlex
import subprocess
import sys
from contextlib import contextmanager
from fnmatch import fnmatchcase

import pytest
from support.docker.docker_clients import docker_lab
from support.lab import releases
from support.lab.cluster import PROGRAM, Cluster
from support.lab.doctor import TOPICS, Report
from support.lab.labs import clean_lab
from support.lab.traces import trace
from support.waiting import eventually

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]
release = pytest.mark.release

HTTPD = ("httpd", "-f", "-h", "/www")
RECORDER = """
import select, socket
tcp = socket.create_server(("", 80), family=socket.AF_INET6, dualstack_ipv6=True)
udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
udp.bind(("", 53))
print("ready", flush=True)
while True:
    for sock in select.select([tcp, udp], [], [])[0]:
        print("visit", sock.accept()[1] if sock is tcp else sock.recvfrom(99), flush=True)
"""
HUNG = """
import socket, time
tcp = socket.create_server(("", 80))
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.bind(("", 53))
for _ in range(900):
    udp.sendto(b"?", ("127.0.0.1", 53))
    socket.create_connection(("127.0.0.1", 80)).close()
    time.sleep(1)
"""


class Site:
    """Hosts m1 and w1. The service web runs on w1, and its client on m1."""

    def __init__(self, hosts):
        self.hosts = hosts
        self.lab = hosts.lab
        self.cluster = Cluster(hosts.lab)

    def docker(self, *words):
        return self.hosts.docker("m1", *words)

    def create(self, name, *options, command=HTTPD, host="w1"):
        common = ("-d", "--no-resolve-image", f"--name={name}", "--stop-signal=KILL")
        place = f"--constraint=node.hostname=={host}"
        self.docker("service", "create", *common, place, *options, "busybox", *command)
        await_running(self.cluster, name)

    def container(self, service):
        return self.hosts.engines["w1"].docker("ps", "-ql", f"--filter=name=^{service}").strip()

    def run(self, place, script):
        """Run a script in the network namespace of a host, or of a service's newest task on w1."""
        if place in self.lab.state.hosts:
            result = self.lab.run(place, "sh", "-ec", script)
        else:
            result = self.hosts.engines["w1"].run_in(self.container(place), "sh", "-ec", script)
        assert result.returncode == 0, result.stderr
        return result.stdout

    @contextmanager
    def changed(self, place, change, undo):
        self.run(place, change)
        try:
            yield
        finally:
            self.run(place, undo)

    def doctor(self, *words):
        return Report(self.lab, "m1", *words)

    def until_well(self, *words):
        return eventually(lambda: self.doctor(*words), lambda report: not report.problems)


def await_running(cluster, name):
    listing = ("service", "ls", f"--filter=name={name}", "--format={{.Replicas}}")
    eventually(lambda: cluster.swarm("m1", *listing), lambda text: re.match(r"([1-9])/\1", text))


def firewall(hook, rule):
    chain = f"chain c {{ type filter hook {hook} priority 0; {rule}; }}"
    return f"nft 'table inet mine {{ {chain}; }}'", "nft delete table inet mine"


def in_switch(lab, commands):
    """Run nft between the hosts, and return its output."""
    command = ["nsenter", f"--net={lab.state.underlay_netns}", "nft", commands]
    return subprocess.check_output(command, text=True)


def assert_lines(lines, *patterns):
    """Each pattern matches a line, and each line a pattern."""
    unmatched = [it for it in patterns if not any(fnmatchcase(line, it) for line in lines)]
    unexpected = [line for line in lines if not any(fnmatchcase(line, it) for it in patterns)]
    assert not unmatched + unexpected, "\n".join(lines)


@pytest.fixture(scope="module")
def site():
    with docker_lab("probe", "m1", "w1") as hosts:
        hosts.form("m1", "w1")
        site = Site(hosts)
        site.docker("network", "create", "-d", "overlay", "--attachable", "blue")
        site.cluster.start_client("m1", "client", "blue")
        site.create("web", "--network=blue", "-p8080:80", "-pmode=host,published=8081,target=80")
        site.until_well("web")
        yield site


@pytest.fixture
def extra(site):
    """Removes the services that a test has added."""
    yield
    names = set(site.docker("service", "ls", "--format={{.Name}}").split()) - {"web"}
    site.docker("service", "rm", *names)


def test_a_working_service_passes_every_test_and_nothing_remains(site):
    report = site.doctor()
    assert (report.passed, report.problems, report.untested) == (set(TOPICS), [], [])
    for place in ("m1", "w1", "web"):
        assert "watch" not in site.run(place, "nft list tables")


MESH = "no answer from port 8080/tcp of web"
FAULTS = [
    pytest.param(
        "web",
        *firewall("input", "tcp dport 80 drop"),
        [
            (
                f"failed published firewall: {MESH}, port 8081/tcp of web: the packets end"
                " in web.1 on w1, where the rule 'tcp dport 80 drop' in chain c of table inet mine*"
            ),
            "warning overlay firewall: *web.1 on w1 (network blue, port 80/tcp)*",
        ],
        id="the task's firewall",
    ),
    pytest.param(
        "web",
        *firewall("input", "ip saddr != 198.51.100.0/24 tcp dport 80 reject with tcp reset"),
        ["warning published firewall: *", "warning overlay firewall: *"],
        id="the task's firewall admits other clients",
    ),
    pytest.param(
        "w1",
        *firewall("forward", "drop"),
        [
            f"warning published firewall: {MESH} on w1*the packets end on w1, where the rule*",
            "warning outbound outside: web.1 on w1 cannot reach the outside: *end on w1*",
        ],
        id="the host's firewall",
    ),
    pytest.param(
        "w1",
        "ip rule add not iif lo blackhole priority 1",
        "ip rule delete priority 1",
        [
            f"failed published routing: {MESH} on w1: the replies end on w1, where a route*",
            "failed published routing: no answer from port 8081/tcp of web on w1: the packets*",
            "failed outbound outside: *where a route or routing rule discards them*",
        ],
        id="the host's routing",
        marks=release,
    ),
    pytest.param(
        "w1",
        "iptables -t nat -I POSTROUTING -o eth0 -j ACCEPT",
        "iptables -t nat -D POSTROUTING -o eth0 -j ACCEPT",
        ["failed outbound outside: web.1 on w1 *packets leave w1 without masquerading*"],
        id="no masquerading",
    ),
    pytest.param(
        "w1",
        "iptables -I DOCKER-USER -i eth0 ! -s 192.0.2.0/24 -j DROP",
        "iptables -D DOCKER-USER 1",
        ["warning outbound outside: *web.1 on w1*DOCKER-USER*drops the replies from outside*"],
        id="only nodes may reply",
    ),
    pytest.param(
        "w1",
        "iptables -I DOCKER-USER -o eth0 ! -d 192.0.2.0/24 -m conntrack --ctstate NEW -j DROP",
        "iptables -D DOCKER-USER 1",
        ["warning outbound outside: *end on w1*DOCKER-USER*towards an outside address*"],
        id="only nodes may be asked",
        marks=release,
    ),
    pytest.param(
        "w1",
        "ip route delete default",
        "ip route add default via 192.0.2.254",
        ["warning outbound outside: web.1 on w1 *: w1 has no route to outside addresses*"],
        id="no default route",
    ),
    pytest.param(
        "m1",
        "ip route delete default",
        "ip route add default via 192.0.2.254",
        ["warning outbound outside: published ports *: m1 has no route to outside addresses*"],
        id="no default route on a node without a task",
    ),
    pytest.param(
        "w1",
        firewall("prerouting", "ip daddr != 192.0.2.0/24 tcp dport 443 meta mark set 64")[0]
        + "; ip rule add fwmark 64 table 64 priority 1"
        + "; ip route add default via 192.0.2.200 table 64",
        "nft delete table inet mine; ip rule delete priority 1; ip route flush table 64",
        ["failed outbound outside: *the gateway 192.0.2.200 of w1 does not answer ARP*"],
        id="a mark leads to a dead gateway",
        marks=release,
    ),
    pytest.param(
        "w1",
        "ip rule add iif lo to 203.0.113.0/24 prohibit",
        "ip rule delete iif lo to 203.0.113.0/24 prohibit",
        [],
        id="only the host itself has no route",
        marks=release,
    ),
    pytest.param(
        "web",
        "ip rule add to 192.0.2.0/24 table main priority 1",
        "ip rule delete priority 1",
        [f"failed published routing: {MESH}: *ingress0, but its replies leave through*"],
        id="the task's routing",
    ),
    pytest.param(
        "web",
        *firewall("output", "ip daddr 127.0.0.11 drop"),
        ["failed names unresolved-name: *127.0.0.11 fail in web.1 on w1*"],
        id="no name server",
        marks=release,
    ),
    pytest.param(
        "m1",
        "nft 'table ip mine { chain c { type nat hook prerouting priority -150;"
        " tcp dport 8080 redirect to 7946; }; }'",
        "nft delete table ip mine",
        [f"failed published no-answer: {MESH} on m1: *another program answers instead*"],
        id="a redirect",
    ),
    pytest.param(
        "w1",
        "iptables-legacy -A FORWARD -p tcp --dport 8080 -j DROP",
        "iptables-legacy -F FORWARD",
        [f"warning published firewall: {MESH} on w1: *outside nftables*forward*"],
        id="iptables-legacy",
        marks=release,
    ),
    pytest.param(
        "w1",
        *firewall("input", "udp dport 4789 drop"),
        [
            (
                "failed overlay firewall: *web.1 on w1*leaving the router of network blue on"
                " m1*on w1, the rule 'udp dport 4789 drop'*"
            ),
            f"failed published firewall: {MESH} on m1: *the rule 'udp dport 4789 drop'*",
        ],
        id="the tunnel",
        marks=release,
    ),
]


@pytest.mark.parametrize(("place", "change", "undo", "patterns"), FAULTS)
def test_the_doctor_says_where_the_packets_end(site, place, change, undo, patterns):
    site.until_well("web")
    with site.changed(place, change, undo):
        assert_lines(site.doctor("web").problems, *patterns)


@release
@pytest.mark.parametrize(("match", "status"), [("", "failed"), ("-i eth0", "warning")])
def test_a_service_whose_only_port_is_closed_to_all(site, extra, match, status):
    site.create("shut", "-pmode=host,published=8087,target=80")
    rule = f"DOCKER-USER {match} -p tcp --dport 80 -j DROP"
    with site.changed("w1", f"iptables -I {rule}", f"iptables -D {rule}"):
        assert_lines(site.doctor("shut").problems, f"{status} published firewall: *DOCKER-USER*")


def test_a_manager_shows_a_workers_own_findings(site):
    with site.changed("w1", *firewall("forward", "drop")):
        lines = site.doctor().lines("warning", names=["firewall"])
    assert_lines(lines, "warning firewall : on w1: the nftables chain inet mine c closes all*")


def test_a_firewall_between_the_nodes_leaves_a_test_out(site):
    chain = "chain c { type filter hook forward priority 0; tcp dport 8080-8081 drop; }"
    in_switch(site.lab, f"table bridge mine {{ {chain}; }}")
    try:
        report = site.doctor("web")
    finally:
        in_switch(site.lab, "delete table bridge mine")
    assert report.problems == []
    assert_lines(report.untested, "*8080/tcp of web, port 8081/tcp of web from outside*firewall*")


@pytest.mark.parametrize(
    "match", ["ip saddr 192.0.2.2 udp dport 4789", pytest.param("ip version 4", marks=release)]
)
def test_heavy_loss_is_reported_with_the_service(site, match):
    chain = f"chain c {{ type filter hook forward priority 0; {match} numgen inc mod 5 0 drop; }}"
    in_switch(site.lab, f"table bridge mine {{ {chain}; }}")
    try:
        lines = site.doctor("web").lines("failed", names=["loss"])
    finally:
        in_switch(site.lab, "delete table bridge mine")
    assert_lines(lines, "failed loss packet-loss: heavy packet loss between m1 and w1*affects web*")


def test_trace_says_where_the_packets_end(site):
    with site.changed("web", *firewall("input", "tcp dport 80 drop")):
        found = trace(site.cluster, "client", "web", "-p", "80")
    assert found["Fault"] == "no-answer"
    assert "where the rule 'tcp dport 80 drop'" in found["Hops"][-1]["Text"]


def test_a_paused_task_and_a_stopped_server(site):
    engine, container = site.hosts.engines["w1"], site.container("web")
    for stop, resume, pattern in (
        (["pause"], ["unpause"], "failed tasks not-accepting: paused*docker unpause*"),
        (["kill", "-sSTOP"], ["kill", "-sCONT"], "failed tasks not-accepting: *server httpd in*"),
    ):
        engine.docker(*stop, container)
        try:
            assert_lines(site.doctor("web").problems, pattern)
        finally:
            engine.docker(*resume, container)


def test_servers_that_nobody_can_reach(site, extra):
    local = (*HTTPD, "-p", "127.0.0.1:80")
    options = ("-d", "--name=hung", "--network=blue", "--", sys.executable, "-Sc", HUNG)
    site.cluster.swarm("m1", "service", "create", *options)
    first_only = ("sh", "-c", "[ $SLOT = 2 ] || httpd; exec sleep 900")
    site.create(
        "pair", "--network=blue", "--replicas=2", "-eSLOT={{.Task.Slot}}", command=first_only
    )
    await_running(site.cluster, "hung")
    site.create("local", "-p8082:80", command=local)
    site.create("inner", "--network=blue", command=local)
    site.create("wrong", "-p8083:81", "-p8083:81/udp")
    site.create("plain", "-pmode=host,target=80")
    script = "echo nameserver 192.0.2.254 >/etc/resolv.conf; exec httpd -f"
    site.create("other", "--network=blue", command=("sh", "-c", script))
    report = site.doctor()
    assert_lines(
        report.problems,
        "failed published not-listening: *8082/tcp of local: *only at 127.0.0.1*",
        "warning tasks not-listening: port 80/tcp is open only on loopback in inner.1 on w1*",
        "failed published not-listening: *nothing in wrong.1 on w1 listens on port 81/tcp*",
        "failed published not-listening: *nothing in wrong.1 on w1 listens on port 81/udp*",
        "failed tasks not-accepting: clients wait at port 80/tcp of hung.1 on *",
        "failed tasks not-accepting: datagrams wait at port 53/udp of hung.1 on *",
        "warning overlay not-listening: other replicas listen on port 80/tcp, but not pair.2 on*",
        "warning names unresolved-name: *lists 192.0.2.254 instead of 127.0.0.11 in other.1*",
    )
    assert site.doctor("plain").passed == {"tasks", "published", "outbound"}


def test_a_service_without_a_running_task_fails(site):
    options = ("-d", "--name=idle", "--constraint=node.hostname==none")
    site.cluster.swarm("m1", "service", "create", *options, "--", "true")
    try:
        assert_lines(site.doctor("idle").lines("failed"), "failed tasks not-running: no task of*")
    finally:
        site.cluster.swarm("m1", "service", "rm", "idle")


def test_one_broken_replica_among_others_is_found(site, extra):
    site.create("trio", "--replicas=3", "-p8084:80")
    with site.changed("trio", *firewall("input", "tcp dport 80 drop")):
        (line,) = site.doctor("trio").problems
    assert re.match(r"failed published .* end in trio\.\d on w1", line)


def test_a_forwarding_task_passes_no_packet_on(site, extra):
    site.create(
        "relay",
        "--network=blue",
        "--cap-add=NET_ADMIN",
        "--sysctl=net.ipv4.ip_forward=1",
        "-pmode=host,published=8085,target=80",
    )
    chain = "chain c { type nat hook prerouting priority -100; tcp dport 80 dnat to 192.0.2.1:9; }"
    site.run("relay", f"nft 'table ip mine {{ {chain}; }}'")
    with site.changed("w1", *firewall("prerouting", "tcp dport 9 counter")):
        report = site.doctor("relay")
        assert "packets 0 " in site.run("w1", "nft list table inet mine")
    assert (report.passed, report.problems) == (set(TOPICS), [])


def test_closed_paths_raise_no_alarm_and_nobody_sees_the_packets(site, extra):
    cluster = site.cluster
    cluster.network("strict", "--ipv6", "--label=overswarm.policy=enforce")
    cluster.network("audit", "--label=overswarm.policy=audit")
    cluster.network("inner", "--internal", "--label=overswarm.policy=open")
    networks = [f"--network={name}" for name in ("strict", "audit", "inner")]
    cluster.swarm("m1", "process", "run", "-d", "--name=guest", *networks, "--", "sleep", "900")

    def create(name, *options):
        place = "--constraint=node.hostname==w1"
        program = ("--", sys.executable, "-Sc", RECORDER)
        cluster.swarm("m1", "service", "create", "-d", f"--name={name}", place, *options, *program)

    in_host_mode = "-pmode=host,published=8091,target=53,protocol=udp"
    allowed = "--label=overswarm.allow=80 from any; 53/udp from any"
    create("open", *networks, allowed, "-p8090:80", "-p8090:53/udp", in_host_mode, "--replicas=1")
    restrictions = ("--label=overswarm.clients=198.51.100.7", "--label=overswarm.outbound=none")
    create("closed", "--network=strict", "-p8092:80", *restrictions)
    create("hidden", "--network=inner")
    for name in ("open", "closed", "hidden"):
        await_running(cluster, name)
    report = eventually(site.doctor, lambda it: not it.problems and len(it.untested) == 3)
    assert_lines(
        report.untested,
        "*the ports of closed from outside their node, because their allowlists*",
        "*closed on strict, because policies admit no running container*",
        "*the outbound path of closed, because outbound rules*",
    )
    assert site.doctor("open").passed == set(TOPICS)
    with site.changed("w1", *firewall("forward", "udp dport 8090 drop")):
        assert_lines(site.doctor("open").problems, "warning published *8090/udp of open on w1*")

    # A real connection shows that both records work, and are up to date.
    cluster.attempt(
        "m1", "process", "exec", "guest", *PROGRAM, "fetch", "--timeout=1", "http://open.strict/"
    )
    flows = eventually(
        lambda: cluster.swarm("m1", "flows", "--format=json"), lambda it: "open" in it
    )
    flows = (
        json.loads(flows) if flows.startswith("[") else list(map(json.loads, flows.splitlines()))
    )
    flows = [it for it in flows if it["Client"] not in {"caller", "crash"}]  # of other tests
    assert [(it["Server"], it["Port"], it["Connections"]) for it in flows] == [("open", 80, 1)]
    for name, visits in (("open", 1), ("closed", 0), ("hidden", 0)):
        log = cluster.swarm("m1", "service", "logs", name)
        assert (log.count("ready"), log.count("visit")) == (1, visits), log
    cluster.remove("m1", "guest")


def attempt(site, service, *command):
    """Run busybox in a service's newest task on w1, and return whether it has succeeded."""
    script = f"busybox timeout 4 busybox {' '.join(command)} >/dev/null 2>&1; echo $?"
    output = site.hosts.engines["w1"].docker("exec", site.container(service), "sh", "-c", script)
    return output.strip() == "0"


def traffic(site, *words, host="m1"):
    return Report(site.lab, host, *words).lines("warning", names=["traffic"])


def test_real_failures_are_reported_until_they_are_repaired(site, extra):
    site.cluster.network("guarded", "--label=overswarm.policy=enforce")
    site.create("store", "--network=guarded", "--label=overswarm.allow=81 from caller")
    site.create("caller", "--network=guarded", "--label=overswarm.outbound=none")
    trace(site.cluster, "caller", "store", "-p", "82")
    for host in ("store", "web", "client", "never", "192.0.2.254:81"):
        assert not attempt(site, "caller", "wget", "-O-", f"http://{host}/")
    lines = traffic(site, "caller")
    names = (
        "*other-network: caller on w1 could not resolve client: *client on network blue*",
        "*other-network: caller on w1 could not resolve web: *--network-add blue caller",
    )
    refusals = (
        "*policy: caller on w1 could not connect to store (80/tcp)*network guarded*",
        "*policy: caller on w1 could not connect to 192.0.2.254 (81/tcp): its outbound rules*",
    )
    assert_lines(lines, *names, *refusals)
    for line in lines:
        if command := re.search(r"to allow it: swarm ([^;]+)", line):
            site.cluster.swarm("m1", *shlex.split(command[1]), "--detach")
    eventually(lambda: attempt(site, "caller", "wget", "-O-", "http://store/"), True)
    assert_lines(eventually(lambda: traffic(site, host="w1"), lambda it: len(it) <= 2), *names)


@release
def test_a_client_that_crashes_of_its_failures(site, extra):
    site.cluster.network("locked", "--label=overswarm.policy=enforce")
    site.create("vault", "--network=locked")
    script = "wget -O- http://vault/; wget -O- http://web/"
    options = ("--name=crash", "--network=locked", "--constraint=node.hostname==w1")
    common = ("-d", "--no-resolve-image", "--stop-signal=KILL", "--restart-condition=none")
    site.docker("service", "create", *common, *options, "busybox", "sh", "-c", script)
    eventually(lambda: site.docker("service", "ps", "crash"), lambda text: "Failed" in text)
    lines = eventually(lambda: traffic(site, "crash"), lambda it: len(it) == 2)
    assert_lines(lines, "*crash on w1 could not connect to vault*", "*could not resolve web*")
    site.docker("service", "update", "-d", "--args=sleep 900", "crash")
    assert traffic(site, "crash") == []


@release
def test_a_client_that_keeps_a_name_and_an_address_which_have_left(site, extra):
    site.create("old", "--network=blue")
    site.create("keeper", "--network=blue")
    inspected = json.loads(site.docker("service", "inspect", "old"))
    address = inspected[0]["Endpoint"]["VirtualIPs"][0]["Addr"].partition("/")[0]
    eventually(lambda: attempt(site, "keeper", "wget", "-O-", f"http://{address}/"), True)
    site.docker("service", "rm", "old")

    def use():
        for host in ("old", address):
            attempt(site, "keeper", "wget", "-O-", f"http://{host}/")
        return traffic(site, "keeper")

    assert_lines(
        eventually(use, lambda it: len(it) == 2),
        f"*old-address: keeper on w1 could not connect to {address} (80/tcp): *belonged to old*",
        "*unknown-name: keeper on w1 could not resolve old: old had that name*",
    )
    site.docker("service", "update", "-q", "--force", "--update-monitor=1s", "keeper")
    site.cluster.attempt("m1", "trace", "keeper", address, "-p", "80")
    assert traffic(site, "keeper") == []


@release
def test_a_client_of_a_service_without_tasks(site, extra):
    options = ("-d", "--no-resolve-image", "--name=idle", "--network=blue", "--replicas=0")
    site.docker("service", "create", *options, "--stop-signal=KILL", "busybox", *HTTPD)
    site.create("needy", "--network=blue")

    def use():
        attempt(site, "needy", "wget", "-O-", "http://idle/")
        return traffic(site, "needy")

    assert_lines(
        eventually(use, bool),
        "*not-running: needy on w1 could not connect to idle (80/tcp): *has no replicas*",
    )
    site.docker("service", "scale", "-d", "idle=1")
    await_running(site.cluster, "idle")
    assert traffic(site, "needy") == []


@release
def test_a_dead_name_server_behind_dockers_own(site):
    engine = site.hosts.engines["w1"]
    site.cluster.network("sealed", "--internal")
    eventually(lambda: engine.docker("network", "ls"), lambda text: "sealed" in text)
    engine.docker("network", "create", "local")
    try:
        for name, network in (("both", "blue"), ("sealed", "sealed")):
            options = (f"--name={name}", f"--network={network}", "--dns=192.0.2.53")
            engine.docker("run", "-d", *options, "busybox", "sleep", "900")
        engine.docker("network", "connect", "local", "both")
        for name in ("both", "sealed"):
            attempt(site, name, "nslookup", "www.example.test")
            attempt(site, name, "nslookup", "www.example.test")
        assert_lines(
            eventually(lambda: traffic(site), bool),
            "*name-server: both on w1 could not resolve outside names: *name server 192.0.2.53 *",
        )
    finally:
        engine.docker("rm", "-f", "both", "sealed")


@release
def test_a_dead_name_server_from_dockers_configuration():
    with docker_lab("dnsconf", "w1") as hosts:
        engine = hosts.engines["w1"]
        engine.stop()
        engine.start("--dns=192.0.2.54")
        hosts.form("w1")
        site = Site(hosts)
        hosts.docker("w1", "network", "create", "-d", "overlay", "--attachable", "blue")
        engine.docker("network", "create", "local")
        engine.docker("run", "-d", "--name=both", "--network=blue", "busybox", "sleep", "900")
        engine.docker("network", "connect", "local", "both")
        for _ in range(2):
            attempt(site, "both", "nslookup", "www.example.test")
        assert_lines(
            eventually(lambda: traffic(site, host="w1"), bool),
            "*name-server: both on w1 could not resolve outside names: *name server 192.0.2.54 *",
        )


def test_an_unknown_service_is_refused(site):
    result = site.cluster.attempt("m1", "doctor", "nothing")
    assert result.returncode == 1
    assert "Error: service nothing not found" in result.stderr


def test_a_worker_tests_its_own_tasks(site):
    report = Report(site.lab, "w1", "web")
    assert report.passed == set(TOPICS) - {"overlay"}
    assert "no task of other is running on this node" in Report(site.lab, "w1", "other").untested[0]


def test_a_single_node_and_the_previous_release(tmp_path):
    with clean_lab("alone") as lab:
        lab.build(["m1", "w1"])
        lab.form(["m1"])
        cluster = Cluster(lab)
        cluster.network("blue")
        cluster.start_client("m1", "client", "blue")
        options = ("-d", "--name=web", "--mode=global", "--network=blue", "-p8080:80")
        cluster.swarm("m1", "service", "create", *options, "--", "busybox", "httpd", "-f")
        await_running(cluster, "web")
        lab.run("m1", "sh", "-c", firewall("postrouting", "ip daddr 203.0.113.254 counter")[0])
        switch = "table bridge mine { chain c { type filter hook prerouting priority 0; %s; }; }"
        in_switch(lab, switch % "ip daddr 203.0.113.254 counter")
        report = Report(lab, "m1", "web")
        assert (report.passed, report.problems) == (set(TOPICS), [])
        assert_lines(report.untested, "*from outside their node, because only one node*")
        assert "packets 0 " not in lab.run("m1", "nft", "list table inet mine").stdout
        assert "packets 0 " in in_switch(lab, "list table bridge mine")

        releases.downgrade(lab, "w1", releases.Release.extract(releases.LAST, tmp_path / "old"))
        lab.join("w1", lab.state.require("m1").address, lab.tokens("m1")["worker"])
        listing = ("m1", "service", "ls", "--format={{.Replicas}}")
        eventually(lambda: cluster.swarm(*listing).strip(), "2/2")
        report = eventually(lambda: Report(lab, "m1"), lambda it: it.works)
        assert (report.passed, report.problems) == (set(TOPICS), [])
        assert "agents differ" in report.lines("warning", names=["versions"])[0]
        assert report.lines("unknown", names=["hosts", "tasks", "backends", "traffic"]) == []
