"""A real manager validates the plans of ``swarm deploy``, which survive an error at any call."""

import asyncio
import contextlib
import itertools
import time
from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest
from support.waiting import eventually

from manager.rpc import plans
from swarm.api.docker.swarmkit import control_pb2, types_pb2
from swarm.api.overswarm.v1.projects_pb2 import StopServiceRequest
from swarm.api.overswarm.v1.releases_pb2 import Release, ReleaseContent
from swarm.api.overswarm.v1.slots_pb2 import ReleaseSlotRequest
from swarm.client import connect
from swarm.contract import MANAGER_SOCKET
from swarm.errors import DeadlineError, SwarmError, UnavailableError
from swarm.model import TaskState
from swarm.settings.kept_restrictions import restrictions
from swarmctl.cli.api import Api
from swarmctl.cli.deploy.rollout import Rollout
from swarmctl.cli.deploy.submit import Submitter, create_prerequisites
from swarmctl.cli.deploy.validation import validate
from swarmctl.cli.services.commands import send_update, set_replicas
from swarmctl.deploy.model import ClusterState, FileName, Project
from swarmctl.deploy.plan import Action, plan
from swarmctl.deploy.releases import content_of
from swarmctl.deploy.rollback import restore
from swarmctl.deploy.translate import complete, translate

JOB = {"deploy": {"mode": "replicated-job"}, "network_mode": "host"}
FAULTS = ("request lost", "response lost", "repeated", "delayed")
PORT = {"ports": [{"target": 80, "published": "8080"}]}


class Site:
    """Plans and submits projects. Its methods block, so they run in a thread."""

    def __init__(self, host, client, node_id):
        self.api, self.client, self.node_id = Api(host), client, node_id

    def state(self):
        control = self.client.control
        services = control.ListServices(control_pb2.ListServicesRequest()).services
        networks = control.ListNetworks(control_pb2.ListNetworksRequest()).networks
        tasks = control.ListTasks(control_pb2.ListTasksRequest()).tasks
        return ClusterState(
            tasks=tasks,
            id="cluster",
            node_id=self.node_id,
            nodes={node.id: node for node in self.client.nodes()},
            services={item.spec.annotations.name: item for item in services},
            networks={item.spec.annotations.name: item for item in networks},
        )

    def plan(self, services, name="shop", **parts):
        services = {key: {"image": "app", **settings} for key, settings in services.items()}
        contents = {FileName("secret", key): b"hush" for key in parts.get("secrets", ())}
        project = Project({"name": name, "services": services, **parts}, "/project", contents)
        cluster = self.state()
        stack = translate(project, cluster, prune=True)
        complete(project, stack, cluster)
        assert stack.report.errors == []
        return stack, cluster, plan(stack, cluster)

    def check(self, services, **parts):
        stack, cluster, steps = self.plan(services, **parts)
        validate(self.client, stack, cluster, steps)
        return stack.report

    def submit(self, services, **parts):
        stack, cluster, steps = self.plan(services, **parts)
        create_prerequisites(self.api, stack, cluster)
        submitter = Submitter(
            api=self.api,
            client=self.client,
            stack=stack,
            cluster=self.state(),
            read_state=self.state,
            with_registry_auth=False,
        )
        for step in steps:
            submitter.submit(step)

    def roll_out(self, stack, steps, through):
        """Carry out a plan, passing each call to ``through``."""
        api = SimpleNamespace(
            get=partial(through, self.api.get), call=partial(through, self.api.call)
        )
        control = SimpleNamespace(ListServices=partial(through, self.client.control.ListServices))
        slots = SimpleNamespace(ReleaseSlot=partial(through, self.client.slots.ReleaseSlot))
        supersede = partial(through, self.client.rollouts.SupersedeRollbackTargets)
        rollouts = SimpleNamespace(SupersedeRollbackTargets=supersede)
        projects = SimpleNamespace(StartService=partial(through, self.client.projects.StartService))
        client = SimpleNamespace(control=control, slots=slots, rollouts=rollouts, projects=projects)
        submitter = Submitter(
            api=api,
            client=client,
            stack=stack,
            cluster=self.state(),
            read_state=partial(through, self.state),
            with_registry_auth=False,
        )
        Rollout(api=api, submitter=submitter, steps=steps).run(60)


@pytest.fixture
async def swarm(stopped_swarm):
    stopped_swarm.settings["heartbeat_ns"] = 600 * 10**9
    await stopped_swarm.start()
    return stopped_swarm


@pytest.fixture
async def site(swarm, api):
    worker = await swarm.worker()
    session = await worker.register()
    host = f"unix://{swarm.run_dir / MANAGER_SOCKET}"
    with connect(host) as client:
        site = Site(host, client, worker.node_id)
        site.report = partial(worker.report, session.id)
        yield site
    await session.close()


@pytest.mark.parametrize(
    ("deployments", "restored"),
    [
        ("11 21 22", "21"),
        ("11 12 22 22", "12"),
        ("11 22 22", "11"),
        ("11 22 221", "22"),
    ],
)
async def test_rollbacks_undo_the_last_deployment_that_changed_something(
    site, capsys, deployments, restored
):
    """Each digit is the version of one service."""

    def deploy_and_roll_back():
        for versions in deployments.split():
            pairs = zip(("db", "web", "cache"), versions, strict=False)
            site.submit({name: {"hostname": version} for name, version in pairs})
        result = ""
        for name in ("shop_db", "shop_web"):
            send_update(site.api, site.api.get(f"/services/{name}"), rollback="previous")
            result += site.state().services[name].spec.task.container.hostname
        return result

    assert await asyncio.to_thread(deploy_and_roll_back) == restored
    keeps_db = restored[0] == "2"
    assert ("shop_db keeps its spec, because" in capsys.readouterr().err) == keeps_db


async def test_a_rollback_says_that_it_undoes_more_than_a_scaling(site, capsys):
    def roll_back():
        site.submit({"web": {"hostname": "1"}})
        site.submit({"web": {"hostname": "2"}})  # No scheduler runs, so this never ends.
        service = site.api.get("/services/shop_web")
        set_replicas(service["Spec"], 2)
        send_update(site.api, service)
        send_update(site.api, site.api.get("/services/shop_web"), rollback="previous")
        return site.state().services["shop_web"].spec

    spec = await asyncio.to_thread(roll_back)
    assert (spec.task.container.hostname, spec.replicated.replicas) == ("1", 2)
    assert "Docker Swarm would undo only the last change" in capsys.readouterr().err


def subnets(*texts):
    return {
        f"n{index}": {"name": f"n{index}", "ipam": {"config": [{"subnet": text}]}}
        for index, text in enumerate(texts)
    }


@pytest.mark.parametrize(
    ("service", "networks", "subject"),
    [
        ({"networks": {"n0": None}}, subnets("10.9.0.0/31"), "network n0"),
        ({}, {"a": {"name": "none"}}, "network none"),
        (
            {"networks": {"n0": {"ipv4_address": "10.8.0.5"}}},
            subnets("10.9.0.0/24"),
            "service shop_web",
        ),
        ({"ports": [{"target": 80, "published": "7946"}]}, {}, "service shop_web"),
    ],
)
async def test_a_plan_is_refused_as_its_requests_would_be(site, service, networks, subject):
    report = await asyncio.to_thread(site.check, {"web": service}, networks=networks)
    with pytest.raises(SwarmError) as refusal:
        await asyncio.to_thread(site.submit, {"web": service}, networks=networks)
    assert report.errors == [f"{subject}: {refusal.value}"]


async def test_a_valid_plan_changes_nothing(site, swarm):
    await asyncio.to_thread(site.submit, {"old": PORT, "other": {}})
    before = await asyncio.to_thread(site.state)
    web = PORT | {"networks": {"net": None}, "secrets": [{"source": "key"}]}
    parts = {"networks": {"net": {"name": "meet.jitsi"}}, "secrets": {"key": {"name": ".key" * 20}}}
    for old in ({}, {"old": {}}):  # It is pruned, or gives up its port.
        report = await asyncio.to_thread(site.check, {"new": web, **old}, **parts)
        assert report.errors == report.warnings == []
    after = await asyncio.to_thread(site.state)
    assert (after.services, after.networks) == (before.services, before.networks)
    assert not swarm.view.secrets.all()


async def test_a_plan_that_is_too_large_gets_a_warning(site, monkeypatch):
    monkeypatch.setattr(plans, "MAX_CHANGES", 1)
    report = await asyncio.to_thread(site.check, {"a": {}, "b": {}})
    assert report.errors == []
    assert "cannot validate the plan" in report.warnings[0]


class Fault:
    """Disturbs the call with a given number, and lets the job end before the caller goes on."""

    def __init__(self, kind, number, finish_job):
        self.kind, self.remaining, self.finish_job = kind, number, finish_job
        self.delayed = None

    def __call__(self, function, *arguments):
        call = partial(function, *arguments)
        self.remaining -= 1
        if self.delayed and arguments[:1] == ("POST",):
            delayed, self.delayed = self.delayed, None
            delayed()
            self.finish_job()
        if self.remaining:
            return call()
        if self.kind in {"response lost", "repeated"}:
            call()
        self.finish_job()
        if self.kind == "repeated":
            return call()
        if self.kind == "delayed":
            self.delayed = call
            raise DeadlineError("no response in time")
        raise UnavailableError("the daemon is restarting")


@pytest.mark.long
@pytest.mark.parametrize("kind", FAULTS)
async def test_a_job_runs_once_whichever_call_fails(site, swarm, monkeypatch, kind):
    await swarm.use_scheduler()
    loop = asyncio.get_running_loop()
    runs = set()

    def current_tasks(job):
        tasks = swarm.view.tasks.by_service(job.id)
        return [
            task
            for task in tasks
            if task.job_iteration == job.job_status.job_iteration and task.node_id
        ]

    async def finish_all():
        for job in swarm.view.services.all():
            (task,) = await swarm.until(partial(current_tasks, job))
            if task.id not in runs:
                runs.add(task.id)
                await site.report(task.id, types_pb2.TASK_STATE_COMPLETE)
                await swarm.until(
                    lambda job=job: current_tasks(job)[0].status.state is TaskState.COMPLETE
                )

    def finish_job(_seconds=0):
        asyncio.run_coroutine_threadsafe(finish_all(), loop).result()

    clock = SimpleNamespace(monotonic=time.monotonic, sleep=finish_job)
    monkeypatch.setattr("swarmctl.cli.deploy.rollout.time", clock)
    for number, phase in itertools.product(range(1, 10), ("new", "changed", "unchanged")):
        services = {"migrate": JOB | {"image": "app:1" if phase == "new" else "app:2"}}
        fault = Fault(kind, number, finish_job)
        before = len(runs)
        stack, _, steps = await asyncio.to_thread(site.plan, services, f"shop{number}")
        await asyncio.to_thread(site.roll_out, stack, steps, fault)
        assert len(runs) == before + 1, f"call {number} for the {phase} job"
    assert fault.remaining > 0, "a deployment makes more calls than were disturbed"


class Workers:
    """Three nodes whose tasks do at once what the managers want. ``runs`` has those that ran."""

    def __init__(self, swarm):
        self.swarm, self.reports, self.sessions, self.runs = swarm, {}, [], {}

    async def join(self):
        for name in ("a", "b", "c"):
            worker = await self.swarm.worker(name)
            self.sessions.append(await worker.register())
            self.reports[worker.node_id] = partial(worker.report, self.sessions[-1].id)

    def _due(self):
        for task in self.swarm.view.tasks.all():
            wanted = min(task.desired_state, TaskState.SHUTDOWN)
            if wanted is TaskState.RUNNING and task.job_iteration is not None:
                wanted = TaskState.COMPLETE
            if task.node_id and task.status.state < min(wanted, TaskState.COMPLETE):
                return task, wanted
        return None

    async def run(self):
        changes = self.swarm.manager.store.watch()
        while True:
            while due := self._due():
                task, state = due
                if state in {TaskState.RUNNING, TaskState.COMPLETE}:
                    self.runs[task.id] = task.service_annotations.name.removeprefix("shop_")
                await self.reports[task.node_id](task.id, state)
                await self.swarm.until(lambda due=due: self._due() != due)
            await anext(changes)

    async def await_move(self, name):
        """Wait until a released slot has run on its new node."""
        await self.swarm.until(lambda: Counter(self.runs.values())[name.removeprefix("shop_")] > 1)


class EveryCallFails:
    """Disturbs each distinct call once. A delayed call arrives after its retry has succeeded."""

    def __init__(self, kind, await_move):
        self.kind, self.await_move = kind, await_move
        self.seen, self.delayed = set(), {}

    def __call__(self, function, *arguments):
        def call():
            result = function(*arguments)
            if arguments and isinstance(arguments[0], ReleaseSlotRequest):
                self.await_move(arguments[0].service)
            return result

        key = str(arguments[:2])
        if key in self.seen:
            result = call()
            with contextlib.suppress(SwarmError):  # nobody waits for its response
                self.delayed.pop(key, str)()
            return result
        self.seen.add(key)
        if self.kind in {"response lost", "repeated"}:
            call()
        if self.kind == "repeated":
            return call()
        if self.kind == "delayed":
            self.delayed[key] = call
        raise UnavailableError("the daemon is restarting")


def on(constraint, volume=""):
    """Return a service with a constraint on the host name, and perhaps a volume."""
    mounts = [{"type": "volume", "source": volume, "target": "/data"}] if volume else []
    return {
        "deploy": {"placement": {"constraints": [f"node.hostname{constraint}"]}},
        "volumes": mounts,
    }


STEPS = {
    # The service before and after the deployment, its step, and how many of its tasks run in all.
    "created": (None, {}, Action.CREATE, 1),
    "kept": ({}, {}, Action.KEEP, 1),
    "labelled": ({}, {"deploy": {"labels": {"a": "b"}}}, Action.UPDATE, 1),
    "changed": ({}, {"image": "app:2"}, Action.RESTART, 2),
    "forced": ({}, {"depends_on": {"changed": {"restart": True}}}, Action.RESTART, 2),
    "stopped": ({}, {}, Action.START, 2),
    "job": (JOB, JOB | {"image": "app:2"}, Action.RUN, 2),
    "pruned": (PORT, None, None, 1),
    "heir": (None, PORT, Action.CREATE, 1),
    "released": (on("==a"), on("!=a", "first"), Action.RESTART, 2),
    "moved": (on("==a"), on("==b", "second"), Action.RESTART, 2),
}


@pytest.mark.long
@pytest.mark.parametrize(
    "kind",
    [
        "response lost",
        "delayed",
        pytest.param("request lost", marks=pytest.mark.release),
        pytest.param("repeated", marks=pytest.mark.release),
    ],
)
async def test_every_kind_of_step_happens_once_whichever_call_fails(site, swarm, monkeypatch, kind):
    assert {action for _, _, action, _ in STEPS.values()} >= set(Action)
    monkeypatch.setattr("swarmctl.cli.deploy.rollout.MAX_POLL_INTERVAL", 0.05)
    monkeypatch.setattr("swarmctl.cli.deploy.rollout.POLL_INTERVAL", 0.05)
    loop = asyncio.get_running_loop()
    workers = Workers(swarm)
    workers.reports[site.node_id] = site.report
    await workers.join()
    await swarm.use_scheduler()

    def deploy(version, through):
        services = {}
        for key, row in STEPS.items():
            if (service := row[version]) is not None:
                quick = {"update_config": {"monitor": "1ms"}, **service.get("deploy", {})}
                services[key] = {"network_mode": "bridge", **service, "deploy": quick}
        volumes = {name: {"name": name} for name in ("first", "second")}
        stack, _, steps = site.plan(services, volumes=volumes)
        site.roll_out(stack, steps, through)
        return {step.service.key: step for step in steps}

    def stop(name):
        service_id = site.state().services[name].id
        site.client.projects.StopService(StopServiceRequest(service_id=service_id))
        tasks = partial(site.client.tasks, service_ids=[service_id])
        eventually(lambda: any(task.status.state <= TaskState.RUNNING for task in tasks()), False)

    def await_move(name):
        asyncio.run_coroutine_threadsafe(workers.await_move(name), loop).result()

    running = asyncio.create_task(workers.run())
    try:
        await asyncio.to_thread(deploy, 0, lambda function, *arguments: function(*arguments))
        await asyncio.to_thread(stop, "shop_stopped")
        steps = await asyncio.to_thread(deploy, 1, EveryCallFails(kind, await_move))
    finally:
        running.cancel()
        await asyncio.gather(*(session.close() for session in workers.sessions))
    assert {key: step.action for key, step in steps.items()} == {
        key: action for key, (_, _, action, _) in STEPS.items() if action
    }
    assert steps["released"].service.released_slots == {1: ""}
    assert steps["forced"].force
    assert steps["heir"].service.replaces
    assert Counter(workers.runs.values()) == {key: row[3] for key, row in STEPS.items()}


async def test_a_commands_allowlist_survives_deployments_and_rollbacks(swarm, api) -> None:
    key, rule = "overswarm.clients.8080", "overswarm.clients"
    port = {"ports": [{"target": 80, "published": "8080", "mode": "host"}]}

    def file(version, labels=None):
        return {"db": {**port, "image": version, "deploy": {"labels": labels or {}}}}

    def held():
        return restrictions(swarm.view.services.find("shop_db").spec.annotations.labels)

    def command(site, labels):
        service = site.api.get("/services/shop_db")
        service["Spec"]["Labels"] |= labels
        send_update(site.api, service, registryAuthFrom="spec")

    def story(site):
        site.submit(file("v1", {rule: "10.0.0.0/8"}))
        command(site, {key: "none"})
        service = site.api.get("/services/shop_db")
        target = f"/services/shop_db/update?rollback=previous&version={service['Version']['Index']}"
        (warning,) = site.api.call("POST", target, service["Spec"])["Warnings"]
        assert warning.endswith(f"swarm service update --label-rm={key} shop_db")
        stack, cluster, (step,) = site.plan(file("v1", {rule: "10.0.0.0/8"}))
        assert step.action is Action.KEEP
        assert f"--label-rm={key}" in step.service.not_restored[0]
        release = content_of(stack, cluster, ReleaseContent())
        assert key not in release.services[0].spec.annotations.labels

        site.submit(file("v2"))
        assert held() == {key: "none"}
        restored = restore("shop", Release(), release, [], site.state()).services["shop_db"]
        assert restrictions(restored.spec.annotations.labels) == {rule: "10.0.0.0/8", key: "none"}
        site.submit(file("v2", {key: "none"}))
        site.submit(file("v2"))
        assert held() == {}

        stack, _, steps = site.plan(file("v3"))
        command(site, {key: "10.0.0.1"})  # while the images are being built
        Submitter(
            api=site.api,
            client=site.client,
            stack=stack,
            cluster=site.state(),
            read_state=site.state,
            with_registry_auth=False,
        ).submit(steps[0])
        assert held() == {key: "10.0.0.1"}
        site.submit(file("v3", {key: "any"}))
        assert held() == {key: "any"}

    host = f"unix://{swarm.run_dir / MANAGER_SOCKET}"
    with connect(host) as client:  # The worker of the other tests cannot enforce an allowlist.
        await asyncio.to_thread(story, Site(host, client, next(iter(swarm.view.nodes)).id))
