"""A minimal third-party network plugin for a lab's engine."""

from __future__ import annotations

import contextlib
import http.server
import json
import socketserver
import threading


@contextlib.contextmanager
def network_plugin(engine, name, scope):
    """Serve a plugin that accepts every network."""
    answers = {
        "/Plugin.Activate": {"Implements": ["NetworkDriver"]},
        "/NetworkDriver.GetCapabilities": {"Scope": scope},
    }

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.send_response_only(200)
            self.end_headers()
            self.wfile.write(json.dumps(answers.get(self.path, {})).encode())

    path = engine.proc.parent / f"run/docker/plugins/{name}.sock"
    with socketserver.UnixStreamServer(str(path), Handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield
        finally:
            server.shutdown()
            thread.join()
            path.unlink()
