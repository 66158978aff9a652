"""The HTTP server of the metrics."""

from __future__ import annotations

import socket
import threading
from socketserver import TCPServer
from wsgiref.simple_server import WSGIRequestHandler

from prometheus_client import CollectorRegistry, make_wsgi_app
from prometheus_client.exposition import ThreadingWSGIServer


class _QuietHandler(WSGIRequestHandler):
    def log_message(self, *_: object, **__: object) -> None:
        """Keep scrapes out of the daemon's log."""


class MetricsServer(ThreadingWSGIServer):
    """Serves a registry in its own threads, until :meth:`close`.

    prometheus_client's ``start_http_server`` looks up the name of its address. While the host's
    name servers are silent, that delays the first scrape and the daemon's exit by 10 seconds.
    """

    def __init__(self, host: str, port: int, registry: CollectorRegistry) -> None:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        self.address_family, *_, address = found[0]
        super().__init__((str(address[0]), port), _QuietHandler)
        self.set_app(make_wsgi_app(registry))
        threading.Thread(target=self.serve_forever, name="metrics", daemon=True).start()

    def server_bind(self) -> None:
        TCPServer.server_bind(self)
        self.server_name, self.server_port = self.socket.getsockname()[:2]
        self.setup_environ()

    def close(self) -> None:
        self.shutdown()
        self.server_close()
