"""A restriction that a command has set outlasts its service's removal by ``down``."""

from dataclasses import replace

import pytest

from swarm.api.docker.swarmkit.objects_pb2 import Config
from swarm.settings.kept_restrictions import restrictions
from swarmctl.deploy.model import Project
from swarmctl.deploy.restriction_record import record_name, record_spec
from swarmctl.deploy.specs import labels_of
from swarmctl.deploy.translate import translate

CLIENTS = "overswarm.clients.5432"
OUTBOUND = "overswarm.outbound"


def deploy(cluster, labels, published="5432"):
    ports = [{"target": 5432, "published": published}]
    db = {"image": "x", "ports": ports, "deploy": {"labels": labels}}
    project = Project({"name": "shop", "services": {"db": db}}, "/shop")
    return translate(project, cluster).services["shop_db"].spec


@pytest.mark.parametrize(
    ("file", "published", "expected"),
    [
        ({}, "5432", {CLIENTS: "none"}),
        ({CLIENTS: "any"}, "5432", {CLIENTS: "any"}),
        ({}, "5433", {"overswarm.clients.5433/tcp": "none"}),
    ],
)
def test_only_the_commands_restriction_returns(cluster, file, published, expected):
    spec = deploy(cluster, {OUTBOUND: "none"})
    assert record_spec(spec) is None
    labels_of(spec)[CLIENTS] = "none"
    down = replace(cluster, files={record_name("shop_db"): Config(spec=record_spec(spec))})
    assert restrictions(labels_of(deploy(down, file, published))) == expected


def rename(cluster, deployed, commanded, file, old_file=()):
    """Deploy ``db``, run a command on it, and deploy it under another name with ``--prune``."""

    def stack(key, labels, state):
        ports = [{"target": 5432, "published": "5432"}]
        services = {key: {"image": "x", "ports": ports, "deploy": {"labels": labels}}}
        return translate(Project({"name": "shop", "services": services}, "/s"), state, prune=True)

    running = deployed(stack("db", dict(old_file), cluster))
    labels_of(running.services["shop_db"].spec).update(commanded)
    return stack("store", file, running).report.errors


@pytest.mark.parametrize(
    ("commanded", "advice"),
    [
        ({CLIENTS: "none"}, {f"{CLIENTS}/tcp": "none"}),
        ({"overswarm.publish": "127.0.0.1"}, {"overswarm.publish.5432/tcp": "127.0.0.1"}),
    ],
)
def test_a_closed_port_does_not_open_under_another_name(cluster, deployed, commanded, advice):
    (error,) = rename(cluster, deployed, commanded, {})
    ((key, value),) = advice.items()
    assert f'add {key}: "{value}" to deploy.labels' in error
    assert not rename(cluster, deployed, commanded, advice)


@pytest.mark.parametrize("commanded", [{}, {CLIENTS: "any"}, {OUTBOUND: "none"}])
def test_an_open_port_passes_to_another_service(cluster, deployed, commanded):
    assert not rename(cluster, deployed, commanded, {})


def test_a_files_restriction_ends_with_the_old_name(cluster, deployed):
    assert not rename(cluster, deployed, {}, {}, old_file={CLIENTS: "none"})


def test_a_service_that_has_the_port_on_another_node_keeps_it(cluster, deployed):
    service = {"image": "x", "ports": [{"target": 5432, "published": "5432", "mode": "host"}]}
    project = Project({"name": "shop", "services": {"db": service, "other": service}}, "/s")
    running = deployed(translate(project, cluster))
    labels_of(running.services["shop_db"].spec)[CLIENTS] = "none"
    assert not translate(project, running).report.errors
