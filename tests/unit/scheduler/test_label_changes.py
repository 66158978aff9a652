"""Every label that users can change takes effect, in the way that the table of labels says."""

from dataclasses import replace

import pytest
from support.managers.scheduling.queries import deploy, running, seconds_until
from support.managers.scheduling.services import labelled, scaled

from agent.tasks import spec as task_spec
from manager.cluster.file_versions import update_file
from manager.cluster.networks import create_network
from manager.cluster.policy import set_policy
from manager.dispatcher.assignments import AssignmentFeed
from manager.rpc.policies import PolicyFeed
from manager.rpc.ports import PortFeeds
from swarm import contract, model
from swarm.features import FEATURES_LABEL, SUPPORTED
from swarm.release import version
from swarm.settings import devices
from swarm.settings.interfaces import has_docker_names
from swarm.settings.labels import SETTINGS, Change, Place, find
from swarm.settings.shared_mounts import shared_targets

YEARLY = {contract.SCHEDULE_LABEL: "0 0 1 1 *"}
MINUTELY = {contract.SCHEDULE_LABEL: "* * * * *"}


@pytest.fixture(autouse=True)
def _nodes_and_network(world):
    labels = {contract.AGENT_VERSION_LABEL: version(), FEATURES_LABEL: SUPPORTED}
    labels |= {devices.DEVICES: "/dev/a,/dev/b", devices.PRIVILEGED: "true"}
    plugins = (
        model.PluginDescription(type="Network", name="overlay"),
        model.PluginDescription(type="Runtime", name="container"),
    )
    engine = model.EngineDescription(labels=labels, plugins=plugins)
    for node in world.store.view.nodes.all():
        world.edit_node(
            node.id, lambda old: replace(old, description=replace(old.description, engine=engine))
        )
    spec = model.NetworkSpec(
        annotations=model.Annotations(name="net", labels={"overswarm.policy": "audit"}),
        ipam=model.IPAMOptions(configs=(model.IPAMConfig(subnet="10.1.0.0/24"),)),
    )
    world.write(lambda tx: create_network(tx, spec, network_id="net"))
    world.run(1)


@pytest.fixture
def _any_schedule(world, monkeypatch):
    """The simulation's model of runs knows only its own two schedules, in UTC."""
    monkeypatch.setattr(world.checker._runs, "check", lambda *_: None)


def web(world):
    spec = world.spec("web", host_port=8080)
    networks = (model.NetworkAttachmentConfig(target="net"),)
    return replace(spec, task=replace(spec.task, networks=networks))


def sent(world):
    """Return the running task as its node gets it."""
    (task,) = running(world)
    feed = AssignmentFeed(task.node_id, lambda _: None, service_of=world.store.view.services.get)
    return feed.complete([task], {}, 0).updates[0]


def backend(world):
    return task_spec.service_config(sent(world), sent(world).networks[0])


def access(world):
    return devices.parse(sent(world).service_annotations.labels)


def policy(world):
    return PolicyFeed(sent(world).node_id).update(world.store.view).networks[0]


def clients(world):
    return PortFeeds().changes(world.store.view, ["web"], {})["web"].client_lists[0]


def published(world):
    return task_spec.published_ports(sent(world), model.PublishMode.HOST)[0]


def moves(world):
    node_id = sent(world).node_id
    world.set_availability(node_id, model.NodeAvailability.DRAIN)
    world.run(30)
    has_moved = bool(running(world))
    world.set_availability(node_id, model.NodeAvailability.ACTIVE)
    world.run(30)
    return has_moved


def scales(world):
    counts = []
    for replicas in (2, 1):
        world.update("web", lambda spec, replicas=replicas: scaled(spec, replicas))
        world.run(30)
        counts.append(len(running(world)))
    return counts == [2, 1]


def job(world):
    return world.store.view.services.require("web").job_status


def hour(world):
    return job(world).next_execution // 10**9 // 3600 % 24


def runs_again(world):
    before = job(world).last_execution
    world.run(120)
    return job(world).last_execution != before


# What shows the effect of a label, and what that is for each value in turn; None removes the label.
SERVICES = {
    "affinity": (lambda w: backend(w).sticky, {"client": True, None: False}),
    "prefer": (lambda w: backend(w).prefer_local, {"local": True, "none": False}),
    "weight": (lambda w: backend(w).weight, {"2": 2, "3": 3, None: 1}),
    "grace": (lambda w: task_spec.balancing_options(sent(w)).grace, {"0": 0, "9": 9, None: None}),
    "devices": (lambda w: len(access(w).devices), {"/dev/a": 1, "/dev/a,/dev/b": 2, None: 0}),
    "privileged": (lambda w: access(w).privileged, {"true": True, None: False}),
    "interface-names": (
        lambda w: has_docker_names(sent(w).service_annotations.labels),
        {"docker": True, None: False},
    ),
    "publish": (published, {"10.9.0.0/16": "10.9.0.0/16:8080:80/tcp", None: "8080:80/tcp"}),
    "clients.8080": (clients, {"10.9.0.1": "10.9.0.1", "none": "none", None: "any"}),
    "vip": (lambda w: backend(w).virtual_ips, {ip: (ip,) for ip in ("10.1.0.50", "10.1.0.150")}),
    "address.1": (
        lambda w: sent(w).networks[0].addresses,
        {ip: (f"{ip}/24",) for ip in ("10.1.0.60", "10.1.0.160")},
    ),
    "discovery": (lambda w: backend(w).early, {"early": True, None: False}),
    "discovery.fallback": (lambda w: backend(w).fallback, {"true": True, "no": False, None: False}),
    "srv.http": (lambda w: backend(w).named_ports, {"80": ("http:80/tcp",), None: ()}),
    "allow": (lambda w: policy(w).services["web"].allow, {"80 from a": "80 from a", None: ""}),
    "outbound": (
        lambda w: policy(w).services["web"].outbound,
        {"none": "none", "443 to any": "443 to any", None: ""},
    ),
    "shared-mounts": (
        lambda w: shared_targets(sent(w).service_annotations.labels),
        {"/a,/b": {"/a", "/b"}, None: set()},
    ),
    "sticky": (moves, {"true": False, None: True}),
    "scheduler": (scales, {"mine": False, None: True}),
}
JOBS = {
    "schedule": (YEARLY, hour, {"0 3 1 1 *": 3, "0 5 1 1 *": 5}),
    "schedule.timezone": (YEARLY, hour, {"Asia/Tokyo": 15, None: 0}),
    "schedule.paused": (MINUTELY, runs_again, {"true": False, None: True}),
}


def test_no_label_is_left_out():
    keys = [(f"overswarm.{name}", Place.SERVICE) for name in (*SERVICES, *JOBS)]
    keys += [(contract.TIMEOUT_LABEL, Place.SERVICE), (contract.UPDATABLE_LABEL, Place.FILE)]
    keys += [("overswarm.policy", Place.NETWORK), ("overswarm.allow.db", Place.NETWORK)]
    keys += [(contract.ENCRYPT_NETWORKS_LABEL, Place.CLUSTER)]
    keys += [("overswarm.discard-images", Place.NODE)]  # in integration/manager/test_images.py
    keys += [("overswarm.health", Place.SERVICE)]  # in unit/tasks/test_startup.py
    keys += [("overswarm.private-files", Place.SERVICE)]  # in unit/deploy/test_private_files.py
    changeable = {label for label in SETTINGS if label.change is not Change.FIXED}
    assert {find(*key) for key in keys} == changeable


@pytest.mark.parametrize("name", SERVICES)
def test_a_label_of_a_running_service(world, name):
    key, spec, (observe, effects) = f"overswarm.{name}", web(world), SERVICES[name]
    change = find(key, Place.SERVICE).change
    deploy(world, spec)
    for step, (value, effect) in enumerate(effects.items()):
        before = sent(world).id
        deploy(world, labelled(spec, {key: value} if value else {}))
        world.run(30)
        is_first = change is Change.FIRST_REPLACES_TASKS and step == 0
        assert (sent(world).id != before) is (is_first or change is Change.REPLACES_TASKS)
        assert observe(world) == effect


@pytest.mark.usefixtures("_any_schedule")
@pytest.mark.parametrize("name", JOBS)
def test_a_label_of_a_scheduled_job(world, name):
    schedule, observe, effects = JOBS[name]
    spec = labelled(world.spec("web", "job"), schedule)
    deploy(world, spec)
    for value, effect in effects.items():
        deploy(world, labelled(spec, schedule | ({f"overswarm.{name}": value} if value else {})))
        assert observe(world) == effect


@pytest.mark.usefixtures("_any_schedule")
def test_a_time_limit_ends_a_run_that_is_under_way(world):
    for node in world.store.view.nodes.all():
        world.set_label(node.id, "no")
    spec = labelled(world.spec("web", "job", constraints=["node.labels.ok==yes"]), MINUTELY)
    deploy(world, spec)
    seconds_until(world, lambda: job(world).running)
    world.run(20)
    assert (job(world).running, job(world).last_result) == (True, "")
    deploy(world, labelled(spec, MINUTELY | {contract.TIMEOUT_LABEL: "10s"}))
    assert job(world).last_result.startswith("failed")


def test_the_labels_of_a_network(world):
    deploy(world, web(world))
    world.write(lambda tx: set_policy(tx, "net", "enforce", {"db": "80 from web"}))
    assert (policy(world).mode, dict(policy(world).targets)) == ("enforce", {"db": "80 from web"})


def test_the_cluster_starts_to_encrypt_new_networks(world):
    cluster = world.store.view.clusters.only()
    encrypting = labelled(cluster.spec, {contract.ENCRYPT_NETWORKS_LABEL: "true"})
    world.write(lambda tx: tx.update(replace(cluster, spec=encrypting)))
    spec = model.NetworkSpec(annotations=model.Annotations(name="later"))
    world.write(lambda tx: create_network(tx, spec, network_id="later"))
    assert "encrypted" in world.store.view.networks.require("later").driver_state.options


def test_a_config_becomes_updatable(world):
    spec = model.ConfigSpec(annotations=model.Annotations(name="conf"), data=b"old")
    world.write(lambda tx: tx.create(model.Config(id="c", spec=spec)))
    changed = replace(labelled(spec, {contract.UPDATABLE_LABEL: "true"}), data=b"new")
    world.write(lambda tx: update_file(tx, tx.configs.find("conf"), changed, new_id="d"))
    assert world.store.view.configs.find("conf").spec.data == b"new"


def test_the_tasks_of_a_removed_service_stop_with_its_last_grace():
    spec = labelled(model.ServiceSpec(), {"overswarm.grace": "60"})
    services = {"s": model.Service(id="s", spec=spec)}
    status = model.TaskStatus(state=model.TaskState.RUNNING)
    task = model.Task(id="t", service_id="s", node_id="n", status=status)
    feed = AssignmentFeed("n", lambda _: None, service_of=services.get)
    feed.complete([task], {}, 0)
    services.clear()
    feed.task_changed("t")
    message = feed.incremental(lambda _: replace(task, desired_state=model.TaskState.REMOVE), {}, 0)
    assert task_spec.balancing_options(message.updates[0]).grace == 60
