"""The resolvers of glibc, musl and c-ares in a container whose upstream server is BIND."""

import asyncio
import contextlib
import random
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address
from pathlib import Path

import dns.edns
import dns.exception
import dns.message
import dns.query
import pytest
import uvloop
from support.waiting import eventually

from agent.dns.names import NameRecord, NameTable
from agent.dns.service import DnsService
from agent.linux.rtnetlink import loopback_up
from swarm.linux.netns import in_netns

pytestmark = pytest.mark.long

MANY = {f"198.51.100.{number}" for number in range(100)}
CONFIG = """
options {
    pid-file none; session-keyfile none; recursion no; dnssec-validation no; notify no;
    listen-on { 127.0.0.1; }; listen-on-v6 { none; }; require-server-cookie yes;
};
controls {};
zone "site.test" { type primary; file "zone"; };
"""
ZONE = """$TTL 60
@ SOA www admin 1 60 60 60 60
@ NS www
www A 192.0.2.80
alias CNAME www
"""
# All lookups share a channel, which remembers cookies. Debian 12's c-ares is too old to send any.
C_ARES = """
import queue, sys, pycares
channel, results = pycares.Channel(), queue.Queue()
for name in sys.argv[1:]:
    channel.getaddrinfo(name, None, callback=lambda *result: results.put(result))
    result, error = results.get(timeout=60)
    if error:
        print("unknown" if error == pycares.errno.ARES_ENOTFOUND else "failed")
    else:
        print(*(node.addr[0].decode() for node in result.nodes))
"""


@pytest.fixture
def host(new_netns, tmp_path):
    """Provide a network namespace in which BIND serves site.test."""

    def sends_cookies():
        cookie = dns.edns.GenericOption(dns.edns.COOKIE, b"c" * 8)
        query = dns.message.make_query("www.site.test", "A", options=[cookie])
        with in_netns(netns), contextlib.suppress(OSError, dns.exception.Timeout):
            reply = dns.query.tcp(query, "127.0.0.1", timeout=5)
            return bool(reply.answer and reply.options[0].server)
        return False

    named = shutil.which("named", path="/usr/sbin")
    assert named, "install BIND: deploy/packages.sh resolvers"
    (tmp_path / "named.conf").write_text(CONFIG)
    (tmp_path / "zone").write_text(ZONE + "".join(f"many A {address}\n" for address in MANY))
    netns = new_netns()
    with in_netns(netns):
        loopback_up()
        server = subprocess.Popen([named, "-g", "-n", "1", "-c", "named.conf"], cwd=tmp_path)
    try:
        eventually(sends_cookies, True, seconds=60)
        yield netns
    finally:
        server.kill()
        server.wait()


class OldServer(asyncio.DatagramProtocol):
    """Rejects EDNS with a bare header, and passes other queries to BIND."""

    def connection_made(self, transport):
        self.transport = transport

    def datagram_received(self, data, client):
        query = dns.message.from_wire(data)
        reply = data[:2] + b"\x81\x81" + bytes(8)
        if query.edns < 0:
            reply = dns.query.tcp(query, "127.0.0.1", timeout=30).to_wire()
        self.transport.sendto(reply, client)


@pytest.fixture
def resolve(host, new_netns, tmp_path):
    """Provide a function that looks up names in one process, and returns their addresses."""
    container = new_netns()

    async def serve(command, upstream):
        names = NameTable()
        names.set_network("n1", "blue")
        names.put("n1", "e1", NameRecord(name="db", addresses=(ip_address("10.0.0.9"),)))
        service = DnsService(names, rng=random.Random(1))
        loop = asyncio.get_running_loop()
        old, _ = await loop.create_datagram_endpoint(OldServer, local_addr=("127.0.0.2", 53))
        with contextlib.closing(old):
            async with asyncio.TaskGroup() as group:
                running = group.create_task(service.run())
                await service.ready.wait()
                await service.serve("c1", container, networks=("n1",), upstreams=(upstream,))
                output = await asyncio.to_thread(subprocess.check_output, command, timeout=120)
                running.cancel()
        return [set(line.split()) for line in output.decode().splitlines()]

    def on_host(command, upstream):
        with in_netns(host):
            return uvloop.run(serve(command, upstream))

    def run(library, *names, upstream="127.0.0.1", options=""):
        client = [sys.executable, "-c", C_ARES]
        if library != "c-ares":
            client = [tmp_path / library]
            compiler = {"glibc": "gcc", "musl": "musl-gcc"}[library]
            subprocess.check_call([compiler, Path(__file__).with_name("lookup.c"), "-o", *client])
        settings = tmp_path / "resolv.conf"
        settings.write_text(f"nameserver 127.0.0.11\nsearch site.test\noptions ndots:0 {options}\n")
        script = 'mount --bind "$0" /etc/resolv.conf && exec "$@"'
        enter = ["nsenter", f"--net={container}", "unshare", "--mount", "sh", "-c", script]
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(on_host, [*enter, settings, *client, *names], upstream).result()

    return run


@pytest.mark.parametrize(
    ("library", "options"),
    [("glibc", ""), ("glibc", "edns0"), ("glibc", "use-vc"), ("musl", ""), ("c-ares", "")],
)
def test_external_and_local_names_alternate(resolve, library, options):
    names = ("www.site.test", "db", "alias.site.test", "db.blue", "no.site.test", "many.site.test")
    *answers, missing, many = resolve(library, *names, options=options)
    assert answers == [{"192.0.2.80"}, {"10.0.0.9"}] * 2
    assert missing == {"unknown"}
    if library != "musl":  # Before 1.2.4, it does not retry over TCP.
        assert many == MANY


def test_c_ares_falls_back_from_edns(resolve):
    answers = resolve("c-ares", "db", "www.site.test", "db.blue", upstream="127.0.0.2")
    assert answers == [{"10.0.0.9"}, {"192.0.2.80"}, {"10.0.0.9"}]
