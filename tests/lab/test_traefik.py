"""A stack with Traefik, which finds services through ``/var/run/docker.sock``, across restarts of the daemon."""

from __future__ import annotations

import signal
import subprocess
from pathlib import Path

import pytest
from support.docker_clients import docker_lab

from swarmctl.lab import processes

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.timeout(900)]

PREPARE = Path(__file__).resolve().parents[2] / "deploy" / "prepare-programs.sh"
STACK = """
version: "3.8"
services:
  traefik:
    image: busybox
    command:
      - /traefik
      - --providers.swarm.exposedByDefault=false
      - --providers.swarm.network=edge_default
      - --providers.swarm.refreshSeconds=1
      - --entryPoints.web.address=:80
      - --global.checkNewVersion=false
    ports: ["8080:80"]
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock:ro
      - {traefik}:/traefik:ro
      - /lib:/lib:ro  # for its dynamic loader
      - /lib64:/lib64:ro
"""


def test_traefik_finds_new_services_after_restarts_of_the_daemon():
    traefik = subprocess.check_output(["bash", PREPARE, "traefik"], text=True).strip() + "/traefik"
    with docker_lab("trae", "m1") as hosts:
        lab = hosts.lab
        hosts.form("m1")
        stack = STACK.format(traefik=traefik)
        hosts.docker("m1", "stack", "deploy", "--resolve-image=never", "-c-", "edge", stdin=stack)

        def publish(name):
            hosts.docker(
                "m1", "service", "create", "-d", "--no-resolve-image", f"--name={name}",
                "--network=edge_default", "--stop-grace-period=0s", "--label=traefik.enable=true",
                f"--label=traefik.http.routers.{name}.rule=Path(`/{name}`)",
                f"--label=traefik.http.services.{name}.loadbalancer.server.port=80",
                "busybox", "sh", "-c", f"echo -n {name} > /www/{name}; exec httpd -f -h /www",
            )  # fmt: skip
            hosts.until_served(
                "m1", f"http://{lab.state.require('m1').address}:8080/{name}", name, 120
            )

        def proxy():
            return hosts.docker("m1", "ps", "-q", "-f", "name=edge_traefik")

        publish("first")
        container = proxy()
        for name, number in (("stopped", signal.SIGTERM), ("killed", signal.SIGKILL)):
            daemon = lab.state.require("m1")
            processes.send_signal([daemon.pid], number)
            processes.wait_until(
                lambda daemon=daemon: not processes.is_running(daemon.pid, daemon.started),
                seconds=60,
                what="the daemon does not end",
            )
            lab.start("m1")
            lab.await_ready("m1", 1)
            publish(name)
        assert proxy() == container != ""
