"""A deployment is refused if it would give wrong results, unless the service already runs so."""

import pytest

from swarm.settings.compose import IGNORED_KEYS
from swarmctl.deploy.model import Project
from swarmctl.deploy.plan import plan
from swarmctl.deploy.translate import complete, translate

GPU = {"discrete_resource_spec": {"kind": "GPU", "value": 1}}
SOCKET = {"type": "bind", "source": "/var/run/docker.sock", "target": "/var/run/docker.sock"}


def reserving(**settings):
    return {"deploy": {"resources": {"reservations": settings}}}


def on(node, **settings):
    return {"deploy": {"placement": {"constraints": [f"node.hostname=={node}"]}, **settings}}


def deploy(cluster, **services):
    config = {
        "name": "shop",
        "services": {key: {"image": "app", **settings} for key, settings in services.items()},
        "networks": {"front": {"name": "front"}, "back": {"name": "back"}},
        "volumes": {"run": {"name": "run", "driver_opts": {"type": "tmpfs", "device": "tmpfs"}}},
    }
    project = Project(config, "/project")
    stack = translate(project, cluster)
    complete(project, stack, cluster)
    return stack


@pytest.mark.parametrize(
    ("settings", "advice", "followed"),
    [
        ({"pid": "host"}, "remove it", {}),
        ({"uts": "host"}, "remove it", {}),
        ({"cgroup": "host"}, "remove it", {}),
        ({"ipc": "host"}, "set shm_size", {"shm_size": "1g"}),
        ({"gpus": [{"count": -1}]}, "generic_resources", reserving(generic_resources=[GPU])),
        (reserving(devices=[{"capabilities": ["gpu"]}]), "generic_resources", {}),
        ({"devices": [{"source": "vendor.test/gpu=0"}]}, "path", {"devices": ["/dev/dri"]}),
        ({"device_cgroup_rules": ["c 1:3 r"]}, "under devices", {"devices": ["/dev/null"]}),
        ({"use_api_socket": True}, "mount /var/run/docker.sock", {"volumes": [SOCKET]}),
        ({"models": {"chat": None}}, "as a service", {}),
        ({"security_opt": ["systempaths=unconfined"]}, "remove systempaths", {}),
    ],
)
def test_a_needed_key_is_refused_for_a_new_service_and_as_an_addition(
    cluster, deployed, settings, advice, followed
):
    for state in (cluster, deployed(deploy(cluster, app={}))):
        (error,) = deploy(state, app=settings).report.errors
        assert advice in error
        assert deploy(state, app=followed).report.errors == []


def test_a_service_of_an_earlier_release_keeps_its_keys_but_gains_none(cluster, deployed):
    running = deployed(deploy(cluster, app={}))
    del running.services["shop_app"].spec.annotations.labels[IGNORED_KEYS]
    stack = deploy(running, app={"pid": "host"})
    assert [step.action for step in plan(stack, running)] == ["keep"]
    for state in (running, deployed(stack)):
        report = deploy(state, app={"pid": "host"}).report
        assert (report.errors, len(report.warnings)) == ([], 1)
    (error,) = deploy(deployed(stack), app={"pid": "host", "uts": "host"}).report.errors
    assert "uts cannot take effect" in error


def test_keys_that_change_nothing_get_no_message(cluster):
    settings = {"ipc": "shareable", "cgroup": "private", "use_api_socket": False, "restart": "no"}
    report = deploy(cluster, app=settings | {"attach": False, "develop": {"watch": []}}).report
    assert (report.errors, report.warnings) == ([], [])


@pytest.mark.parametrize(
    ("network", "alias", "refused"), [("front", "db", 2), ("back", "db", 0), ("front", "copy", 0)]
)
def test_links_cannot_give_two_services_one_name(cluster, network, alias, refused):
    errors = deploy(
        cluster,
        live={"networks": {"front": None}},
        web={"networks": {"front": None}, "links": ["live:db"]},
        scratch={"networks": {network: None}},
        tests={"networks": {network: None}, "links": [f"scratch:{alias}"]},
    ).report.errors
    assert ["the name db leads to any of live" in error for error in errors] == [True] * refused


def test_services_do_not_begin_to_share_files_across_nodes(cluster, deployed):
    run = {"volumes": [{"type": "volume", "source": "run", "target": "/run/app"}]}
    apart = {"a": run | on("m1"), "b": run | on("m2")}
    for state in (cluster, deployed(deploy(cluster, a=apart["a"], b=on("m2")))):
        (error,) = deploy(state, **apart).report.errors
        assert "a and b share run, but they may run on different nodes" in error
    for b in (on("m1"), on("m2", labels={"overswarm.sticky": "false"}), on("later")):
        assert deploy(cluster, a=apart["a"], b=run | b).report.errors == []
    assert deploy(deployed(deploy(cluster, **apart)), **apart).report.errors == []


def test_a_new_host_path_is_not_shared_across_nodes(cluster, deployed):
    path = {"volumes": [{"type": "bind", "source": "/run/app", "target": "/run/app"}]}
    stack = deploy(cluster, a=path, b=path | on("m2"))
    (error,) = stack.report.errors
    assert "a and b share /run/app, but" in error
    assert deploy(cluster, a=path | on("m2"), b=path | on("m2")).report.errors == []
    assert deploy(deployed(stack), a=path, b=path | on("m2")).report.errors == []


def test_replicas_come_together_when_they_begin_to_share_files(cluster, deployed):
    run = {"scale": 2, "volumes": [{"type": "volume", "source": "run", "target": "/run/app"}]}
    for before, count in (({"scale": 2}, 1), (run, 2)):
        stack = deploy(cluster, app=before)
        running = deployed(stack)
        running.tasks.extend(deployed(stack, "m2").tasks)
        stack = deploy(running, app=run)
        assert stack.report.errors == []
        assert len(running.allowed_nodes(stack.services["shop_app"].spec)) == count
