"""What becomes of Docker's objects in our store, and what the check says about them."""

from __future__ import annotations

import time

import pytest
from support.docker import docker_files as files
from support.docker.docker_files import network, secret, service, state_of, task

from manager.cluster.node_move import never_replaced, running_counts, with_role
from manager.migrate.convert import convert
from manager.migrate.report import describe
from manager.rpc.node_workload import node_workload
from manager.scheduler.planner import plan_service
from manager.store import Store
from swarm.api.docker.swarmkit import objects_pb2, specs_pb2, types_pb2
from swarm.contract import AVAILABILITY_LABEL, FORMER_MANAGER_LABEL, PREDEFINED_LABEL
from swarm.errors import WireError
from swarm.model import NodeAvailability, NodeRole, NodeState, TaskState
from swarm.reports.migration import Code

COMPLETE, SHUTDOWN = types_pb2.TASK_STATE_COMPLETE, types_pb2.TASK_STATE_SHUTDOWN


def converted(*items):
    return convert(state_of(*items), time.time_ns())


def findings(*items) -> list[tuple[Code, str, str]]:
    return [(each.code, each.kind, each.name) for each in converted(*items).findings]


def restored(*items):
    result = converted(*items)
    assert result.findings == []
    store = Store(clock_ns=lambda: 0)
    store.restore(result.state.index, result.state.snapshot)
    return store.view


def test_objects_keep_their_ids_versions_and_addresses():
    blue, web = network("blue", 5), service("web", "blue")
    view = restored(blue, web, secret("s"), task(web, on=(blue, "10.5.0.9/16")))
    (kept,) = view.tasks.all()
    assert (kept.id, kept.meta.version.index) == ("web-1", 9)
    assert kept.meta.created_at == 1_700_000_000 * 10**9
    assert kept.networks[0].network == view.networks.require("blue")
    assert list(view.pools("blue")[0].holders.values()).count("task web-1") == 1
    assert view.last_vni == 4101
    assert view.secrets.require("s").spec.data == b"data"
    assert view.nodes.require("w1").status.state is NodeState.UNKNOWN


@pytest.mark.parametrize(("node_id", "mode"), [("m1", "enforce"), ("w1", "audit")])
def test_a_policy_does_not_cut_off_the_tasks_on_dockers_nodes(node_id, mode):
    blue, web = network("blue", 5), service("web", "blue")
    blue.spec.annotations.labels["overswarm.policy"] = "enforce"
    result = converted(blue, web, task(web, node_id=node_id, on=(blue, "10.5.0.9/16")))
    assert result.view.networks.require("blue").spec.annotations.labels["overswarm.policy"] == mode
    assert any(finding.kind == "network" for finding in result.findings) == (mode == "audit")


def test_running_tasks_stay_although_their_slots_have_gaps_and_their_spec_is_older():
    web = service("web", replicated={"replicas": 2})
    tasks = [task(web, 2), task(web, 5)]
    web.spec_version.index += 1
    web.spec.task.placement.constraints.append("node.role==worker")
    assert len(restored(web, *tasks).tasks) == 2


def test_a_completed_job_does_not_run_again():
    job = service("job", replicated_job={"max_concurrent": 2, "total_completions": 2})
    view = restored(job, *(task(job, slot, state=COMPLETE, desired=COMPLETE) for slot in (0, 1)))
    plan = plan_service(view, view.services.require("job"), time.time_ns())
    assert not plan.created


@pytest.mark.parametrize(("attempts", "is_trimmed"), [(3, False), (4, True)])
def test_the_loss_of_old_job_runs_is_announced(attempts, is_trimmed):
    job = service("job", replicated_job={"max_concurrent": 1, "total_completions": 1})
    job.spec.task.restart.max_attempts = 3
    runs = [task(job, 0, state=COMPLETE, desired=COMPLETE)]
    for attempt in range(attempts):
        runs.append(task(job, 0, state=types_pb2.TASK_STATE_FAILED, desired=SHUTDOWN))
        runs[-1].id = f"attempt{attempt}"
        runs[-1].job_iteration.index -= 1
        runs[-1].meta.created_at.seconds -= 1
    assert findings(job, *runs) == [(Code.DIFFERENT, "service", "job")] * is_trimmed


def test_a_service_that_could_not_be_updated_is_announced():
    web = service("web", "blue", "blue-id")
    blue = network("blue")
    blue.id = "blue-id"
    (finding,) = converted(blue, web, task(web)).findings
    assert finding.problem.endswith("updated as it is: network blue-id is given twice")


def test_a_worker_is_told_only_about_its_own_tasks_and_secrets():
    items = [network("private"), network("open", 2, attachable=True)]
    for name in ("w1", "m1"):
        own = service(name)
        own.spec.task.container.secrets.add(secret_id=name, secret_name=name, file={"name": "a"})
        items += [secret(name), own, task(own, node_id=name)]
    workload = node_workload(converted(*items).view, "w1")
    sent = [change.assignment for change in workload.assignments.changes]
    assert [item.secret.id or item.task.id for item in sent] == ["w1", "w1-1"]
    assert [listed.id for listed in workload.networks.networks] == ["open"]


def test_a_parked_job_does_not_run():
    view = restored(service("job", replicated_job={"max_concurrent": 0, "total_completions": 0}))
    assert not plan_service(view, view.services.require("job"), time.time_ns()).created


def test_tasks_that_no_node_has_yet_are_left_to_our_scheduler():
    web = service("web")
    assert not restored(web, task(web, node_id="", state=types_pb2.TASK_STATE_PENDING)).tasks.all()


@pytest.mark.parametrize(
    ("state", "code"),
    [
        (types_pb2.UPDATE_STATE_UPDATING, Code.UNSETTLED),
        (types_pb2.UPDATE_STATE_ROLLBACK_STARTED, Code.UNSETTLED),
        (types_pb2.UPDATE_STATE_PAUSED, Code.DIFFERENT),
    ],
)
def test_unfinished_updates_are_reported(state, code):
    web = service("web")
    web.update_status.state = state
    assert findings(web, task(web)) == [(code, "service", "web")]


def test_a_task_that_our_scheduler_would_stop_is_an_error():
    web = service("web")
    assert findings(web, task(web, 1), task(web, 2)) == [(Code.UNSETTLED, "service", "web")]


def test_a_requested_address_on_a_local_network_is_no_obstacle():
    driver = {"name": "macvlan"}
    spec = {"annotations": {"name": "lan"}, "attachable": True, "driver_config": driver}
    lan = objects_pb2.Network(id="lan", spec=spec, driver_state=driver)
    attachment = objects_pb2.Task(
        id="a",
        node_id="m1",
        spec={"attachment": {"container_id": "c"}},
        networks=[{"network": lan, "addresses": ["10.77.0.50"]}],
        status={"state": files.RUNNING},
        desired_state=files.RUNNING,
    )
    assert findings(lan, attachment) == []


def test_tasks_and_attachments_on_this_host_keep_running():
    web = service("web")
    attachment = objects_pb2.Task(
        id="a",
        node_id="m1",
        spec={"attachment": {"container_id": "c"}},
        status={"state": files.RUNNING},
        desired_state=files.RUNNING,
    )
    state = state_of(web, task(web, node_id="m1"), attachment)
    result = convert(state, time.time_ns())
    report = describe(state, result.view, result.findings)
    assert report["Counts"]["RunningTasks"] == 1
    assert [(each["Code"], each["Severity"]) for each in report["Findings"]] == [
        ("local-tasks", "warning")
    ]
    assert [each.status.state for each in result.view.tasks.all()] == [TaskState.RUNNING] * 2


@pytest.mark.parametrize(
    ("state", "drained", "returns"),
    [(SHUTDOWN, {"once-1"}, True), (SHUTDOWN, set(), False), (COMPLETE, {"once-1"}, False)],
)
def test_a_task_that_the_drain_has_stopped_returns_despite_its_restart_condition(
    state, drained, returns
):
    once = service("once")
    once.spec.task.restart.condition = specs_pb2.RESTART_CONDITION_NONE
    stopped = task(once, node_id="m1", state=state, desired=SHUTDOWN)
    view = convert(state_of(once, stopped), time.time_ns(), drained).view
    assert (
        bool(plan_service(view, view.services.require("once"), time.time_ns()).created) is returns
    )


def test_a_demoted_manager_is_resumed_and_keeps_the_tasks_of_managers():
    proxy, demoted = service("proxy"), files.node("m2")
    proxy.spec.task.placement.constraints.append("node.role==manager")
    assert findings(demoted, proxy, task(proxy, node_id="m2")) == [
        (Code.UNSETTLED, "service", "proxy")
    ]
    demoted.spec.availability = types_pb2.NODE_AVAILABILITY_PAUSE
    demoted.spec.annotations.labels.update(
        {AVAILABILITY_LABEL: "active", FORMER_MANAGER_LABEL: "true"}
    )
    node = restored(demoted, proxy, task(proxy, node_id="m2")).nodes.require("m2")
    assert node.spec.availability is NodeAvailability.ACTIVE
    assert with_role(node, NodeRole.MANAGER).spec.annotations.labels == {}


@pytest.mark.parametrize(
    ("mount", "constraint", "lost"),
    [
        ({"type": specs_pb2.MOUNT_TYPE_VOLUME, "source": "data"}, "", ""),
        ({"source": "/srv/db"}, "", "its files in /srv/db"),
        ({"source": "/srv/db"}, "node.id==m1", ""),
        ({"source": "/srv/db", "read_only": True}, "", ""),
        ({"source": "/var/run/docker.sock"}, "", ""),
    ],
)
def test_data_that_a_drain_would_leave_behind_is_named(mount, constraint, lost):
    db = service("db")
    db.spec.task.container.mounts.add(target="/data", **mount)
    db.spec.task.placement.constraints.extend(filter(None, [constraint]))
    state = state_of(db, task(db, node_id="m1"))
    expected = [f"db may start on another node, without {lost}"] if lost else []
    assert describe(state, convert(state, 0).view, [])["StrandedByDrain"] == expected


@pytest.mark.parametrize("label", [None, "true", "false"])
def test_services_that_no_longer_fail_over_are_named(label):
    db = service("db")
    db.spec.task.container.mounts.add(target="/d", type=specs_pb2.MOUNT_TYPE_VOLUME, source="data")
    if label:
        db.spec.annotations.labels["overswarm.sticky"] = label
    state = state_of(db, task(db, node_id="m1"))
    converted = convert(state, 0)
    findings = describe(state, converted.view, converted.findings)["Findings"]
    found = [(it["Name"], it["Severity"]) for it in findings if it["Code"] == "stays-with-data"]
    assert found == ([] if label else [("db", "warning")])


def test_a_drain_is_known_to_end_a_service_without_restarts():
    once, web = service("once"), service("web")
    once.spec.task.restart.condition = specs_pb2.RESTART_CONDITION_NONE
    view = restored(once, web, task(once), task(web))
    assert [each.split()[0] for each in never_replaced(view, "w1")] == ["once"]
    assert running_counts(view, "w1", ["web", "unknown"]) == {"web": 1}
    assert running_counts(view, "m1", ["web"]) == {}


def test_the_managers_own_validation_decides_what_is_unsupported():
    cluster = files.cluster()
    cluster.spec.ca_config.external_cas.add(url="https://ca.example")
    weave = network("weave", driver_config={"name": "weaveworks/net-plugin"})
    result = converted(cluster, weave, secret("vault", driver={"name": "vault"}))
    expected = {"default": "external", "weave": "net-plugin", "vault": "secret drivers"}
    assert [each.name for each in result.findings] == list(expected)
    for finding in result.findings:
        assert finding.code is Code.UNSUPPORTED
        assert expected[finding.name] in finding.problem


@pytest.mark.parametrize(
    ("change", "code"),
    [
        (lambda cluster: setattr(cluster, "fips", True), Code.UNSUPPORTED),
        (lambda cluster: setattr(cluster.root_ca, "ca_key", b""), Code.UNSUPPORTED),
        (lambda cluster: cluster.root_ca.root_rotation.SetInParent(), Code.UNSETTLED),
    ],
)
def test_a_ca_that_we_cannot_continue_is_an_error(change, code):
    cluster = files.cluster()
    change(cluster)
    assert [each[:2] for each in findings(cluster)] == [(code, "cluster")]


@pytest.mark.parametrize("kind", ["volume", "resource", "extension"])
def test_objects_without_a_table_are_not_dropped_silently(kind):
    state = state_of()
    state.objects[kind]["x"] = b""
    (finding,) = convert(state, 0).findings
    assert (finding.code, finding.kind) == (Code.UNSUPPORTED, kind)


def test_networks_that_only_docker_would_have_created_are_taken_over():
    host = objects_pb2.Network(
        id="h", spec={"annotations": {"name": "host", "labels": {PREDEFINED_LABEL: "true"}}}
    )
    sloppy = network("sloppy", 2, ipam={"configs": [{"subnet": "10.2.0.1/16"}]})
    sloppy.ipam.configs[0].subnet = "10.2.0.1/16"
    old = network("ingress", 3, driver_config={})
    old.spec.annotations.labels["com.docker.swarm.internal"] = "true"
    view = restored(host, sloppy, old)
    assert len(view.networks) == 3
    assert describe(state_of(host, sloppy, old), view, [])["Counts"]["Networks"] == 2
    assert view.networks.ingress().id == "ingress"


def test_an_option_without_effect_is_only_a_warning():
    blue = network("blue", driver_config={"name": "overlay", "options": {"secure": "yes"}})
    assert findings(blue) == [(Code.DIFFERENT, "network", "blue")]


def test_a_network_that_docker_never_allocated_is_left_out():
    unusable = objects_pb2.Network(id="u", spec={"annotations": {"name": "u"}})
    assert findings(unusable) == [(Code.DIFFERENT, "network", "u")]
    assert findings(unusable, service("web", "u"))[1] == (Code.UNSUPPORTED, "service", "web")


@pytest.mark.parametrize(
    ("desired", "code"), [(files.RUNNING, Code.UNSUPPORTED), (SHUTDOWN, Code.DIFFERENT)]
)
def test_an_address_that_docker_has_given_out_twice_is_found(desired, code):
    blue, web = network("blue"), service("web", "blue", replicated={"replicas": 2})
    address = blue, "10.1.0.9/16"
    twins = task(web, 1, on=address, desired=desired), task(web, 2, on=address)
    loser = "web.1" if desired == SHUTDOWN else "web.2"
    assert findings(blue, web, *twins) == [(code, "task", loser)]


def test_settings_of_a_newer_docker_are_reported():
    web = service("web")
    web.spec.task.container.MergeFromString(b"\xf8\x07\x01")  # field 127
    assert findings(web) == [(Code.DIFFERENT, "service", "web")]


def test_a_node_counts_as_a_manager_until_it_has_a_workers_certificate():
    demoted = files.node("m2")
    demoted.certificate.role = types_pb2.NODE_ROLE_MANAGER
    state = state_of(demoted)
    report = describe(state, convert(state, 0).view, [])
    roles = {node["Hostname"]: node["Role"] for node in report["Nodes"]}
    assert roles == {"m1": "manager", "m2": "manager", "w1": "worker"}


def test_files_without_a_cluster_are_refused():
    state = state_of()
    state.objects["cluster"].clear()
    with pytest.raises(WireError, match="lack the swarm's settings"):
        convert(state, 0)


@pytest.mark.parametrize("has_history", [True, False])
@pytest.mark.parametrize("mode", [{"replicated": {"replicas": 1}}, {"global": {}}])
def test_a_waiting_task_keeps_the_rest_of_its_restart_delay(mode, has_history):
    nightly = service("nightly", **mode)
    nightly.spec.task.restart.condition = specs_pb2.RESTART_CONDITION_ANY
    nightly.spec.task.restart.delay.seconds = 86400
    ended = task(nightly, state=COMPLETE, desired=SHUTDOWN)
    ended.id = "ended"
    waiting = task(nightly, state=TaskState.READY, desired=TaskState.READY)
    view = restored(nightly, waiting, *[ended] * has_history)
    due = (waiting.meta.created_at.seconds + 86400) * 10**9

    def starts(now):
        slots = plan_service(view, view.services.require("nightly"), now).slots
        changes = [changed for slot in slots for changed in slot.changes.values()]
        return any(changed.desired_state is TaskState.RUNNING for changed in changes)

    assert [starts(due - 1), starts(due)] == [False, True]
    assert view.tasks.require(waiting.id).slot_state.restarts == has_history


def test_a_restart_delay_outlasts_the_replacement_by_a_manager_that_stops():
    nightly, drained = service("nightly"), files.node("w2")
    nightly.spec.task.restart.condition = specs_pb2.RESTART_CONDITION_ANY
    nightly.spec.task.restart.delay.seconds = 86400
    drained.spec.availability = types_pb2.NODE_AVAILABILITY_DRAIN
    waiting = task(nightly, node_id="w2", state=TaskState.READY, desired=SHUTDOWN)
    replacement = task(nightly, node_id="", state=TaskState.NEW, desired=TaskState.READY)
    replacement.id = "replacement"
    replacement.meta.created_at.seconds += 3600
    view = restored(drained, nightly, waiting, replacement)
    due = (waiting.meta.created_at.seconds + 86400) * 10**9
    (slot,) = plan_service(view, view.services.require("nightly"), due - 1).slots
    assert (slot.new.desired_state, slot.state.start_at) == (TaskState.READY, due)


def test_a_waiting_task_on_a_drained_node_is_no_obstacle():
    nightly, drained = service("nightly"), files.node("w2")
    drained.spec.availability = types_pb2.NODE_AVAILABILITY_DRAIN
    waiting = task(nightly, node_id="w2", state=TaskState.READY, desired=TaskState.READY)
    assert findings(drained, nightly, waiting) == []


@pytest.mark.parametrize("reason", ["no suitable node (insufficient resources)", ""])
@pytest.mark.parametrize(
    "state", [types_pb2.UPDATE_STATE_UPDATING, types_pb2.UPDATE_STATE_ROLLBACK_STARTED]
)
def test_an_update_in_progress_is_reported_with_its_cause_and_a_way_out(state, reason):
    web = service("web")
    web.previous_spec.CopyFrom(web.spec)
    web.update_status.state = state
    pending = task(web, node_id="", state=TaskState.PENDING)
    pending.status.err = reason
    (finding,) = converted(web, pending).findings
    assert finding.problem.endswith(reason or "in progress")
    assert finding.advice.startswith("wait") == (not reason)
    assert "docker service update web" in finding.advice
    assert ("service rollback" in finding.advice) == (state == types_pb2.UPDATE_STATE_UPDATING)
