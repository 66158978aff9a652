"""A half-migrated swarm under a kernel with IPVS and ESP.

It takes too long for CI: ``make test-migration-kernel``.
"""

from __future__ import annotations

from itertools import pairwise

import pytest
from kernel.test_engine import CALL_SECONDS, PAGE, Sides, prepare_kernel, show
from kernel.wiretap import Wiretap
from support.docker.docker_swarm import docker_swarm

from swarmctl.lab.engine import BUSYBOX
from swarmctl.lab.processes import wait_until

pytestmark = pytest.mark.timeout(1800)

HOSTS = ("m1", "w1")
PORTS = {"m1": 8001, "w1": 8002}


def test_addresses_the_mesh_and_encryption_work_across_both_kinds_of_nodes(monkeypatch) -> None:
    monkeypatch.setattr("swarm.client.CALL_TIMEOUT", CALL_SECONDS)
    prepare_kernel()
    init = ("--dispatcher-heartbeat", "12s")
    with docker_swarm("half", managers=("m1",), workers=("w1",), init=init) as swarm:
        lab = swarm.mixed.cluster.lab
        sides = Sides(lab, swarm.mixed.engines)
        swarm["m1"].docker(
            "network",
            "create",
            "-d",
            "overlay",
            "--opt",
            "encrypted",
            "--subnet=10.0.9.0/24",
            "safe",
        )
        Wiretap(lab.state.underlay_netns).forbid_subnet("10.0.9.0")
        for host in HOSTS:
            swarm.service(
                f"on-{host}", "--endpoint-mode", "vip", "--network", "safe",
                "--hostname", f"page-{host}",
                "--constraint", f"node.hostname=={host}", "-p", f"{PORTS[host]}:8080",
                command=["sh", "-c", PAGE],
            )  # fmt: skip
        swarm.await_running(**{"on-m1": 1, "on-w1": 1})
        tasks = dict(swarm.running("on-"))

        def on(host: str, *argv: str) -> str:
            return lab.run(host, *argv).stdout

        def check() -> None:
            for host, other in (HOSTS, HOSTS[::-1]):
                sides.sees(host, tasks[host], f"http://on-{other}:8080/", f"page-{other}")
                for target in HOSTS:
                    url = f"http://{swarm[other].address}:{PORTS[target]}/"
                    fetch = ("timeout", "20", str(BUSYBOX), "wget", "-qO-", url)
                    wait_until(
                        lambda host=host, fetch=fetch, target=target: (
                            f"page-{target}" in on(host, *fetch)
                        ),
                        seconds=10,
                        what=f"{url} does not answer",
                    )
                    show(f"{url} answers")

        def encrypted_packets(host: str) -> int:
            netns = lab.state.run_dir(host) / "netns/ipsec"
            inside = ("nsenter", f"--net={netns}") if netns.exists() else ()
            words = on(host, *inside, "ip", "-s", "xfrm", "state").replace("(", " ").split()
            counts = pairwise(words)
            return sum(
                int(count) for count, unit in counts if unit == "packets)" and count.isdecimal()
            )

        check()
        containers = swarm.containers()
        result = lab.run("m1", "swarm", "migrate", "--timeout", "600", timeout=CALL_SECONDS)
        assert result.returncode == 0, result.stdout + result.stderr
        show("m1 is migrated")
        before = [encrypted_packets(host) for host in HOSTS]
        check()
        assert all(
            encrypted_packets(host) > count for host, count in zip(HOSTS, before, strict=True)
        )
        assert swarm.containers() == containers
