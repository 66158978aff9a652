"""A node reports the labels, plugins and generic resources of its Docker engine."""

from __future__ import annotations

import pytest
from support.mixed import engine_lab

from swarmctl.lab.engine import IMAGE, destroy_engines, start_engines
from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]


def test_task_gets_the_gpu_of_a_labelled_engine():
    with engine_lab("gpu") as lab:
        lab.build(["m1"])
        engines = start_engines(
            lab, ["m1"], "--label=disk=ssd", "--node-generic-resource=GPU=first"
        )
        try:
            lab.form(["m1"])
            flags = (
                "--generic-resource=GPU=1",
                "--constraint=engine.labels.disk==ssd",
                "--stop-grace-period=1s",
            )
            made = lab.run(
                "m1",
                "docker",
                "service",
                "create",
                "-d",
                "--no-resolve-image",
                *flags,
                IMAGE,
                "sleep",
                "600",
            )
            assert made.returncode == 0, made.stderr
            engine = engines["m1"]
            wait_until(lambda: bool(engine.docker("ps", "-q")), seconds=60, what="no task runs")
            task = engine.docker("ps", "-q").strip()
            assert "DOCKER_RESOURCE_GPU=first" in engine.docker(
                "inspect", "-f", "{{.Config.Env}}", task
            )
            with lab.client("m1") as client:
                (node,) = client.nodes()
            plugins = {(each.type, each.name) for each in node.description.engine.plugins}
            assert {("Volume", "local"), ("Log", "json-file"), ("Network", "macvlan")} <= plugins
        finally:
            destroy_engines(engines.values())
