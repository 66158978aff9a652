"""A shared volume gets its images' files before a task writes to it, or the deployment fails."""

from dataclasses import replace

import pytest

from swarm.errors import PreconditionError
from swarmctl.cli.api import Api
from swarmctl.cli.deploy.volumes import seed_volumes
from swarmctl.deploy.model import Project
from swarmctl.deploy.seeding import seeds
from swarmctl.deploy.translate import complete, translate

ELSEWHERE = {"deploy": {"placement": {"constraints": ["node.hostname==m2"]}}}


def user(image, target, **settings):
    mount = {"type": "volume", "source": "site", "target": target, **settings}
    return {"image": image, "volumes": [mount]}


def after(key):
    return {"depends_on": {key: {"condition": "service_completed_successfully"}}}


def deploy(cluster, errors=0, **services):
    """Return the stack of an init job and an application, with further or other services."""
    services = {
        "app": user("app", "/www") | after("init"),
        "init": user("tools", "/data"),
    } | services
    volumes = {"site": {"name": "shop_site"}}
    project = Project({"name": "shop", "services": services, "volumes": volumes}, "/project")
    stack = translate(project, cluster)
    complete(project, stack, cluster)
    assert len(stack.report.errors) == errors
    return stack


def seeded(stack, cluster):
    return [seed.service.key for seed in seeds(stack, cluster)]


@pytest.mark.parametrize(
    ("services", "expected"),
    [
        ({}, ["init", "app"]),
        ({"init": user("app", "/data")}, ["init", "app"]),
        ({"init": user("app", "/www", volume={"nocopy": True})}, ["app"]),
        ({"init": user("app", "/www")}, []),
        ({"init": {"image": "tools"}}, []),
        ({"idle": user("other", "/www") | {"scale": 0}}, ["init", "app"]),
    ],
)
def test_containers_are_created_in_advance_if_their_order_matters(cluster, services, expected):
    stack = deploy(cluster, **services)
    assert (seeded(stack, cluster), stack.report.warnings) == (expected, [])


def test_a_volume_is_left_alone_once_all_its_users_are_deployed(cluster, deployed):
    existing = replace(cluster, volumes={"shop_site": {}})
    assert seeded(deploy(existing), existing) == ["init", "app"], "it may be empty"
    running = replace(deployed(deploy(cluster)), volumes=existing.volumes)
    assert seeded(deploy(running), running) == []


def test_a_new_volume_on_another_node_is_refused(cluster, deployed):
    between = {"image": "tools"} | after("init")
    app = user("app", "/www") | after("between") | ELSEWHERE
    stack = deploy(cluster, 1, between=between, app=app)
    (error,) = stack.report.errors
    assert error.startswith("volume shop_site: it may be created on another node")
    assert "the image of app has at /www" in error
    assert "set volume.nocopy" in error
    deploy(cluster, app=user("app", "/www", volume={"nocopy": True}) | after("init") | ELSEWHERE)
    deploy(deployed(stack, "m2"), between=between, app=app)
    assert seeded(stack, cluster) == []
    reader = user("tools", "/data", read_only=True) | ELSEWHERE
    assert deploy(cluster, init=reader).report.warnings == []


def test_a_failure_to_create_the_container_is_an_error(cluster, tmp_path):
    with pytest.raises(PreconditionError, match="shop_site: it cannot be filled in advance"):
        seed_volumes(Api(f"unix://{tmp_path}/none.sock"), seeds(deploy(cluster), cluster), str)
