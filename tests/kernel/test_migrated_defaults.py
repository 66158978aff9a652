"""The migration of a swarm that is encrypted only through dockerd's ``default-network-opts``."""

from __future__ import annotations

import pytest
from kernel.test_engine import CALL_SECONDS, Sides, prepare_kernel, show
from kernel.wiretap import Wiretap
from support.docker.docker_swarm import docker_swarm

from swarm.contract import MTU_OPTION
from swarmctl.lab.engine import installed_version

pytestmark = [pytest.mark.release, pytest.mark.timeout(1800)]

KERNEL_OPTIONS = ("quiet",)
"""Any option gives this module its own guest: other tests cannot fork once gRPC has started."""

DEFAULTS = [
    f"--default-network-opt=overlay={text}" for text in ("encrypted=", f"{MTU_OPTION}=1400")
]


def test_no_plain_text_is_sent_while_a_network_with_default_encryption_migrates(monkeypatch):
    if int(installed_version().partition(".")[0]) < 24:
        pytest.skip("default-network-opts needs Docker 24")
    monkeypatch.setattr("swarm.client.CALL_TIMEOUT", CALL_SECONDS)
    prepare_kernel()
    init = ("--dispatcher-heartbeat", "60s")
    with docker_swarm(
        "opts", managers=["m1"], workers=["w1"], init=init, dockerd=DEFAULTS
    ) as swarm:
        lab = swarm.mixed.cluster.lab
        sides = Sides(lab, swarm.mixed.engines)
        swarm["m1"].docker("network", "create", "-d", "overlay", "--subnet=10.0.9.0/24", "safe")
        swarm.service("idle", "--mode=global", "--network=safe")
        swarm.await_tasks(idle=2)
        tasks = dict(swarm.running("idle"))
        peers = {
            host: sides.address(other, tasks[other], "safe")
            for host, other in (("m1", "w1"), ("w1", "m1"))
        }

        def check(mtu: int) -> None:
            for host, task in tasks.items():
                sides.reach(host, task, peers[host])
            assert f"mtu {mtu}" in sides.attempt("m1", tasks["m1"], "ip", "link").stdout

        check(1324)
        assert "default" in lab.run("m1", "ip", "route").stdout  # Plain text could leave this way.
        wiretap = Wiretap(lab.state.underlay_netns)
        wiretap.forbid_subnet("10.0.9.0")
        wiretap.forbid(b"\xa5" * 16)
        # The loop outlasts the moment in which the container has no route.
        pings = "for i in $(busybox seq 9999); do ping -q -p a5 -i 0.05 $0; sleep 0.1; done"
        for host, task in tasks.items():
            swarm[host].docker("exec", task, "sh", "-c", f"{pings} >/dev/null 2>&1 &", peers[host])
        containers = swarm.containers()
        result = lab.run("m1", "swarm", "migrate", "--timeout", "600", timeout=4 * CALL_SECONDS)
        assert result.returncode == 0, result.stdout + result.stderr
        show("m1 is migrated")
        check(1308)  # ESP in UDP needs 16 more bytes
        assert "swarm-migration" not in lab.run("m1", "nft", "list", "tables").stdout
        assert swarm.containers() == containers
        for host, task in tasks.items():
            assert swarm[host].docker("exec", task, "busybox", "pidof", "ping")
