"""The session core in virtual time."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from agent.session.core import (
    MANY_STARTING,
    MIN_HEARTBEAT,
    STATUS_BATCH,
    STATUS_DELAY,
    URGENT_BACKOFF,
    SessionCore,
    find_key_problem,
)
from agent.session.events import (
    AssignmentsComplete,
    AssignmentsUpdate,
    Connect,
    InputRejected,
    KeysChanged,
    ManagersChanged,
    NodeChanged,
    RenewalDemanded,
    RootOffered,
    SendHeartbeat,
    SendStatuses,
    SessionLost,
    SessionOpened,
    SessionOutput,
    SessionPhase,
    SessionUpdate,
    TaskAssigned,
    TaskRemoved,
)
from swarm.errors import Denial
from swarm.model import (
    Certificate,
    EncryptionKey,
    IssuanceState,
    IssuanceStatus,
    Meta,
    Node,
    NodeRole,
    NodeSpec,
    NodeState,
    NodeStatus,
    Peer,
    Task,
    TaskState,
    TaskStatus,
    Version,
    WeightedPeer,
)

M1 = Peer(node_id="m1", addr="192.0.2.1:2377")
M2 = Peer(node_id="m2", addr="192.0.2.2:2377")
NODE = Node(id="n1", spec=NodeSpec(desired_role=NodeRole.WORKER))


def keys(start: int = 1) -> tuple[EncryptionKey, ...]:
    return tuple(
        EncryptionKey(
            subsystem=subsystem, key=bytes([start + i + j]) * 16, lamport_time=start + i + j
        )
        for i, subsystem in ((0, "networking:gossip"), (10, "networking:ipsec"))
        for j in range(3)
    )


def update(session_id: str = "s1", **changes: object) -> SessionUpdate:
    defaults = {
        "node": NODE,
        "managers": (WeightedPeer(peer=M1, weight=10),),
        "keys": keys(),
        "root_ca": b"root",
    }
    return SessionUpdate(session_id=session_id, **{**defaults, **changes})  # type: ignore[arg-type]


def make(*, seed: int = 1, **options: object) -> SessionCore:
    return SessionCore(
        node_id="n1",
        role=NodeRole.WORKER,
        managers=[M1],
        root_pem=b"root",
        rng=random.Random(seed),
        **options,  # type: ignore[arg-type]
    )


def opened(now: float = 0.0) -> SessionCore:
    core = make()
    core.start(now)
    core.on_session(core.epoch, update(), now)
    core.take_outputs()
    return core


def kinds(outputs: list[SessionOutput]) -> list[type]:
    return [type(output) for output in outputs]


def task(task_id: str = "t1", **changes: object) -> Task:
    return replace(Task(id=task_id, node_id="n1", desired_state=TaskState.RUNNING), **changes)  # type: ignore[arg-type]


def test_a_refresh_gives_tasks_the_latest_state_that_the_node_or_the_managers_know() -> None:
    core = opened()
    orphaned = task("t2", status=TaskStatus(state=TaskState.ORPHANED))
    tasks = {"t1": task(), "t2": orphaned}
    assigned = AssignmentsUpdate(complete=True, applies_to="", results_in="1", tasks=tasks)
    core.on_assignments(core.epoch, assigned, 0.0)
    core.on_lost(core.epoch, "no manager answers", 1.0)
    running = TaskStatus(state=TaskState.RUNNING)
    for task_id in ("t1", "t2", "unassigned"):
        core.report(task_id, running)
    core.refresh_tasks()
    assert core.assignments.tasks == {"t1": task(status=running), "t2": orphaned}


def test_registration_opens_the_other_calls() -> None:
    core = make()
    core.start(0.0)
    assert core.take_outputs() == [Connect(epoch=1, peer=M1)]
    assert core.session_id == ""
    core.on_session(1, update(), 0.1)
    outputs = core.take_outputs()
    assert kinds(outputs) == [
        SessionOpened,
        SendHeartbeat,
        KeysChanged,
        NodeChanged,
    ]
    assert core.phase is SessionPhase.ACTIVE
    assert core.session_id == "s1"


def test_next_heartbeat_is_due_one_period_after_the_answer() -> None:
    core = opened()
    core.on_heartbeat(core.epoch, 5.0, 10.0)
    assert core.deadline() == 15.0
    core.tick(14.9)
    assert core.take_outputs() == []
    core.tick(15.0)
    assert core.take_outputs() == [SendHeartbeat()]
    assert core.deadline() is None, "one heartbeat at a time"


def test_heartbeat_period_has_a_minimum() -> None:
    core = opened()
    core.on_heartbeat(core.epoch, 0.0, 10.0)
    assert core.deadline() == 10.0 + MIN_HEARTBEAT


def test_registration_times_out_after_five_seconds() -> None:
    core = make()
    core.start(0.0)
    core.take_outputs()
    core.tick(4.9)
    assert core.take_outputs() == []
    core.tick(5.0)
    assert kinds(core.take_outputs()) == [SessionLost]
    assert core.phase is SessionPhase.WAITING


def test_registration_does_not_time_out_while_this_process_is_behind() -> None:
    core = make()
    core.start(0.0)
    core.on_delay(3.0)
    core.tick(7.9)
    assert core.phase is SessionPhase.REGISTERING
    core.on_delay(1000.0)
    assert core.deadline() == 40.0


def test_pauses_are_random_below_a_growing_backoff() -> None:
    core = make(seed=7)
    core.start(0.0)
    now, bounds = 0.0, []
    for _ in range(8):
        core.on_lost(core.epoch, "refused", now)
        lost = next(output for output in core.take_outputs() if isinstance(output, SessionLost))
        bounds.append(lost.retry_within)
        deadline = core.deadline()
        assert deadline is not None
        assert now <= deadline < now + lost.retry_within
        now = deadline
        core.tick(now)
    assert bounds == pytest.approx([0.1, 0.3, 0.7, 1.5, 3.1, 6.3, 8.0, 8.0])


@pytest.mark.parametrize(("asked", "pause"), [(7.5, 7.5), (1e6, 60.0), (0.0, 0.1)])
def test_a_busy_manager_says_when_to_try_again(asked: float, pause: float) -> None:
    core = make()
    core.start(0.0)
    weight = core.managers.weight(M1)
    core.on_lost(core.epoch, "busy", 1.0, retry_after=asked)
    assert core.deadline() == pytest.approx(1.0 + pause)
    assert core.managers.weight(M1) == weight
    core.tick(1.0 + pause)
    core.on_lost(core.epoch, "refused", 100.0)
    deadline = core.deadline()
    assert deadline is not None
    assert deadline <= 100.1  # the next failure counts as the first


def told_to_wait() -> SessionCore:
    """Return a session whose manager M1 requested a pause until 3 s; M2 has far more weight."""
    core = opened()
    managers = (WeightedPeer(peer=M1, weight=10), WeightedPeer(peer=M2, weight=10))
    core.on_session(core.epoch, update(managers=managers), 0.0)
    core.managers.observe(M1, -1e9)
    core.on_lost(core.epoch, "the leader changed", 1.0, retry_after=2)
    lost = core.take_outputs()[-1]
    assert isinstance(lost, SessionLost)
    assert lost.keeps_connection
    return core


def test_a_node_that_is_told_to_wait_keeps_its_connection_for_one_attempt() -> None:
    core = told_to_wait()
    core.tick(3.0)
    assert core.take_outputs() == [Connect(epoch=2, peer=M1, reuses_connection=True)]
    core.on_lost(core.epoch, "no leader", 4.0)
    core.tick(5.0)
    lost, connect = core.take_outputs()
    assert isinstance(lost, SessionLost)
    assert not lost.keeps_connection
    assert connect == Connect(epoch=3, peer=M2)


def test_a_new_certificate_needs_a_new_connection() -> None:
    core = told_to_wait()
    core.restart(2.0)
    core.tick(3.0)
    assert core.take_outputs() == [Connect(epoch=2, peer=M2)]


def test_a_suggested_manager_needs_a_new_connection() -> None:
    core = told_to_wait()
    core.suggest(M2, 2.0)
    core.tick(3.0)
    assert core.take_outputs() == [Connect(epoch=2, peer=M2)]


def test_pauses_are_short_while_a_user_waits() -> None:
    """A manager that has just returned is found before the user's command gives up."""
    core = make()
    core.start(0.0)
    now = 0.0
    for _ in range(9):  # up to the longest pause
        core.on_lost(core.epoch, "refused", now)
        now = core.deadline() or now
        core.tick(now)
    core.on_lost(core.epoch, "refused", now)
    core.set_urgent(True, now)
    for _ in range(9):
        deadline = core.deadline()
        assert deadline is not None
        assert deadline - now <= URGENT_BACKOFF
        now = deadline
        core.tick(now)
        core.on_lost(core.epoch, "refused", now)
    core.tick(core.deadline() or now)
    core.on_lost(core.epoch, "busy", now, retry_after=7.5)
    core.set_urgent(True, now)
    assert core.deadline() == now + 7.5, "a busy manager decides"


def test_other_nodes_are_tried_when_the_known_managers_do_not_answer() -> None:
    """The cluster may have been restored on a new host."""
    core = make()
    core.set_candidates((M2,))
    core.start(0.0)
    tried = []
    for _ in range(8):
        connect = core.take_outputs()[-1]
        assert isinstance(connect, Connect)
        tried.append(connect.peer)
        core.on_lost(core.epoch, f"refused by {connect.peer.node_id}", 0.0)
        core.tick(100.0)
    assert tried == [M1, M1, M1, M2, M1, M2, M1, M2]
    assert core.last_error == "refused by m1", "a node that never was a manager explains nothing"
    core.on_session(core.epoch, update(), 100.0)
    core.on_lost(core.epoch, "gone", 101.0)
    core.tick(200.0)
    assert core.peer == M1


def test_a_suggested_node_is_tried_next_and_soon() -> None:
    core = make()
    core.start(0.0)
    for _ in range(8):
        core.tick(100.0)
        core.on_lost(core.epoch, "refused", 0.0)
    core.suggest(M2, 0.0)
    core.tick(URGENT_BACKOFF)
    assert (core.phase, core.peer) == (SessionPhase.REGISTERING, M2)
    core.on_lost(core.epoch, "refused", 0.0)
    core.tick(100.0)
    assert core.peer == M1


def test_a_removed_node_seeks_no_other_manager() -> None:
    core = make()
    core.start(0.0)
    core.on_lost(core.epoch, "refused", 0.0, denial=Denial.REMOVED_NODE)
    assert core.take_outputs()[-1].is_removed
    core.set_candidates((M2,))
    for _ in range(12):
        core.suggest(M2, 0.0)
        core.tick(100.0)
        assert core.peer == M1
        core.on_lost(core.epoch, "refused", 0.0)
    core.tick(100.0)
    core.on_session(core.epoch, update(), 100.0)
    core.on_lost(core.epoch, "gone", 101.0)
    core.suggest(M2, 101.0)
    core.tick(200.0)
    assert core.peer == M2


def test_success_resets_the_backoff() -> None:
    core = make()
    core.start(0.0)
    for _ in range(5):
        core.on_lost(core.epoch, "refused", 0.0)
        core.tick(100.0)
    core.on_session(core.epoch, update(), 100.0)
    core.take_outputs()
    core.on_lost(core.epoch, "gone", 101.0)
    lost = next(output for output in core.take_outputs() if isinstance(output, SessionLost))
    assert lost.retry_within == pytest.approx(0.1)


def test_reconnect_sends_the_old_session_id_and_adopts_the_new_one() -> None:
    core = opened()
    core.on_lost(core.epoch, "gone", 1.0)
    core.tick(2.0)
    assert Connect(epoch=2, peer=M1) in core.take_outputs()
    assert core.session_id == "s1"
    core.on_session(2, update("s2"), 2.0)
    assert core.session_id == "s2"


def test_input_of_an_earlier_connection_is_ignored() -> None:
    core = opened()
    old = core.epoch
    core.on_lost(old, "gone", 1.0)
    core.tick(2.0)
    core.take_outputs()
    core.on_session(old, update("evil"), 2.0)
    core.on_lost(old, "again", 2.0)
    core.on_assignments(old, AssignmentsUpdate(complete=True, applies_to="", results_in="1"), 2.0)
    assert core.take_outputs() == [InputRejected(reason=f"connection {old} has ended")] * 3
    assert core.phase is SessionPhase.REGISTERING


def test_changed_session_id_ends_the_session() -> None:
    core = opened()
    core.on_session(core.epoch, update("other"), 1.0)
    assert kinds(core.take_outputs()) == [SessionLost]


def test_empty_manager_list_is_ignored() -> None:
    core = opened()
    core.on_session(core.epoch, update(managers=()), 1.0)
    assert InputRejected(reason="the list of managers is empty") in core.take_outputs()
    assert core.managers.peers == (M1,)


def test_manager_list_is_replaced() -> None:
    core = opened()
    core.on_session(core.epoch, update(managers=(WeightedPeer(peer=M2, weight=10),)), 1.0)
    assert ManagersChanged(peers=(M2,)) in core.take_outputs()


def test_repeated_message_causes_no_event() -> None:
    core = opened()
    core.on_session(core.epoch, update(), 1.0)
    assert core.take_outputs() == []


def test_new_status_and_version_of_the_node_cause_no_event() -> None:
    core = opened()
    node = replace(
        NODE, status=NodeStatus(state=NodeState.READY), meta=Meta(version=Version(index=9))
    )
    core.on_session(core.epoch, update(node=node), 1.0)
    assert core.take_outputs() == []


def test_complete_keys_replace_the_old_ones() -> None:
    core = opened()
    core.on_session(core.epoch, update(keys=keys(20)[:5]), 1.0)
    assert [type(output) for output in core.take_outputs()] == [InputRejected]
    assert core.keys == keys()
    core.on_session(core.epoch, update(keys=keys(20)), 1.0)
    assert KeysChanged(keys=keys(20)) in core.take_outputs()


def test_new_root_is_reported_once() -> None:
    core = opened()
    core.on_session(core.epoch, update(root_ca=b"new root"), 1.0)
    core.on_session(core.epoch, update(root_ca=b"new root"), 1.0)
    assert core.take_outputs() == [RootOffered(root_pem=b"new root")]


def test_new_desired_role_demands_a_renewal() -> None:
    core = opened()
    node = replace(NODE, spec=NodeSpec(desired_role=NodeRole.MANAGER))
    core.on_session(core.epoch, update(node=node), 1.0)
    core.on_session(core.epoch, update(node=node), 1.0)
    demands = [each for each in core.take_outputs() if isinstance(each, RenewalDemanded)]
    assert demands == [RenewalDemanded(role=NodeRole.MANAGER)]


def test_state_rotate_demands_one_renewal() -> None:
    core = opened()
    rotate = replace(
        NODE, certificate=Certificate(status=IssuanceStatus(state=IssuanceState.ROTATE))
    )
    for node in (rotate, rotate, NODE, rotate):
        core.on_session(core.epoch, update(node=node), 1.0)
    demands = [each for each in core.take_outputs() if isinstance(each, RenewalDemanded)]
    assert len(demands) == 2


def test_state_rotate_with_a_new_csr_demands_another_renewal() -> None:
    """The message between the two demands may be missing."""
    core = opened()
    asked = [
        replace(
            NODE,
            certificate=Certificate(csr=csr, status=IssuanceStatus(state=IssuanceState.ROTATE)),
        )
        for csr in (b"first", b"second")
    ]
    for node in (asked[0], asked[0], asked[1], asked[1]):
        core.on_session(core.epoch, update(node=node), 1.0)
    demands = [each for each in core.take_outputs() if isinstance(each, RenewalDemanded)]
    assert len(demands) == 2


def test_restart_registers_at_once_and_keeps_the_managers_weight() -> None:
    core = opened()
    weight = core.managers.weight(M1)
    core.restart(5.0)
    assert core.take_outputs() == [
        Connect(epoch=2, peer=M1),
    ]
    assert core.managers.weight(M1) == weight


def test_close_is_final() -> None:
    core = opened()
    core.close()
    core.tick(1000.0)
    core.on_session(1, update(), 1000.0)
    assert core.phase is SessionPhase.CLOSED
    assert core.deadline() is None


def test_waits_without_managers() -> None:
    core = SessionCore(
        node_id="n1",
        role=NodeRole.WORKER,
        managers=[],
        root_pem=b"root",
        rng=random.Random(1),
    )
    core.start(0.0)
    assert core.phase is SessionPhase.WAITING
    assert core.last_error.startswith("no manager is known: run 'swarm node reconnect")


class TestAssignments:
    def complete(self, *tasks: Task, results_in: str = "1") -> AssignmentsUpdate:
        return AssignmentsUpdate(
            complete=True,
            applies_to="",
            results_in=results_in,
            tasks={each.id: each for each in tasks},
        )

    def test_complete_list_and_changes(self) -> None:
        core = opened()
        core.on_assignments(core.epoch, self.complete(task("t1"), task("t2")), 1.0)
        assert kinds(core.take_outputs()) == [TaskAssigned, TaskAssigned, AssignmentsComplete]
        core.on_assignments(
            core.epoch,
            AssignmentsUpdate(complete=False, applies_to="1", results_in="2", tasks={"t1": None}),
            1.0,
        )
        assert core.take_outputs() == [TaskRemoved(task_id="t1")]
        assert set(core.assignments.tasks) == {"t2"}

    def test_a_gap_ends_the_session(self) -> None:
        core = opened()
        core.on_assignments(core.epoch, self.complete(), 1.0)
        core.take_outputs()
        core.on_assignments(
            core.epoch, AssignmentsUpdate(complete=False, applies_to="7", results_in="8"), 1.0
        )
        assert kinds(core.take_outputs()) == [SessionLost]

    def test_changes_without_a_complete_list_end_the_session(self) -> None:
        core = opened()
        core.on_assignments(
            core.epoch, AssignmentsUpdate(complete=False, applies_to="", results_in="1"), 1.0
        )
        assert core.phase is SessionPhase.WAITING

    def test_complete_list_of_a_new_session_keeps_known_tasks(self) -> None:
        core = opened()
        core.on_assignments(core.epoch, self.complete(task("t1"), task("t2")), 1.0)
        core.on_lost(core.epoch, "gone", 2.0)
        core.tick(3.0)
        core.on_session(core.epoch, update(), 3.0)
        core.take_outputs()
        core.on_assignments(core.epoch, self.complete(task("t2")), 3.0)
        assert core.take_outputs() == [TaskRemoved(task_id="t1"), AssignmentsComplete()]

    def test_status_only_changes_are_ignored(self) -> None:
        core = opened()
        core.on_assignments(core.epoch, self.complete(task("t1")), 1.0)
        core.take_outputs()
        running = task("t1", status=TaskStatus(state=TaskState.RUNNING))
        core.on_assignments(core.epoch, self.complete(running), 1.0)
        assert core.take_outputs() == [AssignmentsComplete()]

    def test_desired_state_never_decreases(self) -> None:
        core = opened()
        core.on_assignments(
            core.epoch, self.complete(task("t1", desired_state=TaskState.SHUTDOWN)), 1.0
        )
        core.take_outputs()
        core.on_assignments(core.epoch, self.complete(task("t1")), 1.0)
        assert InputRejected(reason="the desired state of task t1 went back") in core.take_outputs()
        assert core.assignments.tasks["t1"].desired_state is TaskState.SHUTDOWN

    def test_task_of_another_node_is_rejected(self) -> None:
        core = opened()
        core.on_assignments(core.epoch, self.complete(task("t1", node_id="n2")), 1.0)
        assert InputRejected(reason="task t1 belongs to another node") in core.take_outputs()
        assert not core.assignments.tasks


class TestReports:
    RUNNING = TaskStatus(state=TaskState.RUNNING)
    COMPLETE = TaskStatus(state=TaskState.COMPLETE)

    def reports(self, core: SessionCore) -> list[tuple[tuple[str, TaskStatus], ...]]:
        return [each.statuses for each in core.take_outputs() if isinstance(each, SendStatuses)]

    def test_one_status_call_at_a_time(self) -> None:
        core = opened()
        core.report("t1", self.RUNNING)
        core.report("t1", self.COMPLETE)
        assert self.reports(core) == [(("t1", self.RUNNING),)]
        core.on_reported(core.epoch)
        assert self.reports(core) == [(("t1", self.COMPLETE),)]
        core.on_reported(core.epoch)
        assert self.reports(core) == []

    def test_reported_states_never_decrease(self) -> None:
        core = opened()
        core.report("t1", self.COMPLETE)
        core.on_reported(core.epoch)
        core.take_outputs()
        core.report("t1", self.RUNNING)
        assert self.reports(core) == []

    def test_all_statuses_are_sent_again_after_a_registration(self) -> None:
        core = opened()
        core.report("t1", self.RUNNING)
        core.report("t2", self.RUNNING)
        core.on_reported(core.epoch)
        core.on_reported(core.epoch)
        core.on_lost(core.epoch, "gone", 1.0)
        core.report("t3", self.RUNNING)
        core.tick(2.0)
        core.take_outputs()
        core.on_session(core.epoch, update(), 2.0)
        (sent,) = self.reports(core)
        assert [task_id for task_id, _ in sent] == ["t1", "t2", "t3"]

    def test_removed_task_is_no_longer_reported(self) -> None:
        core = opened()
        core.on_assignments(
            core.epoch,
            AssignmentsUpdate(
                complete=True,
                applies_to="",
                results_in="1",
                tasks={"t1": task()},
            ),
            1.0,
        )
        core.report("t1", self.RUNNING)
        core.on_assignments(
            core.epoch,
            AssignmentsUpdate(complete=False, applies_to="1", results_in="2", tasks={"t1": None}),
            1.0,
        )
        core.on_lost(core.epoch, "gone", 2.0)
        core.tick(4.0)
        core.take_outputs()
        core.on_session(core.epoch, update(), 4.0)
        assert self.reports(core) == []

    @pytest.mark.parametrize("cause", ["time", "a task ends", "few are left"])
    def test_progress_is_collected_while_many_tasks_start(self, cause) -> None:
        core = opened()
        for index in range(MANY_STARTING + 1):
            core.report(f"t{index}", TaskStatus(state=TaskState.STARTING))
        core.take_outputs()
        core.on_reported(core.epoch)
        core.tick(1.0)
        core.report("t0", self.RUNNING)
        core.tick(1.1)
        assert (self.reports(core), core.deadline()) == ([], 1.0 + STATUS_DELAY)
        if cause == "time":
            core.tick(core.deadline())
        elif cause == "a task ends":
            core.report("t0", self.COMPLETE)
        else:
            core.report("t1", self.RUNNING)
        (sent,) = self.reports(core)
        assert len(sent) == MANY_STARTING + 1

    @pytest.mark.parametrize(
        ("desired", "first_sent"),
        [(TaskState.RUNNING, TaskState.STARTING), (TaskState.READY, TaskState.READY)],
    )
    def test_a_quick_preparation_takes_one_request(self, desired, first_sent) -> None:
        core = opened()
        tasks = {"t1": task(desired_state=desired)}
        assigned = AssignmentsUpdate(complete=True, applies_to="", results_in="1", tasks=tasks)
        core.on_assignments(core.epoch, assigned, 1.0)
        for state in (TaskState.ACCEPTED, TaskState.PREPARING, TaskState.READY, TaskState.STARTING):
            core.report("t1", TaskStatus(state=state))
            core.tick(1.0)
        assert self.reports(core) == [(("t1", TaskStatus(state=first_sent)),)]

    def test_a_slow_preparation_is_reported(self) -> None:
        core = opened()
        preparing = TaskStatus(state=TaskState.PREPARING)
        core.report("t1", preparing)
        core.tick(1.0)
        assert (self.reports(core), core.deadline()) == ([], 1.0 + STATUS_DELAY)
        core.tick(core.deadline())
        assert self.reports(core) == [(("t1", preparing),)]

    def test_statuses_are_sent_in_batches(self) -> None:
        core = opened()
        core.report("first", self.RUNNING)
        for index in range(100):
            core.report(f"t{index}", self.RUNNING)
        core.take_outputs()
        core.on_reported(core.epoch)
        (sent,) = self.reports(core)
        assert len(sent) == STATUS_BATCH


@pytest.mark.parametrize(
    ("wrong", "problem"),
    [
        (keys()[:5], "2 keys of networking:ipsec"),
        (keys() + keys(40)[:1], "4 keys of networking:gossip"),
        ((replace(keys()[0], key=b"short"), *keys()[1:]), "5 bytes"),
        ((replace(keys()[0], subsystem="x"), *keys()[1:]), "unknown subsystem"),
        ((replace(keys()[0], lamport_time=2), *keys()[1:]), "one lamport time"),
    ],
)
def test_key_list_that_docker_engines_reject_is_rejected(
    wrong: tuple[EncryptionKey, ...], problem: str
) -> None:
    assert problem in (find_key_problem(wrong) or "")
    assert find_key_problem(keys()) is None


@pytest.mark.parametrize(
    ("is_cut_off", "seconds", "is_prompt"), [(True, 4, True), (True, 0, False), (False, 4, False)]
)
def test_waiting_for_a_silent_host_replaces_the_backoff(
    is_cut_off: bool, seconds: int, is_prompt: bool
) -> None:
    core, now = make(), 0.0
    core.start(now)
    for _ in range(10):
        core.on_lost(core.epoch, "no answer", now + seconds, is_cut_off=is_cut_off)
        lost = core.take_outputs()[-1]
        now = core.deadline() or 0
        core.tick(now)
    assert isinstance(lost, SessionLost)
    assert (lost.retry_within < 1) is is_prompt


def test_registrations_get_more_time_until_one_succeeds() -> None:
    core = make()
    now = 0.0
    core.start(now)
    limits = []
    for _ in range(7):
        limits.append(core.deadline() - now)
        core.tick(core.deadline())
        now = core.deadline()
        core.tick(now)
    assert limits == pytest.approx([5, 5, 5, 10, 20, 40, 40])

    core.tick(now + 30)
    core.on_session(core.epoch, update(), now + 30)
    assert core.phase is SessionPhase.ACTIVE
    assert core.answer_timeout == 40.0
    for _ in range(15):  # the manager answers quickly again
        core.on_answer(0.01)
    core.restart(1000.0)
    assert core.deadline() == 1005.0


def test_a_manager_that_has_just_accepted_the_connection_gets_more_time() -> None:
    core = make()
    core.start(0.0)
    core.on_connected(core.epoch - 1)
    assert core.deadline() == 5.0
    core.on_connected(core.epoch)
    assert core.deadline() == 20.0

    core.on_session(core.epoch, update(), 0.0)
    core.restart(100.0, keep_connection=True)
    core.on_connected(core.epoch)
    assert core.deadline() == 105.0, "an old connection is no sign of life"


def test_trying_another_node_does_not_delay_the_next_attempt_at_a_manager() -> None:
    core = make()
    core.set_candidates((M2,))
    core.start(0.0)
    pauses = {}
    for _ in range(12):
        core.on_lost(core.epoch, "refused", 0.0)
        lost = core.take_outputs()[-1]
        pauses[lost.peer] = lost.retry_within
        core.tick(100.0)
    assert pauses == {M1: 8.0, M2: URGENT_BACKOFF}


@pytest.mark.parametrize("period", [1.0, 5.0, 20.0])
def test_slow_answers_never_make_a_node_ask_other_managers_too_late(period: float) -> None:
    core = make()
    core.start(0.0)
    core.on_session(core.epoch, update(), 0.0)
    core.on_answer(30.0)
    core.on_heartbeat(core.epoch, period, 0.0)
    assert core.deadline() == period
    for now in (period, 1.5 * period):
        assert now + core.asking_delay(now) == 2 * period
    assert core.asking_delay(10 * period) == period, "hurrying no longer helps"


def test_a_manager_that_has_just_failed_is_asked_last() -> None:
    peers = [M1, M2, Peer(node_id="m3", addr="192.0.2.3:2377")]
    core = SessionCore(
        node_id="n1", role=NodeRole.WORKER, managers=peers, root_pem=b"", rng=random.Random(1)
    )
    core.start(0.0)
    failed = core.peer
    core.on_lost(core.epoch, "no answer", 1.0)
    core.suggest(core.other_managers()[0], 1.0)
    core.tick(2.0)
    assert {core.other_managers()[-1] for _ in range(20)} == {failed}
