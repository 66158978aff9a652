"""A name server that shows which way a container's query has taken."""

import contextlib
import socketserver
import threading

import dns.exception
import dns.message
import dns.query
import dns.rrset

from agent.dns import redirect
from swarm.linux.netns import in_netns


class Mirror(socketserver.DatagramRequestHandler):
    """Answers with its own address and the client's."""

    def handle(self):
        reply = dns.message.make_response(dns.message.from_wire(self.packet))
        addresses = (self.server.server_address[0], self.client_address[0])
        reply.answer.append(dns.rrset.from_text(reply.question[0].name, 0, "IN", "A", *addresses))
        self.wfile.write(reply.to_wire())


@contextlib.contextmanager
def mirror(netns, address):
    with in_netns(netns):
        server = socketserver.UDPServer((address, 53), Mirror)
    with server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield
        finally:
            server.shutdown()


def ask(netns, name="www.site.test", *, docker=False, seconds=20):
    """Return the addresses of a name, from our server or straight from Docker's."""
    query, kind = dns.message.make_query(name, "A"), socketserver.UDPServer.socket_type
    with redirect.upstream_socket(netns, kind, redirect.ADDRESS, ordinary=not docker) as sock:
        try:
            reply = dns.query.udp(query, redirect.ADDRESS, timeout=seconds, sock=sock)
        except dns.exception.Timeout:
            return set()
    return {str(record) for rrset in reply.answer for record in rrset}
