"""The job of ``swarm service run``: what it copies, where it runs, and whom it warns of."""

from dataclasses import replace

import pytest

from manager.cluster import one_off
from manager.cluster.annotations import MAX_NAME
from manager.cluster.networks import create_network
from manager.cluster.placement import PlacementError, Placer
from manager.cluster.services import create_service
from manager.rpc.policies import describe
from swarm import specs
from swarm.api import codec
from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import AGENT_VERSION_LABEL, STICKY_LABEL
from swarm.docker.task_templates import expand_container
from swarm.errors import NotFoundError, PreconditionError
from swarm.features import FEATURES_LABEL, SUPPORTED
from swarm.model import (
    Annotations,
    Cluster,
    EngineDescription,
    NetworkSpec,
    Node,
    NodeDescription,
    NodeRole,
    NodeState,
    NodeStatus,
    PluginDescription,
    ServiceSpec,
    SlotHome,
    TaskState,
)
from swarm.release import version
from swarm.scheduler.model import TaskPlacement
from swarm.settings.one_off import ONE_OFF_LABEL, origin_of

DOCKER = {"vendor": "docker"}


def add_node(replicas, name, labels=None, role=NodeRole.WORKER):
    engine = EngineDescription(
        labels=labels or {AGENT_VERSION_LABEL: version(), FEATURES_LABEL: SUPPORTED},
        plugins=(PluginDescription(type="Network", name="overlay"),),
    )
    node = Node(
        id=name,
        role=role,
        description=NodeDescription(hostname=name, engine=engine),
        status=NodeStatus(state=NodeState.READY),
    )
    replicas.transact(lambda tx: tx.create(node))


@pytest.fixture(autouse=True)
def _cluster(replicas):
    cluster = Cluster(id="cluster", default_address_pool=("10.0.0.0/8",), subnet_size=24)
    replicas.transact(lambda tx: tx.create(cluster))
    add_node(replicas, "n1")
    add_node(replicas, "n2")


def add_service(replicas, name="db", *, volume="data", labels=None, nodes=(), **task):
    mounts = [{"type": "MOUNT_TYPE_VOLUME", "source": volume, "target": "/data"}] if volume else []
    container = {"image": "db", "mounts": mounts, **task.pop("container", {})}
    message = specs_pb2.ServiceSpec(
        annotations={"name": name, "labels": labels},
        task={"container": container, **task},
        replicated={"replicas": len(nodes)},
    )
    spec = codec.decode(ServiceSpec, message)
    service = replicas.transact(lambda tx: create_service(tx, spec, service_id=f"id-{name}"))
    for slot, node_id in enumerate(nodes, 1):
        place(replicas, service.id, node_id, slot)
    return service


def place(replicas, service_id, node_id, slot=0):
    placement = TaskPlacement(service_id=service_id, node_id=node_id, slot=slot)
    return replicas.transact(lambda tx: Placer(tx).place(placement, f"{service_id}-{slot}"))


def job_for(replicas, reference):
    replica = one_off.find_replica(replicas.view, reference)
    replicas.transact(lambda tx: one_off.create_job(tx, replica, job_id="job"))
    return replicas.view.services.require("job")


def warnings_for(replicas, reference, *, has_command=True):
    replica = one_off.find_replica(replicas.view, reference)
    writers = one_off.other_writers(replicas.view, replica)
    warnings = one_off.judge_writers(replica, writers, has_command=has_command)
    return [warning.partition(":")[0] for warning in warnings]


def test_the_job_has_the_services_rights_but_nothing_that_attracts_traffic(replicas):
    spec = NetworkSpec(annotations=Annotations(name="net", labels={"overswarm.policy": "enforce"}))
    network = replicas.transact(lambda tx: create_network(tx, spec, network_id="net"))
    labels = {
        "com.docker.stack.namespace": "shop",
        "traefik.enable": "true",
        "overswarm.address.1": "10.0.0.50",
        "overswarm.allow": "5432 from web",
        "overswarm.outbound": "none",
    }
    service = add_service(
        replicas,
        "d" * MAX_NAME,
        labels=labels,
        container={"labels": {"tier": "back"}, "healthcheck": {"test": ["CMD", "check"]}},
        networks=[{"target": "net", "aliases": ["db"]}],
    )
    job = job_for(replicas, service.id)
    assert job.spec.annotations.labels.keys() == {ONE_OFF_LABEL, "overswarm.outbound"}
    assert (job.endpoint.ports, job.endpoint.virtual_ips) == ((), ())
    assert [(config.target, config.aliases) for config in job.spec.task.networks] == [("net", ())]
    container = specs.container_of(job.spec.task)
    assert (dict(container.labels), container.healthcheck.test) == ({}, ["NONE"])
    assert not specs.restart_policy_of(job.spec.task).after_failure

    expected = describe(network, service.spec.annotations, service.spec.task)
    assert expected.label_digests
    expected.allow = ""
    assert describe(network, job.spec.annotations, job.spec.task) == expected


def test_templates_name_the_replicas_volume(replicas):
    volume = '{{index .Service.Labels "kind"}}-{{.Service.Name}}-{{.Task.Slot}}'
    add_service(replicas, volume=volume, labels={"kind": "sql"}, nodes=["n1", "n2"])
    job = job_for(replicas, "db.2")
    assert specs.placement_of(job.spec.task).constraints == ("node.id==n2",)
    task = place(replicas, job.id, "n2")
    container = expand_container(specs.container_of(task.spec), task, NodeDescription())
    assert container.mounts[0].source == "sql-db-2"


def test_the_node_is_that_of_the_data(replicas):
    def place_of(reference):
        replica = one_off.find_replica(replicas.view, reference)
        return replica.slot, replica.node_id

    add_service(replicas, nodes=["n2", "n1"])
    add_service(replicas, "web", volume="", nodes=["n1"])
    add_service(replicas, "stopped", labels={STICKY_LABEL: "true"})
    home = SlotHome(service="stopped", slot=1, node_id="n2")
    replicas.transact(lambda tx: tx.update(replace(tx.clusters.only(), slot_homes=(home,))))
    assert place_of("db") == place_of("db.1") == place_of("stopped") == (1, "n2")
    assert place_of("db.2") == place_of("db.n1") == (2, "n1")
    assert place_of("web") == (1, "")
    assert place_of("web.n2") == (1, "n2")
    for reference in ("db.3", "db.n3", "none", job_for(replicas, "db").spec.annotations.name):
        with pytest.raises(NotFoundError):
            place_of(reference)


def test_without_a_task_or_a_home_the_nodes_answers_decide(replicas):
    def choose(name, **has_data):
        replica = one_off.find_replica(replicas.view, name)
        nodes = one_off.candidates(replicas.view, replica)
        return one_off.choose_node(replicas.view, replica, nodes, has_data).node_id

    add_service(replicas, volume="data-{{.Task.Slot}}")
    assert one_off.volume_names(one_off.find_replica(replicas.view, "db")) == ("data-1",)
    assert choose("db", n1=False, n2=True) == "n2"
    assert choose("db", n1=False, n2=False) == ""
    with pytest.raises(PreconditionError, match=r"may be on n1, n2: name a node, as in db\.n1"):
        choose("db", n1=True, n2=True)
    with pytest.raises(PreconditionError, match="may be on n2:"):
        choose("db", n1=False)
    path = {"type": "MOUNT_TYPE_BIND", "source": "/srv/files", "target": "/files"}
    add_service(replicas, "files", container={"mounts": [path]})
    with pytest.raises(PreconditionError, match="may be on n1, n2:"):
        choose("files", n1=False, n2=False)


def test_only_writers_of_the_same_files_count(replicas):
    add_service(replicas, nodes=["n1"])
    add_service(replicas, "backup", nodes=["n1"])
    add_service(replicas, "elsewhere", nodes=["n2"])
    add_service(replicas, "shared", labels={STICKY_LABEL: "false"}, volume="files", nodes=["n1"])
    assert warnings_for(replicas, "db") == [
        "services backup, db are running, and also write to data"
    ]
    assert warnings_for(replicas, "shared", has_command=False) == []
    with pytest.raises(PreconditionError, match="would start a second db that writes to data"):
        warnings_for(replicas, "db", has_command=False)
    (task,) = replicas.view.tasks.by_service("id-db")
    ended = replace(task, status=replace(task.status, state=TaskState.COMPLETE))
    replicas.transact(lambda tx: tx.update(ended))
    assert len(warnings_for(replicas, "db", has_command=False)) == 1


def test_a_docker_node_never_gets_the_task(replicas):
    add_node(replicas, "old", DOCKER)
    add_service(replicas, nodes=["old"])
    add_service(replicas, "web", volume="")
    with pytest.raises(PreconditionError, match="node old, which runs a Docker engine"):
        job_for(replicas, "db")
    job = job_for(replicas, "web")
    with pytest.raises(PlacementError, match="cannot run one-off tasks"):
        place(replicas, job.id, "old")


@pytest.mark.parametrize(
    "value", ["", "true", "[]", '{"name": "db"}', pytest.param("[" * 60_000, id="deep")]
)
def test_another_value_of_the_label_makes_no_one_off_job(value):
    assert origin_of({ONE_OFF_LABEL: value}) is None
