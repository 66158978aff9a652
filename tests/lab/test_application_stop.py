"""The example is stopped and started, and removed while a node is away."""

from __future__ import annotations

import pytest
from support.application.project import project_on
from support.lab.reboots import cut_power

pytestmark = [
    pytest.mark.lab,
    pytest.mark.interop,
    pytest.mark.long,
    pytest.mark.release,
    pytest.mark.timeout(1200),
]

HOSTS = ("m1", "w1")


def test_the_stopped_example_keeps_its_data_through_a_reboot_until_it_is_removed():
    with project_on(*HOSTS) as project:
        site, stack = project.site, project.site.stack
        site.client.targets = [site.proxy("m1")]
        stack.override(db={"deploy": {"placement": {"constraints": ["node.hostname == w1"]}}})
        project.deploy()
        site.client.await_service()
        site.client.write(site.proxy("m1"))
        migrations = {task["ID"] for task in stack.tasks("migrate")}
        endpoint = stack.inspect("web")["Endpoint"]

        project.swarm("compose", "stop")
        cut_power(site.lab, HOSTS)
        for engine in project.engines.values():
            engine.start()
        site.lab.await_ready("m1", len(HOSTS))
        services = project.swarm("service", "ls", "--format={{.Replicas}}").splitlines()
        assert [line.endswith("(stopped)") for line in services] == [True] * 5
        assert not stack.running()

        project.swarm("compose", "start")
        site.client.await_service()
        assert site.client.acknowledged()
        assert not site.client.lost()
        assert {task["ID"] for task in stack.tasks("migrate")} == migrations
        assert len(migrations) == 1
        assert stack.inspect("web")["Endpoint"] == endpoint
        assert project.swarm("compose", "releases", "-q") == "1"

        with site.unplugged("w1"):
            stop = project.attempt("compose", "stop", "db")
            down = project.attempt("compose", "down", "-v", "--yes")
            assert (stop.returncode, down.returncode) == (1, 1)
            assert "shop_db may still be running on w1" in stop.stderr
            assert "volumes on w1 (shop_data" in down.stderr
            assert "shop_db.1" in project.swarm("service", "homes")
        project.swarm("compose", "down", "-v", "--yes")
        for engine in project.engines.values():
            assert "shop_" not in engine.docker("volume", "ls")
        assert "shop_db" not in project.swarm("service", "homes")
