"""Services stay with their data, and never become a second writer."""

import copy
from dataclasses import replace

import pytest

from swarmctl.deploy.model import Container
from swarmctl.deploy.pins import pinned_node
from swarmctl.deploy.translate import translate

pytestmark = pytest.mark.long

DATABASE = "{services: {db: {image: db, volumes: ['data:/data']}}, volumes: {data: {}}}"


@pytest.fixture(scope="module")
def database(resolve):
    return resolve(DATABASE)


def placements(stack):
    """Return each service's pinned node, and whether it is sticky."""
    assert stack.report.errors == []
    return {
        service.key: (
            pinned_node(service.spec) or service.first_node,
            "overswarm.sticky" in service.spec.annotations.labels,
        )
        for service in stack.services.values()
    }


def test_only_what_needs_this_host_is_pinned(resolve, cluster, deployed):
    project = resolve("""
        services:
          free: {image: a, volumes: ["/etc/localtime:/etc/localtime:ro", "remote:/data"]}
          named: {image: a, volumes: ["own:/data"]}
          anonymous: {image: a, volumes: [/data], scale: 2}
          project: {image: a, volumes: ["./site:/site:ro"]}
          host: {image: a, volumes: ["/srv/data:/data"]}
          routed: {image: a, labels: [traefik.enable=true]}
          everywhere: {image: a, volumes: ["/var/log:/log"], deploy: {mode: global}}
          writer: {image: a, volumes: ["shared:/data"]}
          reader: {image: a, volumes: ["shared:/data:ro"]}
          replicas: {image: a, volumes: ["uploads:/data"], scale: 2}
        volumes:
          own:
          shared:
          uploads:
          remote: {driver_opts: {type: nfs, device: ":/export"}}
    """)
    stack = translate(project, cluster)
    expected = {
        "free": ("", False),
        "named": ("", True),
        "anonymous": ("", True),
        "project": ("m1", False),
        "host": ("m1", True),
        "routed": ("m1", False),
        "everywhere": ("", False),
        "writer": ("m1", True),
        "reader": ("m1", False),
        "replicas": ("m1", True),
    }
    assert placements(stack) == expected
    on_other_manager = translate(project, replace(deployed(stack), node_id="m2"))
    assert placements(on_other_manager) == expected | {"project": ("m2", False)}


def test_a_volume_from_compose_is_reused(database, cluster, deployed):
    stack = translate(database, replace(cluster, volumes={"shop_data": {}}))
    assert placements(stack) == {"db": ("m1", True)}
    on_other_manager = translate(database, replace(deployed(stack), node_id="m2"))
    assert on_other_manager.services["shop_db"].data_nodes == {"m1"}


def test_a_new_bind_mount_does_not_move_a_database(database, resolve, cluster, deployed):
    running = deployed(translate(database, cluster), "m2")
    project = resolve(DATABASE.replace("'data:/data'", "'data:/data', './init:/init:ro'"))
    (error,) = translate(project, running).report.errors
    assert "split between m1, m2" in error


def constrained_to(hostname, database):
    project = copy.deepcopy(database)
    placement = {"constraints": [f"node.hostname=={hostname}"]}
    project.services["db"]["deploy"] = {"placement": placement}
    return project


def test_a_new_constraint_must_follow_the_data(database, cluster, deployed):
    running = deployed(translate(database, cluster), "m2")
    project = constrained_to("m1", database)
    (error,) = translate(project, running).report.errors
    assert "its data is on m2" in error
    released = replace(running, homes={"shop_db": {"m1"}})
    assert translate(project, released).report.errors == []


def test_a_mistyped_constraint_stops_no_service(database, cluster, deployed):
    project = constrained_to("typo", database)
    (warning,) = translate(project, cluster).report.warnings
    assert "no node meets its constraints (node.hostname==typo)" in warning
    (error,) = translate(project, deployed(translate(database, cluster))).report.errors
    assert "would stop" in error


def test_a_renamed_service_waits_for_the_old_one(database, resolve, cluster, deployed):
    running = deployed(translate(database, cluster), "m2")
    project = resolve(DATABASE.replace("{db:", "{store:"))
    (error,) = translate(project, running).report.errors
    assert "swarm service scale shop_db=0" in error
    assert placements(translate(project, replace(running, tasks=[]))) == {"store": ("m2", True)}


def test_a_container_on_the_volume_is_an_error(database, cluster):
    container = Container("old", {}, is_running=True, written=["shop_data"])
    (error,) = translate(database, replace(cluster, containers=[container])).report.errors
    assert "docker stop old" in error
