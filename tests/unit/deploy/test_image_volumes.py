"""Nodes that pass no anonymous volumes on get an image's volumes in the service's spec."""

from dataclasses import replace

import pytest

from swarm.features import FEATURES_LABEL, SUPPORTED
from swarm.model import EngineDescription, NodeDescription
from swarmctl.deploy.image_volumes import choose_volumes, needs_listed_volumes, with_volumes
from swarmctl.deploy.model import Project
from swarmctl.deploy.translate import translate

IMAGE = {"Config": {"Volumes": {"/data/": {}}}}


def with_features(cluster, features):
    engine = EngineDescription(labels={FEATURES_LABEL: features})
    nodes = {
        key: replace(
            node, description=replace(node.description or NodeDescription(), engine=engine)
        )
        for key, node in cluster.nodes.items()
    }
    return replace(cluster, nodes=nodes)


def deploy(cluster, details, features="", **settings):
    """Return the stack for a service ``db``, on nodes with ``features``."""
    cluster = with_features(cluster, features)
    settings = {"image": "db:1"} | settings
    project = Project({"name": "shop", "services": {"db": settings}}, "/project")
    service = translate(project, cluster).services["shop_db"]
    image = details if needs_listed_volumes(service, settings["image"], cluster) else None
    return translate(
        with_volumes(project, {"db": choose_volumes(service, image, cluster)}), cluster
    )


def sources(stack):
    return [mount.source for mount in stack.services["shop_db"].spec.task.container.mounts]


def test_the_client_leaves_the_volumes_to_nodes_that_pass_them_on(cluster):
    assert sources(deploy(cluster, IMAGE, SUPPORTED)) == []


@pytest.mark.parametrize("features", ["", SUPPORTED])
@pytest.mark.parametrize("details", [IMAGE, None])
@pytest.mark.parametrize(
    "change",
    [{}, {"image": "db:2"}, {"scale": 2}, {"volumes": [{"type": "volume", "target": "/data/"}]}],
)
def test_later_deployments_use_the_same_volume(cluster, deployed, details, change, features):
    first = deploy(cluster, IMAGE)
    second = deploy(deployed(first), details, features, **change)
    assert sources(second) == sources(first) != []
    assert second.services["shop_db"].spec.annotations.labels["overswarm.sticky"] == "true"


@pytest.mark.parametrize(
    "settings", [{"replicas": 2}, {"mode": "global"}, {"update_config": {"order": "start-first"}}]
)
def test_a_redundant_service_keeps_its_data_too(cluster, settings):
    assert len(sources(deploy(cluster, IMAGE, deploy=settings))) == 1


def test_a_volume_that_is_found_late_restarts_nothing(cluster, deployed):
    assert sources(deploy(deployed(deploy(cluster, None)), IMAGE)) == []


def test_a_mount_in_the_file_takes_precedence(cluster):
    assert sources(deploy(cluster, IMAGE, tmpfs=["/data"])) == [""]
