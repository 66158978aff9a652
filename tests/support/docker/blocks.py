"""Makes a real, healthy dockerd hang on single containers, through their volume or their log."""

import contextlib
import json
import secrets
import socket
import socketserver
import threading
from http.server import BaseHTTPRequestHandler

from swarm.linux.netns import in_netns

FLOOD = "busybox yes $(busybox seq 2000)"
"""A command that soon fills the buffers between the engine and a log collector."""


class SlowVolume(socketserver.ThreadingUnixStreamServer):
    """A volume plugin with one volume. Its calls of the kind ``step`` hang until it is released.

    dockerd gives such a call up after a minute or two.
    """

    daemon_threads = True

    def __init__(self, path, folder, step):
        super().__init__(str(path), _PluginCall)
        self.name, self.folder, self.step = path.stem, folder, step
        self.exists = False
        self.reached, self.released = threading.Event(), threading.Event()
        self.flag = f"--mount=src={self.name},dst=/data,volume-driver={self.name},volume-nocopy=1"

    def answer(self, call, name):
        if call == self.step:
            self.reached.set()
            self.released.wait()
        if call in {"Create", "Remove"}:
            self.exists = call == "Create"
        if call == "Get" and not (self.exists and name == self.name):
            return {"Err": "no such volume"}
        return {
            "Implements": ["VolumeDriver"],
            "Mountpoint": str(self.folder),
            "Volume": {"Name": name},
        }


class _PluginCall(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).strip()
        request = json.loads(body or "{}") or {}
        answer = self.server.answer(self.path.rpartition(".")[2], request.get("Name"))
        with contextlib.suppress(ConnectionError):
            self.send_response_only(200)
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode())


@contextlib.contextmanager
def slow_volume(engine, folder, step):
    """Serve ``folder`` as a volume whose ``Create``, ``Mount`` or ``Unmount`` hangs."""
    path = engine.proc.parent / f"run/docker/plugins/slow{secrets.token_hex(2)}.sock"
    with SlowVolume(path, folder, step) as volume:
        serving = threading.Thread(target=volume.serve_forever, daemon=True)
        serving.start()
        try:
            engine.docker("volume", "ls")  # dockerd lists a plugin only once it has used it.
            yield volume
        finally:
            volume.released.set()
            volume.shutdown()
            serving.join()
            path.unlink(missing_ok=True)


@contextlib.contextmanager
def stalled_collector(engine):
    """Yield the flags of a log driver whose collector reads nothing, until the block ends."""
    with in_netns(engine.lab.state.netns(engine.host)):
        server = socket.create_server(("127.0.0.1", 0))
    with server:
        address = f"tcp://127.0.0.1:{server.getsockname()[1]}"
        yield "--log-driver=syslog", f"--log-opt=syslog-address={address}"
