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
