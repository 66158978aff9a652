"""What users and faults do in a simulation of the scheduler."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from manager.cluster.services import roll_back_service
from support.managers.scheduling.agents import Worker
from support.managers.scheduling.checks import CONSTRAINTS, Checker
from support.managers.scheduling.runs import LIMIT, OFTEN, RARELY
from support.managers.scheduling.services import (
    constrained,
    constraints_of,
    labelled,
    scaled,
    with_token,
)
from support.managers.scheduling.simulated_swarm import running_world
from swarm.contract import SCHEDULE_LABEL, STICKY_LABEL, TIMEOUT_LABEL
from swarm.model import NodeAvailability, TaskState

ACTIONS = 7
MODES = ("replicated",) * 5 + ("global",) * 3 + ("job", "global job")
FAULTY = (
    *("slow", "rejected", "fails unstarted", "only on n2", "finishes"),
    *("crashes", "crashes later", "exits", "first crashes"),
    *("aborts", "listens late", "listens late and crashes", "never healthy"),
)
FAILING_UPDATES = (
    ("good", "only on n2", "any"),
    ("finishes", "finishes", "none"),  # as swarm-cronjob starts a job
    ("good", "finishes", "on_failure"),
    ("finishes", "fails to start", "none"),
)
"""The old behaviour, the new one, and the restart condition."""
PAUSES = (0, 0.03, 0.3, 1, 1, 3, 6, 20)
"""Seconds between two actions."""


def simulate(seed, checker=Checker):
    """Run a seed, and raise an AssertionError if a rule is broken."""
    with running_world(
        seed, nodes=2 + seed % 2, history=(1, 2, 5)[seed % 3], checker=checker
    ) as world:
        user = User(world, has_extensions=seed % 10 in {1, 2, 3, 4, 6})
        world.latency = world.rng.choice((0, 0, 40))
        if seed % 7 == 3:
            world.agents.workers = {"n2": Worker.DOCKER}
        if user.has_extensions:
            world.put_config("settings", b"0")
        if seed % 20 == 10:
            user.finish_unseen("a")
        elif seed % 20 == 14:
            user.drain_all("a")
        elif seed % 10 in {1, 2}:
            user.maintain("a")
        elif seed % 10 == 3:
            user.schedule("a")
        elif seed % 10 in {5, 7}:
            user.keep_data("a")
        elif seed % 10 == 8:
            user.lose_nodes("a")
        elif seed % 20 == 6:
            user.fail_update("a", *FAILING_UPDATES[seed // 20 % len(FAILING_UPDATES)])
        else:
            user.create("a")
        if seed % 4 == 0:
            user.create("b")
        world.run(world.rng.choice((0.2, 3, 3)))
        for _ in range(ACTIONS):
            user.act()
            world.run(world.rng.choice(user.pauses))
            world.checker.waits.check_explained()
            world.checker.versions.check_reported()
            world.checker.moves.check_drains_end()
        if seed % 8 == 0:
            world.remove("b")
        world.agents.is_calm = True
        for node_id in sorted(world.agents.cut_off - world.left):
            world.reconnect(node_id)
        if seed % 10 == 3:
            world.update("a", lambda spec: labelled(spec, {SCHEDULE_LABEL: RARELY}))
        if world.left:
            world.run(120)
            for node_id in sorted(world.left):
                world.give_up(node_id)
            world.run(5)
            world.checker.last_action = world.now()
            world.follow_advice()
        world.run(600)
        world.checker.check_converged()
        return world


class User:
    """Deploys services, and causes faults.

    With ``has_extensions``, also uses what Docker does not have.
    """

    def __init__(self, world, *, has_extensions):
        self.has_extensions = has_extensions
        self._world = world
        self._choice = world.rng.choice
        self._modes = {}
        self._volume = ""
        self.pauses = PAUSES
        extensions = (
            self._stick,
            self._release,
            *[self._rebalance] * 3,
            *[self._change_config] * 3,
            self._availability,
            self._connection,
        )
        self._actions = (
            *[self._update] * 5,
            *[self._scale, self._availability, self._crash, self._leader] * 2,
            *(self._roll_back, self._resume, self._token, self._constrain, self._label),
            *(self._connection, self._absence, self._lost_answer),
            *(extensions if has_extensions else ()),
        )

    def create(self, name):
        self._modes[name] = self._choice(MODES)
        constraints = self._choice(((), (), ("node.labels.ok==yes",)))
        spec = self._spec(name, self._choice((1, 2, 3)), constraints, faulty=0.2)
        if self.has_extensions and spec.replicated and self._choice((True, False, False)):
            spec = labelled(spec, {STICKY_LABEL: "true"})
        self._world.create(spec)

    def maintain(self, name):
        """Begin with a drain or a rebalance, which random actions rarely give something to do."""
        world, self._modes[name] = self._world, "replicated"
        for node in world.store.view.nodes.all()[1:]:
            world.set_availability(node.id, NodeAvailability.PAUSE)
        start_first = self._choice((True, True, False))
        replicas = self._choice((2, 3, 4))
        world.create(
            self._spec(name, replicas, (), 0.2, gpus=0, host_port=0, start_first=start_first)
        )
        world.run(2)
        world.checker.last_action = world.now()
        self._rebalance(name, "")
        if self._choice((True, False, False)):
            world.set_availability("n1", NodeAvailability.DRAIN)

    def drain_all(self, name):
        """Drain the node that has all replicas, whose replacements may not work."""
        world, self._modes[name] = self._world, "replicated"
        others = [node.id for node in world.store.view.nodes.all()[1:]]
        for node_id in others:
            world.set_availability(node_id, NodeAvailability.PAUSE)
        spec = self._spec(name, self._choice((2, 3, 4)), (), faulty=0, gpus=0, host_port=0)
        world.create(spec)
        world.run(3)
        behaviour = self._choice(
            ("good", "slow", "listens late", self._choice(FAULTY)) * 2 + FAULTY
        )
        number = spec.task.force_update
        world.revisions[number] = replace(world.revisions[number], behaviour=behaviour)
        world.checker.last_action = world.now()
        for node_id in others:
            world.set_availability(node_id, NodeAvailability.ACTIVE)
        world.set_availability("n1", NodeAvailability.DRAIN)
        world.run(self._choice((1, 80, 80)))
        world.checker.moves.check_drains_end()

    def finish_unseen(self, name):
        """Let tasks end while their node is cut off, or its engine hangs."""
        world, self._modes[name] = self._world, self._choice(("replicated", "replicated", "global"))
        constraints = self._choice(((), *[("node.labels.ok==yes",)] * 3))
        for node in world.store.view.nodes:
            world.set_label(node.id, "yes" if node.id == "n2" else "no")
        condition = self._choice(("on_failure", "on_failure", "any"))
        world.create(self._spec(name, self._choice((1, 2)), constraints, 0, condition=condition))
        world.run(3)
        world.checker.last_action = world.now()
        self._choice((world.cut_off, world.hang_engine))("n2")
        for container in list(world.agents.containers.values()):
            if container.task.node_id == "n2":
                ends = TaskState.COMPLETE, TaskState.COMPLETE, TaskState.FAILED
                world.agents.end(container, self._choice(ends))
        world.run(self._choice((3, 8, 40)))
        world.checker.last_action = world.now()
        world.announce_return("n2")
        world.run(self._choice((0, 0.02, 2)))
        world.reconnect("n2")
        world.run(10)

    def schedule(self, name):
        self._modes[name], self._volume = self._choice(("job", "global job")), "data"
        spec = self._spec(name, self._choice((1, 2, 3)), (), faulty=0.3)
        labels = {SCHEDULE_LABEL: OFTEN} | self._choice(({}, {TIMEOUT_LABEL: f"{LIMIT}s"}))
        if spec.replicated_job and self._choice((True, False)):
            labels[STICKY_LABEL] = "true"
        self._world.create(labelled(spec, labels))
        self._actions += (self._leader, self._lost_answer, self._token) * 2

    def fail_update(self, name, old, new, condition):
        """Begin with an update that pauses, and leave it alone, which random actions rarely do."""
        world, self._modes[name] = self._world, self._choice(("replicated",) * 3 + ("global",))
        replicas = 8 if old == new else 3  # More than can begin while a short program runs.
        spec = partial(self._spec, name, replicas, (), 0, condition=condition, gpus=0, host_port=0)
        world.create(spec(behaviour=old))
        world.run(5)
        failing = spec(behaviour=new, action="pause", ratio=0, update_delay=0, parallelism=1)
        world.checker.last_action = world.now()
        world.update(name, lambda _: failing)
        world.run(70)
        world.checker.versions.check_at_rest()

    def keep_data(self, name):
        """Run a database, usually sticky, through drains, rejoins and redeployments."""
        self._modes[name], self._volume = "replicated", "data"
        spec = self._spec(name, self._choice((1, 1, 2)), (), faulty=0.3)
        sticky = self._choice(("true", "true", None, "false"))
        self._world.create(labelled(spec, {STICKY_LABEL: sticky} if sticky else {}))
        self._actions += (self._rejoin, self._redeploy, self._connection) * 3
        self._actions += (self._stick, self._availability, self._release, self._advice) * 2

    def lose_nodes(self, name):
        """Update a service while busy nodes go away for long times, and come back."""
        world, self._modes[name] = self._world, self._choice(("replicated", "replicated", "global"))
        constraints = self._choice(((), ("Node.ID!=n1",), ("Node.ID!=n1",)))
        world.create(self._spec(name, self._choice((2, 3, 4)), constraints, faulty=0.1))
        for node in world.store.view.nodes:
            world.keep_busy(node.id)
        self._actions = (self._update, self._connection, self._absence) * 4 + self._actions[5:]
        self.pauses = (*PAUSES, 6, 20, 50, 90)
        steps = self._choice(((self._connection,) * 2, (self._absence,) * 2, (self._absence,)))
        for step in (*steps, self._update):
            world.run(8)
            world.checker.last_action = world.now()
            step(name, "n2")
        world.run(self._choice((1, 90)))
        world.checker.waits.check_explained()

    def act(self):
        action = self._choice(self._actions)
        self._world.checker.counts[f"fault {action.__name__[1:].replace('_', ' ')}"] += 1
        self._world.checker.last_action = self._world.now()
        nodes = [
            node.id for node in self._world.store.view.nodes if node.id not in self._world.left
        ]
        if nodes:  # else all are joining again
            action(self._choice(list(self._modes)), self._choice(nodes))

    def _spec(self, name, replicas, constraints, faulty, **fixed):
        choice = self._choice
        settings = {
            "behaviour": choice(FAULTY) if self._world.rng.random() < faulty else "good",
            "condition": choice(("any", "any", "any", "on_failure", "none")),
            "delay": choice((2, 5, 5)),
            "attempts": choice((0, 0, 1, 3)),
            "window": choice((0, 0, 8)),
            "gpus": choice((0, 0, 0, 1)),
            "host_port": choice((0,) * 7 + (8080,)),
            "parallelism": choice((1, 1, 2, 0)),
            "update_delay": choice((0, 0, 4, 20)),
            "monitor": choice((1, 5)),
            "action": choice(("pause", "rollback", "rollback", "continue")),
            "ratio": choice((0, 0, 0.4)),
            "start_first": choice((False, False, True)),
            "volume": self._volume,
        }
        return self._world.spec(name, self._modes[name], replicas, constraints, **settings | fixed)

    def _update(self, name, _):
        new = self._spec(name, 3, (), faulty=0.45)
        self._world.update(
            name,
            lambda old: replace(
                constrained(new, constraints_of(old.task)),
                replicated=old.replicated,
                annotations=old.annotations,
            ),
        )

    def _scale(self, name, _):
        if self._modes[name] == "replicated":
            replicas = self._choice((0, 1, 1, 2, 3, 4))
            self._world.update(name, lambda spec: scaled(spec, replicas))

    def _roll_back(self, name, _):
        self._world.write(lambda tx: roll_back_service(tx, tx.services.resolve(name)))

    def _resume(self, name, _):
        self._world.update(name, lambda spec: spec)

    def _token(self, name, _):
        token = str(self._world.now())
        self._world.update(name, lambda spec: with_token(spec, token))

    def _constrain(self, name, _):
        constraint = self._choice(sorted(CONSTRAINTS))
        self._world.update(name, lambda spec: constrained(spec, [constraint]))

    def _stick(self, name, _):
        if self._modes[name] == "replicated":
            labels = {STICKY_LABEL: self._choice(("true", "true", "false"))}
            self._world.update(name, lambda spec: labelled(spec, labels))

    def _change_config(self, *_):
        self._world.put_config("settings", self._choice((b"0", b"1", b"2", b"3")))

    def _rebalance(self, name, _):
        """Bring back all nodes first, so that there is often something to move."""
        for node in self._world.store.view.nodes:
            self._world.set_availability(node.id, NodeAvailability.ACTIVE)
        self._world.rebalance(name)

    def _release(self, name, node_id):
        target, force = self._choice(("", node_id)), self._choice((False, True))
        self._world.release(name, self._choice((1, 2)), target, force=force)

    def _rejoin(self, _, node_id):
        self._world.rejoin(node_id)

    def _redeploy(self, name, _):
        self._world.redeploy(name)

    def _advice(self, *_):
        self._world.run(2)  # the messages may not reflect the last action yet
        self._world.checker.last_action = self._world.now()
        self._world.follow_advice()

    def _label(self, _, node_id):
        self._world.set_label(node_id, self._choice(("yes", "no", "no")))

    def _availability(self, _, node_id):
        current = self._world.store.view.nodes.require(node_id).spec.availability
        away = self._choice(
            (NodeAvailability.DRAIN, NodeAvailability.DRAIN, NodeAvailability.PAUSE)
        )
        self._world.set_availability(node_id, NodeAvailability.ACTIVE if current else away)

    def _connection(self, _, node_id):
        if node_id in self._world.agents.cut_off:
            self._world.reconnect(node_id)
        else:
            self._world.cut_off(node_id)

    def _absence(self, _, node_id):
        world = self._world
        if node_id in world.agents.cut_off:
            world.reconnect(node_id)
        else:
            stop = partial(world.stop_daemon, grace=self._choice((15, 300)))
            self._choice((stop, stop, world.impair, world.lose_with_others))(node_id)

    def _crash(self, *_):
        running = [it for it in self._world.agents.containers.values() if it.runs]
        if running:
            self._world.agents.end(self._choice(running))

    def _leader(self, *_):
        self._world.change_leader()

    def _lost_answer(self, *_):
        self._world.loses_answer = True
