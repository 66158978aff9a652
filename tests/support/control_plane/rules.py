"""What must hold in the joint simulation. The bounds are in seconds.

They are promises to users, and so do not derive from the product's own timeouts.
"""

import math
from collections import defaultdict

from support.control_plane.kernel import Router
from swarm.model import Node, NodeState, Service, Task, TaskState, UpdateState
from swarm.specs import update_config_of

NETWORK = "blue"

TAKEOVER = 15
"""From when one of several managers is stuck until a change succeeds through another."""
CHANGES = 15
"""From the end of all faults until a change succeeds."""
SCHEDULING = 1
"""From then until the scheduler has acted on it."""
NODES = 30
"""From the end of all faults until every node is ready and has run a new task."""
ENDPOINTS = 75
"""From the end of all faults until each node knows exactly the endpoints that serve."""
STOPPED_ENDPOINTS = 10
"""From the end of a short outage until the tasks of a stopped daemon are reachable again."""
LEASE = 65
"""From a daemon's stop until its tasks run elsewhere: the lease and their grace period, plus 10."""
EXIT = 20
"""From the exit of a task until the managers know of it, while the kernel hangs."""
EXIT_AT_START = 25
"""The same, if the daemon has just started and its networks cannot."""
REPLACEMENT = 30
"""From then until every replica runs, including those that were to start on that node."""
WITHOUT_DRIVER = 45
"""How much later an exit is known while dockerd keeps calling a driver that does not listen."""
RETRY = 35
"""From the repair of a kernel until a daemon whose networks kept failing has started them."""
STOP = 35
"""From SIGTERM until the daemon has exited, whatever hangs."""
WITHDRAWAL = 1
"""From the start of gossip until a daemon has withdrawn the outdated entries of its last run."""
CATCHING_UP = 3
"""From the start of a daemon until it avoids the other nodes' tasks that have ended meanwhile."""
DETECTION = 30
"""From the exit of a daemon until gossip has told all nodes."""
UNLISTING = 15
"""From the end of a task on a node that does not gossip until the other nodes avoid it."""
BUSY_ENGINE = 69
"""From when an engine hangs on a task's container until its replacement runs, as on Docker."""
REASON = 35
"""From then until the status of a task that has to wait names the container."""
BACKEND = 10
"""From when a restarted container, or its replacement, is healthy until every node uses it."""
QUICK_RESTART = 10
"""How long the mounts and unmounts of a restart may take, without the task being replaced."""
UNREPORTED_EXIT = 30
"""From an exit that the engine does not report until the managers know that the task has ended."""
QUIET = 7
"""How long the endpoints are watched once they are right. No announcement is delayed so long."""
MAX_ELECTIONS = 6
"""While disks are merely slow."""

NO_TAKEOVER = "the healthy managers do not take over"
NO_CHANGES = "changes do not resume"
SCHEDULER_SLEEPS = "the scheduler does not resume"
HEALTHY_DOWN = "a healthy node is down"
HEALTHY_STOPPED = "a healthy node loses a task"
ENDLESS_ELECTIONS = "slow disks cause endless elections"
ENDLESS_WAIT = "a wait for a node does not end"
STOPPED_IN_VAIN = "a keeper stops a task that has no prepared replacement"
SIGNALLED_TWICE = "a keeper signals a task that is already stopping"
SERVES_TWICE = "a replica serves twice"
UNREACHABLE = "a healthy task is unreachable, or another one is still in use"
DEAD_BACKEND = "clients do not use exactly the replica that is left"
UNHEALTHY = "an unhealthy task keeps serving"
RETURNS = "a withdrawn task returns"
HIDDEN_EXIT = "the exit of a task is not reported"
STUCK_START = "a replica waits for a kernel that hangs"
HIDDEN_CRASH = "an update is completed, although its release has crashed"
UNNOTICED_CRASH = "an update does not fail, although its release has crashed"
OUTCOME_LOST = "a task is replaced without the exit code that its managers need"
RESTART_ENDS_TASK = "a quick restart of its container ends a task"
JOB_REPEATED = "a command that has succeeded runs again"
HELD_UP = "one container holds up another task"
SILENT_WAIT = "a task waits for its engine without saying so"
ENDLESS_STOP = "a daemon does not stop"


class Rules:
    """Sees every commit, and what the nodes really run.

    Attributes:
        excused: the nodes that may go down, because a fault has hit them or too many managers.
        reachable: the nodes whose hosts stay reachable, whatever happens to their daemons.
        drained, removed: the nodes that the user has drained or removed.
        scaled: the names of the services that the user has scaled.
        may_start_late: the IDs of tasks whose hanging start may end beside their replacement.
        restarted: the IDs of tasks whose slow restart by the user may do the same.
        returns: describes each withdrawn task that has returned.
        tasks: the last version of every task that has existed, by ID.
    """

    def __init__(self, world):
        self._world = world
        self.excused = set()
        self.reachable = set()
        self.drained, self.removed, self.scaled = set(), set(), set()
        self.may_start_late, self.restarted = set(), set()
        self.forbids_returns = False
        self.returns = []
        self.tasks = {}
        self._given_up = set()
        self._prepared = set()
        self._containers = {}
        self._by_address = {}
        self._unwanted_at = {}
        self._known, self._dropped = defaultdict(set), defaultdict(set)

    def _require(self, condition, rule):
        """Fail outside the product's code, which could catch the error."""

        def fail():
            raise AssertionError(rule)

        if not condition:
            self._world.after(0, fail)

    def changed(self, change):
        old, new = change.old, change.new
        if isinstance(new, Task):
            self.tasks[new.id] = new
            if TaskState.READY <= new.status.state <= TaskState.RUNNING:
                self._prepared.add(new.id)
            if new.desired_state > TaskState.RUNNING:
                self._unwanted_at.setdefault(new.id, self._world.clock.now)
        if isinstance(new, Node) and new.status.state is NodeState.DOWN:
            self._require(new.id in self.excused, f"{HEALTHY_DOWN}: {new.id}")
            self._given_up.add(new.id)
            self._world.checker.counts["nodes down"] += old.status.state is not NodeState.DOWN
        if isinstance(new, Service) and _is_updated(new) and not (old and _is_updated(old)):
            self._require_no_crash(new)
        is_task = isinstance(old, Task) and new is not None and old.job_iteration is None
        if (
            is_task
            and old.desired_state is new.status.state is TaskState.RUNNING < new.desired_state
        ):
            is_excused = new.node_id in self.excused or self._user_has_ended(new)
            self._require(is_excused, f"{HEALTHY_STOPPED}: {new.node_id}")
            self._world.checker.counts["tasks replaced"] += 1

    def _require_no_crash(self, service):
        """Require that no task of a completed update has crashed early in its monitoring period."""
        monitor_ms = update_config_of(service.spec, rollback=False).monitor / 1e6
        for container in self.starts_of(service.spec.annotations.name):
            task, run = container.task, container.runs[0]
            is_new = task.meta.created_at >= service.update_status.started_at
            is_early = run.ended_at <= run.started_at + monitor_ms - 1000 * UNREPORTED_EXIT
            is_hidden = is_new and is_early and run.has_crashed
            self._require(not is_hidden, f"{HIDDEN_CRASH}: {task.id}")

    def started(self, container):
        task = container.task
        self._containers[task.id] = container
        if task.networks:
            self._by_address[_address_of(task)] = task
            for dropped in self._dropped.values():
                dropped.discard(_address_of(task))
        for agent in self._world.agents:
            for other in agent.serving():
                is_twin = other.id != task.id and _slot_of(other) == _slot_of(task)
                is_excused = any(map(self.may_run_twice, (task.node_id, other.node_id)))
                is_excused = is_excused or task.id in self.may_start_late
                is_excused = is_excused or bool({task.id, other.id} & self.restarted)
                self._require(
                    is_excused or not is_twin, f"{SERVES_TWICE}: {other.node_id}, {task.node_id}"
                )

    def starts_of(self, name):
        """Return all containers of a service that have ever started, the oldest first."""
        started = self._containers.values()
        return [each for each in started if each.task.service_annotations.name == name]

    def may_run_twice(self, node_id):
        """Return whether a node was removed, or was down while it may have been out of reach."""
        if node_id in self.removed:
            return True
        return node_id in self._given_up and node_id not in self.reachable

    def _user_has_ended(self, task):
        is_scaled = task.service_annotations.name in self.scaled
        is_surplus = is_scaled and task.desired_state is TaskState.REMOVE
        return is_surplus or task.node_id in self.drained | self.removed

    def keeper_stops(self, container):
        """Require a prepared replacement, unless the user has ended the task."""
        task = self.tasks[container.task.id]
        has_replacement = any(
            _slot_of(other) == _slot_of(task) and other.meta.created_at > task.meta.created_at
            for other in map(self.tasks.get, self._prepared)
        )
        self._require(
            has_replacement or self._user_has_ended(task), f"{STOPPED_IN_VAIN}: {task.id}"
        )
        self._require(not container.run.is_signalled, f"{SIGNALLED_TWICE}: {task.id}")
        self._world.checker.counts["tasks stopped by keepers"] += 1

    def all_ready(self):
        return all(node.status.state is NodeState.READY for node in self._world.view.nodes)

    def tasks_settled(self):
        """Return whether every replica serves once, and the managers count exactly those."""
        view = self._world.view
        serving = [task for agent in self._world.agents for task in agent.serving()]
        counted = {task.id for task in view.tasks if task.status.state is TaskState.RUNNING}
        replicated = (service.spec.replicated for service in view.services)
        wanted = sum(mode.replicas for mode in replicated if mode)
        wanted += len(self._world.hosts) * sum(
            each.spec.global_ is not None for each in view.services
        )
        has_all = wanted == len(serving) == len(set(map(_slot_of, serving)))
        return has_all and not self._unfinished_jobs() and counted == {task.id for task in serving}

    def _unfinished_jobs(self):
        jobs = (task for task in self._world.view.tasks if task.job_iteration is not None)
        return [task for task in jobs if task.status.state <= TaskState.RUNNING]

    def are_reachable(self, node_id):
        """Return whether all other nodes can reach the tasks that count as running on a node."""
        tasks = self._world.view.tasks.by_node(node_id)
        counted = [
            task
            for task in tasks
            if task.networks and task.status.state is task.desired_state is TaskState.RUNNING
        ]
        others = (host for host in self._users() if host.name != node_id)
        return all(_reaches(host, task) for host in others for task in counted)

    def is_avoided(self, task, host):
        """Return whether a host does not balance to a task's address, or a new task has it."""
        address = _address_of(task)
        return address not in _router(host).backends() or self._by_address[address].id != task.id

    def endpoints_settled(self):
        return not self.wrong_endpoints()

    def wrong_endpoints(self):
        """Describe the backends, names and routes that differ from the running, healthy tasks."""
        agents = self._world.agents
        serving = {_address_of(task) for each in agents for task in each.healthy() if task.networks}
        return [
            f"{host} has {what} {sorted(found)}, not {sorted(serving)}"
            for host in self._users()
            for what, found in (
                ("backends", _router(host).backends()),
                ("names", _names(host)),
                ("routes", _router(host).routes(serving)),
            )
            if found != serving
        ]

    def _users(self):
        """Return the hosts that have a router for the network, or need one."""
        return [
            host
            for host in self._world.hosts.values()
            if host.kernel.routers or any(task.networks for task in host.agent.serving())
        ]

    def forbid_returns(self):
        """Record withdrawn tasks that return from now on. This rule holds while no link fails."""
        self.forbids_returns = True
        for host in self._world.hosts.values():
            self.backends_written(host)
            self.names_changed(host)

    def backends_written(self, host):
        if self.forbids_returns:
            self._compare(host, "backends", _router(host).backends())
            if NETWORK not in host.kernel.routers:
                self._compare(host, "names", set())

    def names_changed(self, host):
        if self.forbids_returns and host.agent.names is not None:
            self._compare(host, "names", _names(host))

    def _compare(self, host, what, addresses):
        """Require that no task returns to a node that has dropped it.

        While its own daemon is away, it may return as a last resort. A node that has left the
        network remembers nothing, and a restarted daemon forgets what the leader's list withdrew.
        """
        if NETWORK not in host.kernel.routers:
            self._known.pop((host, what), None)
            self._dropped.pop((host, what), None)
            return
        known, dropped = self._known[host, what], self._dropped[host, what]
        for address in sorted((addresses - known) & dropped):
            task = self._by_address[address]
            unlisted_at = self._world.journal.unlisted_at.get((host.name, task.id), math.inf)
            if unlisted_at < host.agent.started_at:
                continue
            if self._is_withdrawn(task) and not host.agent.is_silent(address):
                self._world.journal.info("RETURNS", task=task.id, to=what, of=host)
                self.returns.append(f"{task.id} to the {what} of {host}")
        dropped |= known - addresses
        self._known[host, what] = addresses

    def _is_withdrawn(self, task):
        """Return whether a task had ended, failed or been replaced before its daemon started.

        That daemon has never had a reason to announce it. Nor has one that is long gone. But
        one that dies before it can withdraw the task seems to confirm it, until gossip notices.
        """
        agent = self._world.hosts[task.node_id].agent
        if (
            self._world.clock.now < agent.interrupted_at + 1000 * DETECTION
            and not agent.is_gossiping
        ):
            return False
        run = self._containers[task.id].run
        obsolete_at = min(run.ended_at, run.unhealthy_at, self._unwanted_at.get(task.id, math.inf))
        is_long_gone = not agent.up and self._world.clock.now > agent.exited_at + 1000 * DETECTION
        return obsolete_at < (math.inf if is_long_gone else agent.started_at)


def _is_updated(service):
    status = service.update_status
    return status is not None and status.state is UpdateState.COMPLETED


def _address_of(task):
    return task.networks[0].addresses[0].partition("/")[0]


def _router(host):
    return host.kernel.routers.get(NETWORK) or Router()


def _reaches(host, task):
    name = f"{task.service_annotations.name}.{task.slot}.{task.id}"
    has_name = host.agent.names and host.agent.names.lookup([NETWORK], name, "A")
    return has_name and _address_of(task) in _router(host).routes({_address_of(task)})


def _names(host):
    """Return the addresses that ``tasks.SERVICE`` resolves to on a host, for all services."""
    table, services = host.agent.names, host.agent.world.view.services
    names = (
        f"tasks.{service.spec.annotations.name}"
        for service in services
        if service.spec.task.networks
    )
    answers = (table.lookup([NETWORK], name, "A") for name in names if table)
    return {str(address) for answer in answers for address in answer or ()}


def _slot_of(task):
    return task.service_id, task.slot or task.node_id
