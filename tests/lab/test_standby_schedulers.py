"""Two example schedulers share a service while they and the leader fail.

One is the Node.js example, and the other ``spread.py``, so every fault hits both implementations.
"""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import sys
import time

import pytest
from support import node_scheduler
from support.lab.asking import EXAMPLE
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.lab.majority import leader_of
from support.lab.releases import LAST, Release, downgrade, upgrade
from support.waiting import eventually

from swarm.api.overswarm.v1 import scheduler_pb2 as pb
from swarm.errors import ConflictError, SwarmError, UnimplementedError
from swarm.model import TaskState
from swarmctl.lab.faults import Partition

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.release, pytest.mark.timeout(1500)]

WITHOUT_CONDITIONS = "e59a49f5"  # 0.6.0
MANAGERS = ("m1", "m2", "m3")
SLOTS = [1, 2, 3]
LEADER_FAULTS = ("kill", "partition", "pause")
HOLDER_FAULTS = ("pause", "kill", "pause", "kill", "partition", "partition")
"""The lease changes hands in each round, and returns after a pause."""
CHANGES = ("placed slot", "placed 1", "placed 2", "placed 3", "released")
"""What the examples print after a change."""
SERVICE = ("--name=web", "--replicas=3", "--label=overswarm.scheduler=web", "--", "sleep", "9000")

OBSERVER = """
import asyncio, json, pathlib, sys
from swarm.model import NodeState, TaskState
from swarm.scheduler import ClusterState, connect, load_credentials, load_managers

async def main(folder):
    cluster = ClusterState()
    managers, credentials = load_managers(folder), load_credentials(folder)
    async with connect(managers, credentials, directory=folder / "s") as client:
        async for update in client.watch():
            cluster.apply(update)
            live = {}
            for task in cluster.tasks.values():
                is_down = cluster.nodes[task.node_id].status.state is NodeState.DOWN
                is_abandoned = is_down and task.desired_state > TaskState.RUNNING
                if task.status.state <= TaskState.RUNNING and not is_abandoned:
                    live[task.id] = task.slot
            if update.version:
                print(json.dumps(live), flush=True)

asyncio.run(main(pathlib.Path(sys.argv[1])))
"""
"""Prints the slots of the live tasks after every commit."""


class Program:
    """A program with a certificate, on a host of its own."""

    def __init__(self, cluster, folder, *command):
        self.host = folder.name
        self.certificate = folder / "cert.pem"
        self._log = folder / "log"
        cluster.lab.add_bare(self.host)
        # Certificates are backdated by an hour, so half of this one's lifetime has passed.
        cluster.swarm("m1", "client-cert", "create", "--expiry=1h", f"--out={folder}", self.host)
        self._argv, self._environment = cluster.lab.argv(self.host, (*command, str(folder)))

    def start(self):
        with self._log.open("a") as log:
            self.process = subprocess.Popen(self._argv, env=self._environment, stdout=log)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def lines(self, *prefixes):
        complete = self._log.read_text().split("\n")[:-1]
        return [line for line in complete if line.startswith(prefixes)]


class Trial:
    def __init__(self, lab, copies):
        self.lab = lab
        self.copies = copies
        self.manager = "m1"
        """A manager without a fault."""

    def ask(self, question):
        """Repeat a call until there is a leader to answer it."""

        def attempt():
            with contextlib.suppress(SwarmError), self.lab.client(self.manager) as client:
                return [question(client)]

        return eventually(attempt, bool)[0]

    def await_full(self):
        def running(client):
            tasks = client.tasks()
            return [t for t in tasks if t.status.state is t.desired_state is TaskState.RUNNING]

        def is_full(tasks):
            time.sleep(0.2)  # polling would otherwise cost more than the cluster
            return sorted(task.slot for task in tasks) == SLOTS

        return eventually(lambda: self.ask(running), is_full, seconds=180)

    def vacate(self, task):
        self.ask(lambda client: client.scheduler.Release(pb.ReleaseRequest(task_ids=[task.id])))

    def find_holder(self):
        """Return the copy that refills a slot."""
        task = self.await_full()[0]
        before = {copy: copy.lines(*CHANGES) for copy in self.copies}
        self.vacate(task)
        (holder, *_) = eventually(
            lambda: [copy for copy in self.copies if copy.lines(*CHANGES) != before[copy]], bool
        )
        return holder

    def cut_off(self, hosts):
        partitions = []
        for host in hosts:
            others = tuple(name for name in self.lab.state.hosts if name != host)
            partitions.append(Partition(sources=(host,), targets=others))
            partitions.append(Partition(sources=others, targets=(host,)))
        self.lab.set_faults(partitions)

    def run_round(self, holder_fault, leader_fault):
        holder = self.find_holder()
        (standby,) = set(self.copies) - {holder}
        task = self.await_full()[0]
        leader = self.ask(lambda _: leader_of(self.lab, self.manager))
        self.manager = next(host for host in MANAGERS if host != leader)
        print(f"{holder_fault} {holder.host}, {leader_fault} {leader}")  # noqa: T201

        if holder_fault == "pause":
            holder.process.send_signal(signal.SIGSTOP)
        self.vacate(task)  # the other faults race with the replacement of this task
        faults = {holder.host: holder_fault, leader: leader_fault}
        self.cut_off(host for host, fault in faults.items() if fault == "partition")
        if holder_fault == "kill":
            holder.kill()
        if leader_fault == "kill":
            self.lab.kill(leader)
        if leader_fault == "pause":
            self.lab.pause(leader)
        self.vacate(self.await_full()[0])
        task = self.await_full()[0]

        self.cut_off(())
        if leader_fault == "kill":
            self.lab.start(leader)
        if leader_fault == "pause":
            self.lab.resume(leader)
        if holder_fault == "kill":
            holder.start()
        if holder_fault == "pause":
            self.wake_beside_an_empty_slot(holder, standby, task)

    def wake_beside_an_empty_slot(self, sleeper, successor, task):
        """The sleeper has work and no rival, but changes nothing until it has a new lease."""
        successor.kill()
        self.vacate(task)
        seen = len(sleeper.lines("acquired", *CHANGES))
        sleeper.process.send_signal(signal.SIGCONT)
        self.await_full()
        assert sleeper.lines("acquired", *CHANGES)[seen] == "acquired the lease"
        successor.start()


def test_every_slot_is_refilled_and_never_has_two_live_tasks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("s")
    node = node_scheduler.install(folder / "example")
    options = ("--service=web", "--lease-seconds=4", "--cert")
    with clean_lab("stby") as lab, contextlib.ExitStack() as stack:
        lab.up(managers=3, workers=1)
        cluster = Cluster(lab)
        for host in MANAGERS:
            cluster.swarm("m1", "node", "update", "--availability=pause", host)
        cluster.swarm("m1", "service", "create", "--detach", *SERVICE)
        observer = Program(cluster, folder / "observer", sys.executable, "-c", OBSERVER)
        javascript = Program(cluster, folder / "nodejs", *node, *options)
        python = Program(
            cluster, folder / "python", sys.executable, str(EXAMPLE), "--replicas=3", *options
        )
        first_certificate = javascript.certificate.read_bytes()
        for program in (observer, javascript, python):
            program.start()
            stack.callback(program.kill)
            eventually(lambda program=program: program.lines("{", "waiting"), bool)
        eventually(lambda: javascript.certificate.read_bytes() != first_certificate, True)

        trial = Trial(lab, (javascript, python))
        for cycle in range(6):
            for number, holder_fault in enumerate(HOLDER_FAULTS, start=cycle):
                trial.run_round(holder_fault, LEADER_FAULTS[number % len(LEADER_FAULTS)])

        final = {task.id: task.slot for task in trial.await_full()}
        eventually(lambda: json.loads(observer.lines("{")[-1]), final)
        for live in map(json.loads, observer.lines("{")):
            assert len(set(live.values())) == len(live), live
        eventually(lambda: len(cluster.swarm("w1", "process", "ps", "-q").split()), len(SLOTS))
        assert [copy.process.poll() for copy in trial.copies] == [None, None]


def test_both_examples_keep_scheduling_through_restores(tmp_path_factory):
    """So do the last release's, unchanged. That release then opens the cluster."""
    folder = tmp_path_factory.mktemp("r")
    release = Release.extract(LAST, folder / "release")
    commands = {
        "nodejs": (*node_scheduler.install(folder / "example"), "--lease-seconds=4"),
        "python": (sys.executable, str(EXAMPLE), "--lease-seconds=4"),
        "earlier": (*release.python, "deploy/examples/spread.py"),
        "oldnode": (
            *node_scheduler.install(folder / "earlier-example", release.source),
            "--lease-seconds=4",
        ),
    }
    (folder / "passphrase").write_text("correct horse battery")
    backup = (str(folder / "backup"), f"--passphrase-file={folder / 'passphrase'}")
    with clean_lab("stbr") as lab, contextlib.ExitStack() as stack:
        lab.up(managers=1, workers=0)
        cluster, trial, programs = Cluster(lab), Trial(lab, ()), []

        def running():
            tasks = trial.ask(lambda client: client.tasks())
            return [t for t in tasks if t.status.state is t.desired_state is TaskState.RUNNING]

        def count_services():
            time.sleep(0.2)  # polling would otherwise cost more than the cluster
            assert [program.process.poll() for program in programs] == [None] * len(commands)
            return len({task.service_id for task in running()})

        def replace_all_tasks():
            for _ in range(2):
                for task in running():
                    trial.vacate(task)
                eventually(count_services, len(commands))

        for name, command in commands.items():
            cluster.swarm("m1", "service", "create", "--detach", f"--name={name}", *SERVICE[2:])
            options = f"--service={name}", "--cert"
            programs.append(Program(cluster, folder / name, *command, *options))
        cluster.swarm("m1", "backup", *backup)
        for program in programs:
            program.start()
            stack.callback(program.kill)
        replace_all_tasks()
        address = lab.state.require("m1").address
        for _ in range(2):
            cluster.swarm("m1", "leave", "--force")
            cluster.swarm("m1", "restore", *backup, f"--advertise-addr={address}")
            replace_all_tasks()
        for _ in range(6):  # how a stream ends with its manager is a matter of timing
            cluster.swarm("m1", "init", "--force-new-cluster")
            replace_all_tasks()
        downgrade(lab, "m1", release)
        replace_all_tasks()


def test_request_ids_of_a_release_without_conditions_survive_the_upgrade(tmp_path):
    release = Release.extract(WITHOUT_CONDITIONS, tmp_path / "release")
    with clean_lab("stbo") as lab:
        with release.daemons():
            lab.up(managers=1, workers=0)
        service = release.swarm(lab, "m1", "service", "create", "--detach", *SERVICE).strip()
        trial = Trial(lab, ())
        trial.manager = "m1"
        node = trial.ask(lambda client: client.nodes())[0].id

        def request(request_id, slot=1):
            placement = pb.TaskPlacement(service_id=service, node_id=node, slot=slot)
            return pb.CreateTasksRequest(request_id=request_id, placements=[placement])

        def call(method, message):
            with lab.client("m1") as client:
                return getattr(client.scheduler, method)(message)

        first = eventually(
            lambda: call("CreateTasks", request("r")), lambda answer: answer.committed
        )
        conditional = pb.ConditionalCallRequest(
            conditions={"require_empty_slots": True}, create_tasks=request("other")
        )
        acquire = pb.AcquireLeaseRequest(name="web")
        for method, message in (("ConditionalCall", conditional), ("AcquireLease", acquire)):
            with pytest.raises(UnimplementedError):
                call(method, message)
        assert len(trial.ask(lambda client: client.tasks())) == 1

        upgrade(lab, "m1")
        assert trial.ask(lambda client: client.scheduler.AcquireLease(acquire)).lease.token
        assert call("CreateTasks", request("r")).results == first.results
        with pytest.raises(ConflictError):
            call("CreateTasks", request("r", slot=2))
