"""A volume that only the image declares keeps its data, as it does under Compose."""

import pytest

from swarmctl.deploy.image_volumes import can_gain_volumes, choose_volumes, with_volumes
from swarmctl.deploy.model import Project
from swarmctl.deploy.translate import translate

IMAGE = {"Config": {"Volumes": {"/data/": {}}}}


def deploy(cluster, details, **settings):
    """Return the stack for a service ``db``, and the volumes whose data it would lose."""
    settings = {"image": "db:1"} | settings
    project = Project({"name": "shop", "services": {"db": settings}}, "/project")
    service = translate(project, cluster).services["shop_db"]
    can_gain = can_gain_volumes(service, settings["image"], cluster)
    volumes = choose_volumes(service, details, cluster, can_gain=can_gain)
    return translate(with_volumes(project, {"db": volumes.kept}), cluster), volumes.lost


def sources(stack):
    return [mount.source for mount in stack.services["shop_db"].spec.task.container.mounts]


@pytest.mark.parametrize("details", [IMAGE, None])
@pytest.mark.parametrize(
    "change",
    [{}, {"image": "db:2"}, {"scale": 2}, {"volumes": [{"type": "volume", "target": "/data/"}]}],
)
def test_later_deployments_use_the_same_volume(cluster, deployed, details, change):
    first, _ = deploy(cluster, IMAGE)
    second, lost = deploy(deployed(first), details, **change)
    assert sources(second) == sources(first) != []
    assert second.services["shop_db"].spec.annotations.labels["overswarm.sticky"] == "true"
    assert not lost


@pytest.mark.parametrize(
    "settings", [{"replicas": 2}, {"mode": "global"}, {"update_config": {"order": "start-first"}}]
)
def test_a_redundant_service_does_not_become_sticky(cluster, settings):
    stack, lost = deploy(cluster, IMAGE, deploy=settings)
    assert (sources(stack), lost) == ([], {"/data"})


def test_a_volume_that_is_found_late_restarts_nothing(cluster, deployed):
    first, _ = deploy(cluster, None)
    second, lost = deploy(deployed(first), IMAGE)
    assert (sources(second), lost) == ([], {"/data"})


def test_a_mount_in_the_file_takes_precedence(cluster):
    stack, lost = deploy(cluster, IMAGE, tmpfs=["/data"])
    assert (sources(stack), lost) == ([""], set())
