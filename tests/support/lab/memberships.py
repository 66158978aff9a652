"""Takes two daemons through changes of membership, and checks them after each step.

The *founder* creates or restores the swarm, and the *guest* joins it. Unless Docker's API lacks a
step, it is made through that API, and must work at the first attempt.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import signal
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor, wait

from agent.member.waits import FIRST_SESSION_TIMEOUT
from support.lab.cluster import Cluster
from support.lab.majority import await_lock, await_managers
from support.lab.nodes import await_active
from support.waiting import eventually
from swarm.contract import DOCKER_SOCKET
from swarm.linux import netns
from swarmctl.lab.processes import API_PORT, is_running

SECONDS = 120


def request(sock, line, body=None, headers=()):
    """Send a request such as ``GET /info`` on a socket, and return the response."""
    connection = http.client.HTTPConnection("swarm")
    connection.sock = sock
    with sock:  # The response keeps it open.
        connection.request(*line.split(), None if body is None else json.dumps(body), dict(headers))
        return connection.getresponse()


class Memberships:
    """The steps, and the state that they must lead to."""

    def __init__(self, lab, folder):
        self.lab = lab
        self.cluster = Cluster(lab)
        self.folder = folder
        self.founder, self.guest, *_ = lab.state.hosts
        self.roles = {}
        self.unlock_key = ""
        self.locked = set()
        self.backup_key = None
        """The unlock key in the backup, or None if there is no backup."""
        self.certificates = []
        """A client certificate of each swarm so far."""
        (folder / "passphrase").write_text("correct horse battery\n")
        self._backup = (str(folder / "backup"), f"--passphrase-file={folder / 'passphrase'}")

    def call(self, host, line, body=None):
        """Return the status and the JSON of a response."""
        sock = socket.socket(socket.AF_UNIX)
        sock.settimeout(SECONDS)
        sock.connect(str(self.lab.state.run_dir(host) / DOCKER_SOCKET))
        with request(sock, line, body) as response:
            return response.status, json.loads(response.read() or "null")

    def must(self, host, line, body=None):
        status, answer = self.call(host, line, body)
        assert status < 300, (host, line, answer)
        return answer

    def refused(self, host, line, body, status, words):
        actual, answer = self.call(host, line, body)
        assert actual == status, answer
        assert words in answer["message"]

    def info(self, host):
        return self.must(host, "GET /info")["Swarm"]

    def address(self, host):
        return self.lab.state.require(host).address

    def new_certificate(self, access):
        folder = self.folder / f"{access}{len(self.certificates)}"
        options = (f"--docker={access}", f"--out={folder}")
        self.cluster.swarm(self.founder, "client-cert", "create", *options, folder.name)
        context = ssl.create_default_context(cafile=folder / "ca.pem")
        context.load_cert_chain(folder / "cert.pem", folder / "key.pem")
        return context

    def remotely(self, certificate, line, headers=()):
        """Send a request to the founder's TLS port, and return the response."""
        address = self.address(self.founder)
        with netns.in_netns(self.lab.state.netns(self.founder)):
            sock = socket.create_connection((address, API_PORT), SECONDS)
        return request(certificate.wrap_socket(sock, server_hostname=address), line, None, headers)

    def can_read(self, certificate):
        with (
            contextlib.suppress(ssl.SSLError, ConnectionError),
            self.remotely(certificate, "GET /nodes") as response,
        ):
            return response.status == 200
        return False

    def possible_steps(self):
        guest_role = self.roles.get(self.guest)
        if self.founder not in self.roles:
            return ["init"] if self.backup_key is None else ["init", "restore"]
        if self.locked:
            return ["unlock", "dissolve"]
        steps = ["restart_founder", "toggle_autolock", "dissolve"]
        if guest_role is None:
            return [*steps, "join_as_worker", "join_as_manager", "back_up"]
        return [*steps, "restart_guest", "leave", "promote" if guest_role == "worker" else "demote"]

    def play(self, *steps):
        for step in steps:
            print(step)  # noqa: T201  # pytest shows the history of a failure
            getattr(self, step)()
            self.check()

    def check(self):
        for host in (self.founder, self.guest):
            info = self.info(host)
            if host in self.locked:
                assert info["LocalNodeState"] == "locked", info
            elif host in self.roles:
                assert info["LocalNodeState"] == "active", info
                assert info["ControlAvailable"] is (self.roles[host] == "manager"), info
            else:
                assert (info["LocalNodeState"], info["NodeID"], info["Error"]) == (
                    "inactive",
                    "",
                    "",
                )
                assert not list(self.lab.state.state_dir(host).glob("*"))
        if self.roles and not self.locked:
            await_active(self.cluster, *self.roles)

    # Steps

    def init(self, port=2377):
        self.must(
            self.founder,
            "POST /swarm/init",
            {"AdvertiseAddr": f"{self.address(self.founder)}:{port}"},
        )
        assert not any(map(self.can_read, self.certificates))
        assert len(self.must(self.founder, "GET /nodes")) == 1
        self._founded("")

    def back_up(self):
        (self.folder / "backup").unlink(missing_ok=True)
        self.cluster.swarm(self.founder, "backup", *self._backup)
        self.backup_key = self.unlock_key

    def restore(self):
        address = f"--advertise-addr={self.address(self.founder)}"
        self.cluster.swarm(self.founder, "restore", address, *self._backup)
        self._founded(self.backup_key)

    def _founded(self, unlock_key):
        self.roles[self.founder] = "manager"
        self.unlock_key = unlock_key
        assert self.must(self.founder, "GET /swarm/unlockkey") == {"UnlockKey": unlock_key}
        self.certificates.append(self.new_certificate("full"))
        assert self.can_read(self.certificates[-1])

    def join_request(self, token):
        return {"RemoteAddrs": [self.address(self.founder)], "JoinToken": token}

    def join_as_worker(self):
        self._join("worker")

    def join_as_manager(self):
        self._join("manager")
        await_managers(self.lab, self.founder, 2)

    def _join(self, role):
        token = self.lab.tokens(self.founder)[role]
        self.must(self.guest, "POST /swarm/join", self.join_request(token))
        self.roles[self.guest] = role

    def promote(self):
        self._change_role("promote", "manager")
        await_managers(self.lab, self.founder, 2)

    def demote(self):
        self._change_role("demote", "worker")
        await_managers(self.lab, self.founder, 1)

    def _change_role(self, command, role):
        def is_manager():
            for line in ("GET /nodes", "GET /swarm/unlockkey"):
                status, answer = self.call(self.guest, line)
                assert status in {200, 503}, answer
            info = self.info(self.guest)
            assert info["LocalNodeState"] == "active", info
            return info["ControlAvailable"]

        self.cluster.swarm(self.founder, "node", command, self.info(self.guest)["NodeID"])
        eventually(is_manager, role == "manager")
        self.roles[self.guest] = role

    def toggle_autolock(self):
        self.cluster.swarm(self.founder, "update", f"--autolock={str(not self.unlock_key).lower()}")
        self.unlock_key = self.must(self.founder, "GET /swarm/unlockkey")["UnlockKey"]

    def restart_founder(self):
        self.restart(self.founder)

    def restart_guest(self):
        self.restart(self.guest)

    def restart(self, host):
        if self.roles[host] == "manager":
            await_lock(self.lab, host, locked=bool(self.unlock_key))
            if self.unlock_key:
                self.locked.add(host)
        self.stop(host)
        self.start(host)

    def stop(self, host):
        daemon = self.lab.state.require(host)
        self.lab.kill(host, number=signal.SIGTERM)
        eventually(lambda: is_running(daemon.pid, daemon.started), False)

    def start(self, host):
        began = time.monotonic()
        self.lab.start(host)
        self._await_first_answer(host, began)

    def unlock(self, key=""):
        host = self.locked.pop()
        began = time.monotonic()
        body = {"UnlockKey": key or self.unlock_key}
        with ThreadPoolExecutor() as pool:
            unlocking = pool.submit(self.must, host, "POST /swarm/unlock", body)
            while wait([unlocking], timeout=0.1).not_done:
                node = self.must(host, "GET /info?swarm=1&local=1")["Swarm"]
                assert node["LocalNodeState"] != "error", node["Error"]
        unlocking.result()
        self._await_first_answer(host, began)

    def _await_first_answer(self, host, began):
        """Allow ``pending`` only after the full wait, which an overloaded machine can outlast."""
        state = self.info(host)["LocalNodeState"]
        if state == "pending":
            assert time.monotonic() - began > FIRST_SESSION_TIMEOUT - 1
            await_active(self.cluster, host)
        else:
            assert state == ("locked" if host in self.locked else "active")

    def leave(self):
        self.must(self.guest, "POST /swarm/leave")
        del self.roles[self.guest]
        await_managers(self.lab, self.founder, 1)

    def dissolve(self):
        while self.roles:
            host, _ = self.roles.popitem()
            self.must(host, "POST /swarm/leave?force=1")
        self.locked.clear()
