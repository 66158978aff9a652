"""What surrounds the worker: the gateway's namespace has the clients, servers and switch ports."""

from __future__ import annotations

import socketserver
import subprocess
import threading
from contextlib import contextmanager

import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset

from support.configured.paths import SERVER, SERVER_NAME
from swarmctl.lab.hosts import run_in_netns


@contextmanager
def running(netns, script):
    """Run a script in a network namespace. The programs that it starts end with the block."""
    command = [
        "nsenter", f"--net={netns}", "unshare", "--mount", "--pid", "--fork", "--kill-child",
        "sh", "-ec", f"{{ :\n{script}\n}} >&2; echo ready; read -r _",
    ]  # fmt: skip
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as shell:
        assert shell.stdout.readline(), script
        yield


class _Query(socketserver.DatagramRequestHandler):
    def handle(self):
        reply = dns.message.make_response(dns.message.from_wire(self.packet), True)
        (question,) = reply.question
        if question.name.to_text() != f"{SERVER_NAME}.":
            reply.set_rcode(dns.rcode.NXDOMAIN)
        elif question.rdtype == dns.rdatatype.A:
            reply.answer.append(dns.rrset.from_text(question.name, 0, "IN", "A", SERVER))
        self.wfile.write(reply.to_wire())


@contextmanager
def name_server(netns):
    with run_in_netns(netns, lambda: socketserver.UDPServer((SERVER, 53), _Query)) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield
        finally:
            server.shutdown()
