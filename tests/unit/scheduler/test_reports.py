"""What a rollout's report says about each kind of wait, and what the doctor makes of it."""

from dataclasses import replace

import pytest
from support.managers.scheduling.clients import facts_of, findings, reported
from support.managers.scheduling.queries import deploy, running, seconds_until, status, tasks
from support.managers.scheduling.runs import RARELY
from support.managers.scheduling.services import constrained, labelled

from manager.scheduler.slot_report import SlotReporter
from manager.scheduler.updates import Update
from swarm.api.overswarm.v1 import rollouts_pb2
from swarm.contract import SCHEDULE_LABEL, SCHEDULER_LABEL, STICKY_LABEL
from swarm.model import ContainerStatus, NodeAvailability, TaskState, TaskStatus
from swarm.reports.rollout import RolloutKind, RolloutPhase, SlotPhase, WaitCause
from swarm.settings.compose import MAY_FINISH
from swarm.util.durations import SECOND
from swarmctl.diagnose.health.services import all_is_well
from swarmctl.ui.service_details import details_of


def summary(world):
    report = reported(world)
    return report.phase, report.wait and report.wait.cause, [slot.phase for slot in report.slots]


@pytest.mark.parametrize("kind", [RolloutKind, RolloutPhase, SlotPhase, WaitCause])
def test_the_enumerations_match_the_protocol(kind):
    values = getattr(rollouts_pb2, kind.__name__).items()
    assert [(name.split("_", 2)[2], number) for name, number in values] == [
        (member.name, member.value) for member in kind
    ]


def test_a_task_waits_for_its_image_its_health_and_its_monitor(world):
    world.create(world.spec("web", behaviour="slow"))
    causes = []
    while (report := reported(world) if tasks(world) else None) is None or report.wait:
        assert world.clock.now < 60_000
        if report and report.wait.cause not in causes:
            causes.append(report.wait.cause)
        world.run(0.1)
    assert causes == [WaitCause.IMAGE, WaitCause.HEALTH, WaitCause.MONITOR]
    assert (report.kind, report.phase) == (RolloutKind.NONE, RolloutPhase.COMPLETE)
    assert "rollout" not in details_of(facts_of(world), world.store.view.services.require("web"))


@pytest.mark.parametrize("behaviour", ["rejected", "fails to start"])
def test_a_retry_has_a_time(world, behaviour):
    deploy(world, world.spec("web", behaviour=behaviour, delay=20))
    assert summary(world) == (
        RolloutPhase.CONVERGING,
        WaitCause.RESTART_DELAY,
        [SlotPhase.RETRYING],
    )
    report = reported(world)
    assert report.wait.until == report.last_failure.time + 20 * SECOND
    assert findings(world)["incomplete"].text.endswith(": waiting for the restart delay")
    shown = details_of(facts_of(world), world.store.view.services.require("web"))["rollout"]
    wait = {"text": report.wait.text, "until": report.wait.until // SECOND}
    assert shown["slots"] == [{"number": 1, "phase": "retrying", "wait": wait}]


def test_the_doctor_s_command_revives_a_slot_that_was_given_up(world):
    deploy(world, world.spec("web", behaviour="fails to start", condition="none"))
    assert summary(world) == (RolloutPhase.FAILED, None, [SlotPhase.GIVEN_UP])
    assert findings(world)["incomplete"].command == "swarm service update --force web"
    deploy(world, world.spec("web", condition="none"))
    world.run(10)
    assert summary(world) == (RolloutPhase.COMPLETE, None, [SlotPhase.RUNNING])


def test_only_a_service_that_may_finish_is_complete_after_its_exit(world):
    spec = world.spec("web", behaviour="exits", condition="on_failure")
    deploy(world, spec)
    world.run(10)
    assert summary(world) == (RolloutPhase.FAILED, None, [SlotPhase.GIVEN_UP])
    assert findings(world).keys() == {"incomplete"}
    world.update("web", lambda spec: labelled(spec, {MAY_FINISH: "true"}))
    world.run(1)
    assert summary(world) == (RolloutPhase.COMPLETE, None, [SlotPhase.COMPLETED])
    assert reported(world).slots[0].failure is None
    assert not findings(world)
    assert all_is_well(facts_of(world)).endswith("finished with exit status 0: web")
    service = world.store.view.services.require("web")
    assert facts_of(world).count_tasks(service) == (0, 0)
    assert "rollout" not in details_of(facts_of(world), service)


def test_a_wait_for_a_health_check_shows_the_end_of_its_output(world):
    deploy(world, world.spec("web"))
    view = world.store.view
    service = view.services.require("web")
    reporter = SlotReporter(view=view, service=service, update=Update(service, 0), now=0)
    failing = TaskStatus(
        state=TaskState.STARTING, err="connecting\nrefused", container=ContainerStatus(pid=42)
    )
    _, wait = reporter.observed(replace(running(world)[0], status=failing))
    assert wait.text == "waiting for a health check: refused"
    held_up = replace(failing, err="the engine is busy", container=ContainerStatus())
    _, wait = reporter.observed(replace(running(world)[0], status=held_up))
    assert wait.text == "the engine is busy"


def test_an_update_waits_for_its_delay(world):
    deploy(world, world.spec("web", replicas=2))
    deploy(world, world.spec("web", replicas=2, update_delay=20))
    world.run(5)
    slots = [SlotPhase.RUNNING, SlotPhase.OUTDATED]
    assert summary(world) == (RolloutPhase.UPDATING, WaitCause.UPDATE_DELAY, slots)
    assert "update-waiting" not in findings(world)


def test_an_update_waits_for_a_disconnected_node(world):
    deploy(world, world.spec("web", "global"))
    world.stop_daemon("n2", grace=300)
    deploy(world, world.spec("web", "global"))
    world.run(30)
    report = reported(world)
    assert (report.wait.cause, report.wait.node_id) == (WaitCause.NODE, "n2")
    assert (
        report.message
        == f"update in progress; {report.wait.text}; an old version still runs in 1 task"
    )
    assert findings(world)["update-waiting"].text.endswith(report.wait.text)
    seconds_until(world, lambda: status(world) == "completed")
    assert summary(world) == (RolloutPhase.COMPLETE, None, [SlotPhase.RUNNING] * 2)


def test_a_paused_node_with_the_old_version_is_awaited_after_the_update(world):
    deploy(world, world.spec("web", "global"))
    world.set_availability("n2", NodeAvailability.PAUSE)
    deploy(world, world.spec("web", "global"))
    seconds_until(world, lambda: status(world) == "completed")
    report = reported(world)
    assert (report.phase, report.ready, report.wanted) == (RolloutPhase.CONVERGING, 2, 3)
    assert report.wait.text == "waiting for node n2: it is paused"


def test_a_task_on_a_node_that_is_down_is_not_given_up(world):
    deploy(world, world.spec("web", condition="none"))
    node_id = running(world)[0].node_id
    world.cut_off(node_id)
    world.run(10)
    assert summary(world) == (RolloutPhase.CONVERGING, WaitCause.NODE, [SlotPhase.BLOCKED])
    text = findings(world)["incomplete"].text
    assert f"0 of 1 tasks that are known to run, and may still be running on {node_id}" in text
    world.reconnect(node_id)
    world.run(1)
    assert summary(world) == (RolloutPhase.COMPLETE, None, [SlotPhase.RUNNING])


def test_a_sticky_slot_waits_for_its_home(world):
    deploy(world, labelled(world.spec("web", volume="data"), {STICKY_LABEL: "true"}))
    home = running(world)[0].node_id
    world.set_availability(home, NodeAvailability.DRAIN)
    world.run(10)
    assert summary(world) == (RolloutPhase.CONVERGING, WaitCause.HOME, [SlotPhase.BLOCKED])
    wait = reported(world).wait
    assert (wait.node_id, wait.text) == (home, tasks(world, TaskState.PENDING)[0].status.err)


def test_a_new_service_waits_for_the_volume_of_a_removed_one(world):
    deploy(world, world.spec("old", volume="data"))
    world.agents.cut_off.add(running(world, "old")[0].node_id)
    world.remove("old")
    deploy(world, world.spec("web", volume="data"))
    assert summary(world) == (RolloutPhase.CONVERGING, WaitCause.VOLUME, [SlotPhase.BLOCKED])


def test_a_replica_without_room_waits_for_a_node(world):
    deploy(world, world.spec("web", replicas=4, gpus=1))
    slots = [*[SlotPhase.RUNNING] * 3, SlotPhase.BLOCKED]
    assert summary(world) == (RolloutPhase.CONVERGING, WaitCause.PLACEMENT, slots)
    assert findings(world)["incomplete"].text.count("insufficient resources") == 1


def test_a_rebalance_is_named(world):
    deploy(world, constrained(world.spec("web", replicas=3), ["Node.ID!=n1"]))
    world.update("web", lambda spec: constrained(spec, []))
    world.run(1)
    world.rebalance("web")
    world.run(0.1)
    report = reported(world)
    assert (report.kind, report.phase) == (RolloutKind.REBALANCE, RolloutPhase.UPDATING)


def test_a_scheduled_job_waits_for_its_next_run(world):
    deploy(world, labelled(world.spec("web", "job"), {SCHEDULE_LABEL: RARELY}))
    assert summary(world) == (RolloutPhase.COMPLETE, WaitCause.SCHEDULE, [])
    job = world.store.view.services.require("web").job_status
    assert reported(world).wait.until == job.next_execution


def test_an_external_scheduler_s_service_is_judged_by_its_tasks(world):
    deploy(world, world.spec("web", replicas=2))
    world.update("web", lambda spec: labelled(spec, {SCHEDULER_LABEL: "mine"}))
    world.run(10)
    assert summary(world) == (RolloutPhase.COMPLETE, None, [SlotPhase.RUNNING] * 2)
    world.agents.end(world.agents.containers[running(world)[0].id])
    world.run(10)
    slots = [SlotPhase.BLOCKED, SlotPhase.RUNNING]
    assert summary(world) == (RolloutPhase.CONVERGING, WaitCause.EXTERNAL_SCHEDULER, slots)
    new = world.spec("web", replicas=2)
    world.update("web", lambda spec: replace(new, annotations=spec.annotations))
    world.run(10)
    slots = [SlotPhase.BLOCKED, SlotPhase.OUTDATED]
    assert summary(world) == (RolloutPhase.UPDATING, WaitCause.EXTERNAL_SCHEDULER, slots)
