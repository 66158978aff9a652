"""A lab with a manager ``m1``, a worker ``w1`` and a host ``w2`` that is in no swarm."""

from __future__ import annotations

import io
import json
import re
import shlex
from contextlib import redirect_stderr, redirect_stdout, suppress
from datetime import UTC, datetime
from pathlib import Path
from string import Template
from typing import NamedTuple

from support.waiting import eventually
from swarm.errors import SwarmError
from swarm.identity.authority import new_root
from swarmctl.cli.api import Api
from swarmctl.cli.main import invoke
from swarmctl.lab.cluster import Lab
from swarmctl.lab.state import SUBNET

PROBE = """
read -t 0.3 line; echo "input=$line"; echo "directory=$PWD user=$(id -u) host=$(hostname)"
[ -t 1 ] && echo terminal; echo "variables=$A$B"; cat /etc/resolv.conf /mnt/variables
touch /file; ip -o address | grep -o 'inet6* [0-9a-f.:]*' | grep '10.90\\|fd90' &&
  getent hosts nickname >/dev/null && echo alias
"""
"""A script that prints what the options of a container can change."""

PROJECT = """
name: shop
x-app: &app
  {image: busybox, pull_policy: never, network_mode: bridge, init: true, command: sleep 999,
   deploy: {update_config: {monitor: 1ms}}}
services:
  web: {<<: *app, environment: {B: "${B:-}"}, volumes: ["./:/project:ro"]}
  built: {<<: *app, image: built, build: "${FILES}"}
  debug: {<<: *app, profiles: [debug]}
"""

_STREAMS = re.compile(r"(process|service) (run|exec|logs) ")
"""The commands that use their standard streams directly, and so need a process of their own."""


class Output(NamedTuple):
    """The result of a command. For a request, ``err`` has the warnings in the daemon's log."""

    is_refused: bool
    out: str
    err: str


class Site:
    """Runs lines such as ``node ls`` on ``m1``, or ``w2: GET /swarm`` on the named host.

    ``$NAME`` in a line stands for one of :attr:`values`. ``sh SCRIPT`` runs a shell script, and
    ``until LINE [=~ TEXT]`` repeats a line until it succeeds and prints the text.
    """

    def __init__(self, lab: Lab, directory: Path, pid: int) -> None:
        """``pid`` is a process in a network namespace of its own, which commands may attach."""
        self._lab = lab
        self._state = lab.state
        spare = self._state.require("w2")
        second, third = (str(SUBNET[spare.number + offset]) for offset in (100, 101))
        for address in (second, third):
            lab.run("w2", "ip", "address", "add", f"{address}/{SUBNET.prefixlen}", "dev", "eth0")
        root = new_root(datetime.now(UTC))
        files = {
            "variables": b"B=from-file\n",
            "passphrase": b"a long passphrase\n",
            "compose.yaml": PROJECT.encode(),
            "other.yaml": PROJECT.replace("shop", "other").encode(),
            "Dockerfile": b"FROM busybox\n",
            "ca.pem": root.cert_pem,
            "ca.key": root.key_pem,
        }
        for name, content in files.items():
            (directory / name).write_bytes(content)
        self.values = {
            "files": str(directory),
            "probe": shlex.join(["bash", "-c", f"exec 2>&1; {PROBE.strip()}; true"]),
            "lasting_probe": shlex.join(
                ["bash", "-c", f"exec 2>&1; {PROBE.strip()}; echo done; exec sleep 999"]
            ),
            "manager": self._state.require("m1").address,
            "pid": str(pid),
            "first": spare.address,
            "second": second,
            "third": third,
            "ca_cert": json.dumps(root.cert_pem.decode()),
            "ca_key": json.dumps(root.key_pem.decode()),
            "ca_text": re.escape(root.cert_pem.decode().splitlines()[2]),
        }

    def expand(self, text: str) -> str:
        if "$token" in text:
            self.values["token"] = self._lab.tokens("m1")["worker"]
        return Template(text).safe_substitute(self.values)

    def must(self, line: str) -> str:
        output = self.run(line)
        assert not output.is_refused, f"{line}: {output.err}"
        return output.out

    def run(self, line: str) -> Output:
        host, rest = re.fullmatch(r"(?s)(?:(\w+): )?(.*)", self.expand(line)).groups("m1")
        verb, _, arguments = rest.partition(" ")
        if verb == "until":
            command, _, text = arguments.partition(" =~ ")
            return eventually(
                lambda: self.run(f"{host}: {command}"),
                lambda output: not output.is_refused and text in output.out,
            )
        if verb in {"GET", "POST"}:
            return self._request(host, verb, *arguments.split(" ", 1))
        if verb == "sh" or _STREAMS.match(rest):
            argv = ["sh", "-c", arguments] if verb == "sh" else ["swarm", *shlex.split(rest)]
            done = self._lab.run(host, *argv, stdin="typed\n")
            return Output(done.returncode != 0, done.stdout, done.stderr)
        with redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as err:
            status = invoke([f"--host={self._state.socket(host)}", *shlex.split(rest)])
        return Output(status != 0, out.getvalue(), err.getvalue())

    def _request(self, host: str, method: str, target: str, body: str = "null") -> Output:
        api = Api(self._state.socket(host))
        log = self._state.log(host)
        start = log.stat().st_size
        try:
            response = json.dumps(api.call(method, target, json.loads(body)))
        except SwarmError as error:
            return Output(True, "", str(error))
        if method == "GET":
            return Output(False, response, "")
        # The log may lag. This invalid request adds a line after all those of the first one.
        with suppress(SwarmError):
            api.call("POST", "/secrets/create", {"EndOfLog": 1})
        text = eventually(log.read_bytes, lambda data: b"EndOfLog" in data[start:])[start:].decode()
        lines = [
            line for line in text.splitlines() if ".ignored" in line and "EndOfLog" not in line
        ]
        return Output(False, response, "".join(f"Warning: {line}\n" for line in lines))
