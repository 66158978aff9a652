"""Encrypted networks between real daemons, wherever plain ones work."""

from __future__ import annotations

import errno
import json
import os
import re
import shutil
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
from kernel.encrypted_lab import SECONDS, EncryptedLab
from kernel.test_engine import CALL_SECONDS, hold, prepare_kernel, show
from support.docker.mixed import engines_in, require_engine
from support.lab import failover, releases
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.namespaces import packets
from support.waiting import eventually

from agent.dataplane.plan.ipsec_keys import ROTATE_AFTER
from manager.process.manager import KEY_AGE_FILE
from swarmctl.lab import hosts, processes
from swarmctl.lab.state import Nat

pytestmark = pytest.mark.timeout(1200)

PAIR = ("m1", "w1")


@pytest.fixture
def lab(monkeypatch):
    monkeypatch.setattr("swarm.client.CALL_TIMEOUT", CALL_SECONDS)
    with clean_lab("esp") as made:
        yield made
        for host in made.state.hosts:
            if (log := made.state.log(host)).exists():
                print(host, log.read_text()[-6000:])  # noqa: T201  # for the guest's report


def connect(lab, port=4789):
    site = EncryptedLab(lab, port)
    site.open_only_documented_ports()
    with site.capture() as kinds:
        for host in PAIR:
            site.start_container(host)
        site.await_connection()
        site.transfer()
        assert site.ping(*PAIR, size=site.mtu("m1")) == 1
    assert kinds["esp-in-udp"] > 40
    assert kinds["esp"] == kinds["fragment"] == 0
    return site


def cross_the_32_bit_counter(site):
    spi = site.sending(*PAIR).spi
    for host in PAIR:
        site.set_counter(host, spi, 2**32 - 10)
    assert site.ping(*PAIR, count=20) == 20
    assert site.sending(*PAIR).spi == spi
    shown = site.in_ipsec("w1", f"ip xfrm state list spi {spi:#x}")
    assert " seq-hi 0x1," in shown
    assert re.search(r"aead rfc4106\(gcm\(aes\)\) 0x\w{40} 128\n", shown)


def pass_a_sequence_number_that_looks_like_a_vni(site):
    links = site.sh(
        "m1", f"for n in {site.ipsec_netns('m1').parent}/*; do nsenter --net=$n ip l; done"
    )
    vni = int(re.search(r"vx-s(\w+)", links)[1], 16)
    site.set_counter("m1", site.sending(*PAIR).spi, vni << 8)
    assert site.ping(*PAIR, count=3) == 3


def duplicate_packets(site):
    site.on_the_wire("m1", f"udp dport {site.port} dup to {hosts.port_name('w1')}")
    before = site.replays_dropped("w1")
    site.inside("w1", packets.udp_count_start, site.address("w1"))
    site.inside("m1", packets.send_payload, site.address("w1"), 7778, b"once", 10)
    eventually(lambda: site.replays_dropped("w1") >= before + 10, True, seconds=SECONDS)
    assert site.ping(*PAIR) == 1
    assert len(packets.finish("count")) == 10


def keepers(lab, host):
    """Return the keeper processes that a host's running daemon has started."""
    daemon = lab.state.require(host).pid
    children = Path(f"/proc/{daemon}/task/{daemon}/children").read_text().split()
    return {int(pid) for pid in children if b"swarm-keeper" in command_line(pid)}


def is_dead_for_gossip(lab, host):
    rows = lab.run("m1", "swarm", "gossip").stdout.lower().splitlines()
    living = [row for row in rows if "alive" in row or "suspect" in row]
    return bool(living) and not any(lab.state.require(host).address in row for row in living)


def command_line(pid):
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return b""


@pytest.mark.release
def test_a_fault_of_the_encrypted_path_moves_only_its_own_tcp_and_sctp_clients(lab):
    def sctp_socket(host):
        kind = socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_SCTP
        sock = hosts.run_in_netns(Path(tasks[host]), lambda: socket.socket(*kind))
        sock.setblocking(False)
        return clients.enter_context(sock)

    lab.build(PAIR)
    EncryptedLab(lab)
    cluster = Cluster(lab)
    networks = cluster.network("plain"), cluster.network("private", "--opt=encrypted")
    flags = "--name=web", "--mode=global", "--network=plain", "--network=private"
    cluster.swarm("m1", "service", "create", "-d", *flags, "--", "sleep", "3600")
    tasks = {host: failover.task_netns(lab, host, "web") for host in PAIR}
    inspected = cluster.swarm("m1", "service", "inspect", "web")
    plain, private = (failover.virtual_address(inspected, network) for network in networks)
    with failover.serving(tasks), failover.Clients() as clients:
        for host in PAIR:
            listener = sctp_socket(host)
            listener.bind(("", failover.PORT))
            listener.listen(64)
            clients.dial_server(host, tasks["m1"], private)
        associations = [sctp_socket("m1") for _ in range(12)]
        with failover.dropping(lab, f"{failover.TUNNEL} udp sport 4789"):
            for sock in associations:
                sock.connect_ex((private, failover.PORT))
            for sock in [clients.dial(tasks["m1"], private) for _ in range(12)]:
                assert failover.ask(sock) == "m1"
            for sock in associations:
                connect_again = partial(sock.connect_ex, (private, failover.PORT))
                eventually(connect_again, errno.EISCONN, seconds=SECONDS)
            clients.dial_server("w1", tasks["m1"], plain)
        clients.dial_server("w1", tasks["m1"], private)


@pytest.mark.release
def test_only_the_documented_ports_are_needed(lab):
    """Through counter overflow, duplicates, a rotation, a flush, and a daemon's restart."""
    lab.build(PAIR)
    site = connect(lab)
    assert site.mtu("w1") == 1408
    with site.capture() as kinds:
        pass_a_sequence_number_that_looks_like_a_vni(site)
        cross_the_32_bit_counter(site)
        duplicate_packets(site)
        with site.without_loss():
            site.rotate_keys()
            before = site.sending(*PAIR)
            lab.kill("w1")
            site.transfer()
            with site.talk() as talk:
                assert site.is_cached(talk, "w1")
            lab.start("w1")
            lab.await_ready("m1", 2)
        assert site.sending(*PAIR) == before
        site.in_ipsec("w1", "ip xfrm state flush")
        site.await_connection()
        assert site.sending(*PAIR) != before
    assert kinds["esp"] == 0


@pytest.mark.release
def test_failures_behind_nat(lab):
    lab.build(PAIR)
    lab.set_nat("w1", Nat.ONE_TO_ONE)
    site = connect(lab)
    with site.capture() as kinds:
        show("the keeper is killed, and then the daemon is stopped")
        with site.without_loss():
            (keeper,) = keepers(lab, "w1")
            os.kill(keeper, signal.SIGKILL)
            eventually(lambda: keepers(lab, "w1") - {keeper}, bool, seconds=SECONDS)
            releases.stop(lab, "w1")
            site.rotate_keys(pairs=())
            eventually(lambda: is_dead_for_gossip(lab, "w1"), True, seconds=SECONDS)
            site.transfer()
            lab.start("w1")
            lab.await_ready("m1", 2)
            for _ in range(3):
                site.rotate_keys()
        show("the manager is down")
        lab.kill("m1", number=signal.SIGSTOP, manager_only=True)
        for host in PAIR:
            for command in ("ip xfrm state flush", "ip xfrm policy flush"):
                site.in_ipsec(host, command)
                site.await_connection()
            site.sh(host, "nft flush ruleset")
            site.await_connection()
        lab.pause("w1")
        processes.send_signal(keepers(lab, "w1"), signal.SIGKILL)
        lab.kill("w1")
        site.in_ipsec("w1", "ip xfrm state flush; ip xfrm policy flush; nft flush ruleset")
        site.sh("w1", "nft flush ruleset")
        lab.start("w1")
        site.await_connection()
        lab.kill("m1", number=signal.SIGCONT, manager_only=True)
        show("a blocked port causes no fallback")
        site.on_the_wire("m1", "udp dport 4789 drop")
        site.in_ipsec("w1", "ip xfrm state flush")
        assert site.ping("w1", "m1", count=5, timeout=1.0) == 0
        assert all(sa.udp_port for host in PAIR for sa in site.associations(host))
        site.on_the_wire("m1", "")
        site.await_connection()
    assert kinds["esp"] == 0
    show("a host that admits the port only inside IPsec keeps Docker's format")
    site.sh("w1", "iptables -I INPUT -p udp --dport 4789 -m policy --dir in --pol none -j DROP")
    releases.stop(lab, "w1")
    lab.start("w1")
    site.await_format(*PAIR, in_udp=False)
    site.await_connection()


@pytest.mark.release
def test_ipv6_another_port_a_reboot_and_a_small_path_mtu(lab):
    lab.build(PAIR, ipv6_only=True)
    site = connect(lab, port=4790)
    assert site.mtu("w1") == 1388
    with site.capture("m1") as kinds:
        cross_the_32_bit_counter(site)
        duplicate_packets(site)
        site.on_the_wire("m1", "")
        reboot(lab, "w1")
        site.start_container("w1", "rebooted")
        site.await_connection()
        for host in PAIR:
            site.on_the_wire(host, "udp dport 4790 udp length > 1410 drop")  # 1450 with IPv6
        lab.run("m1", "swarm", "doctor")  # probes the paths now
        eventually(lambda: list(map(site.mtu, PAIR)), [1336] * 2, seconds=SECONDS)
        site.transfer()
        assert site.ping(*PAIR, size=1336) == 1
    assert kinds["esp"] == kinds["fragment"] == 0
    assert lab.run("w1", "swarm", "process", "rm", "-f", "rebootedw1").returncode == 0
    listings = f"ip link; nft list tables; ls {lab.state.run_dir('w1')}/netns"
    leftovers = f"{{ {listings}; }} | sed -En '/ovesp|overswarm-esp|ipsec/p'"
    eventually(lambda: site.sh("w1", leftovers), "", seconds=SECONDS)


def reboot(lab, host):
    """Replace everything of a host but its state directory."""
    state = lab.state
    lab.kill(host)
    processes.kill_all(state, host)
    disk = shutil.move(state.state_dir(host), f"/tmp/{lab.name}-disk")
    hosts.remove_host(state, host)
    hosts.create_host(state, state.require(host))
    shutil.rmtree(state.state_dir(host), ignore_errors=True)
    shutil.move(disk, state.state_dir(host))
    lab.start(host)
    lab.await_ready("m1", 2)


@pytest.mark.release
def test_a_cluster_with_an_engine_leaves_dockers_format_and_goes_back(lab, tmp_path):
    def set_format(host, *, in_udp):
        releases.stop(lab, host)
        lab.state.config(host).write_text(f"esp-in-udp = {str(in_udp).lower()}\n")
        lab.start(host)
        lab.await_ready("m1", len(lab.state.hosts))

    require_engine()
    prepare_kernel()
    lab.build(PAIR)
    site = EncryptedLab(lab)
    for host in PAIR:
        set_format(host, in_udp=False)
    with engines_in(lab, ("d1",), tmp_path) as engines, site.capture("m1"):
        join_engine(site, engines["d1"])
        for host in PAIR:
            site.start_container(host)
            site.await_connection(host, "d1")
        site.await_connection()
        assert site.mtu("m1") == site.mtu("w1") == 1424
        with site.without_loss(), site.connections(("w1", "m1"), ("d1", "m1")) as use_them:
            for host in PAIR:
                site.await_format(*PAIR, in_udp=False)
                show(f"switching {host}")
                set_format(host, in_udp=True)
                eventually(lambda host=host: site.mtu(host), 1408, seconds=SECONDS)
                use_them()
            site.await_format(*PAIR, in_udp=True)
            use_them()
        assert not site.sending("w1", "d1").udp_port
        site.transfer("d1", "w1")
        exhaust_dockers_format(site)
        show("going back")
        set_format("w1", in_udp=False)
        site.await_format(*PAIR, in_udp=False)
        site.await_connection()
        site.transfer()
        eventually(
            lambda: any(sa.udp_port for sa in site.associations("w1")), False, seconds=SECONDS
        )


@pytest.mark.release
def test_the_last_release_is_upgraded_and_restored_without_loss(lab, last_release):
    """Each combination of releases negotiates new keys."""
    with last_release.daemons():
        lab.build(PAIR)
    site = connect(lab)
    steps = [partial(releases.upgrade, lab, host) for host in PAIR]
    steps.append(partial(releases.downgrade, lab, "w1", last_release))
    with site.connections(PAIR) as use_connection, site.talk() as talk:
        for step in steps:
            with site.without_loss(), chatting(talk):
                step()
                lab.await_ready("m1", 2)
                site.rotate_keys()
                use_connection()
            assert site.is_cached(talk, "w1")


@contextmanager
def chatting(talk):
    """Keep a connection in use, and so in the cache."""
    stop = threading.Event()

    def chat():
        while not stop.wait(0.02):
            talk.exchange()

    with ThreadPoolExecutor(1) as pool:
        chatter = pool.submit(chat)
        try:
            yield
        finally:
            stop.set()
        chatter.result()


def join_engine(site, engine):
    lab = site.lab
    token, manager = lab.tokens("m1")["worker"], lab.state.require("m1").address
    engine.docker("swarm", "join", "--token", token, manager, timeout=CALL_SECONDS)
    lab.await_ready("m1", 3)
    hold(lab, "d1", "secret")
    site.add_container(
        "d1", f"{engine.process_directory(engine.docker('ps', '-q').strip())}/ns/net"
    )


def exhaust_dockers_format(site):
    lab, spi = site.lab, site.sending("w1", "d1").spi
    show("without a manager, a node restarts its own counter")
    releases.stop(lab, "m1")
    site.set_counter("w1", spi, 2**32 - 1)
    site.await_connection("w1", "d1")
    assert site.sending("w1", "d1").spi == spi
    show("for the engine's counter, it asks for a new key")
    (theirs,) = (sa for sa in site.associations("d1") if sa.outbound and is_to(lab, sa, "w1"))
    site.set_counter("d1", theirs.spi, 2**32 - 1)
    site.set_counter("w1", theirs.spi, ROTATE_AFTER)
    assert site.ping("d1", "w1", timeout=1.0) == 0
    (age,) = lab.state.state_dir("m1").rglob(KEY_AGE_FILE)
    stored = json.loads(age.read_text())
    age.write_text(json.dumps(stored | {"since": stored["since"] - 3600 * 10**9}))
    lab.start("m1")
    eventually(lambda: site.ping("d1", "w1", timeout=1.0), 1, seconds=3 * SECONDS)


def is_to(lab, association, host):
    return str(association.destination) == lab.state.require(host).address
