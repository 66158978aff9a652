"""The examples of the README work as written."""

from __future__ import annotations

import re
import sys

import pytest
from support.docker.docker_clients import docker_lab
from support.docker.readme import README, connect_two_hosts
from support.lab.cluster import Cluster
from support.waiting import eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.distribution]


def example(language):
    (text,) = re.findall(rf"(?s)```{language}\n(.*?)```", README)
    return text


@pytest.fixture(scope="module")
def cluster():
    with docker_lab("rdme", "m1", "w1") as hosts:
        # This kernel may lack ESP. tests/kernel/test_readme.py runs the unchanged commands.
        connect_two_hosts(hosts, README.replace(" --opt encrypted", ""))
        yield Cluster(hosts.lab)


def running_nodes(cluster, *services):
    rows = cluster.swarm("m1", "service", "ps", "--format={{.Node}} {{.CurrentState}}", *services)
    return sorted(re.findall(r"(\w+) Running", rows))


def test_the_stack_deploys_without_findings(cluster, tmp_path):
    local_image = "image: busybox\n    command: httpd -f -p 8000"
    file = tmp_path / "stack.yml"
    file.write_text(re.sub(r"image: .*", local_image, example("yaml")))
    cluster.swarm("m1", "stack", "deploy", "--resolve-image=never", "-c", str(file), "shop")
    eventually(lambda: len(running_nodes(cluster, "shop_web", "shop_cache")), 4, seconds=120)
    assert "shop_" not in cluster.swarm("m1", "policy", "check")


def test_the_scheduler_starts_a_task_on_each_node(cluster):
    cluster.swarm("m1", "service", "create", "--name=probe", "--replicas=0", "--", "sleep", "600")
    program = example("python").replace("/run/swarm", str(cluster.lab.state.run_dir("m1")))
    result = cluster.lab.run("m1", sys.executable, "-c", program)
    assert result.returncode == 0, result.stderr
    eventually(lambda: running_nodes(cluster, "probe"), ["m1", "w1"], seconds=120)
