"""Services that need each other come up, and broken ones fail soon, with the real scheduler."""

from dataclasses import dataclass, replace
from types import SimpleNamespace

import pytest
from support.managers.scheduling import clients
from support.managers.scheduling.agents import Agents
from support.managers.scheduling.simulated_swarm import running_world

from swarm.api import codec
from swarm.errors import PreconditionError
from swarm.model import ServiceSpec, TaskState
from swarmctl.cli.deploy import rollout, watch
from swarmctl.cli.deploy.order import DOUBT_SECONDS, MIN_PATIENCE
from swarmctl.deploy.model import ClusterState, Stack, StackService
from swarmctl.deploy.plan import Action, plan

PLAIN = {"condition": "service_started"}
HEALTHY = {"condition": "service_healthy"}
COMPLETED = {"condition": "service_completed_successfully"}
FRAGILE = [{"condition": "none"}, {"attempts": 1}, {"condition": "on_failure"}]


@dataclass
class Program:
    """It needs ``seconds`` to start, and then the ``name`` of a peer, or a ``server`` that runs."""

    seconds: float = 0
    name: str = ""
    server: str = ""
    exits: bool = False
    """Whether it exits if the peer is missing. Otherwise, it is unhealthy until that appears."""


class Programs(Agents):
    def __init__(self, world):
        super().__init__(world)
        self.programs = {}
        self.starts = {}

    def _started(self, container):
        name = container.task.service_id
        self.starts.setdefault(name, []).append(self._world.now() / 1e9)
        self._report(container.task, TaskState.STARTING)
        program = self.programs[name]
        self._world.clock.after(int(program.seconds * 1000), lambda: self._try(container, program))

    def _try(self, container, program):
        running = [it for it in self.containers.values() if it.state is TaskState.RUNNING]
        has_name = not program.name or program.name in self._world.store.view.services
        if has_name and program.server in {"", *(it.task.service_id for it in running)}:
            super()._started(container)
        elif program.exits:
            self._exit(container)
        elif not container.is_stopping:
            self._world.clock.after(1000, lambda: self._try(container, program))


class Site:
    """Connects a rollout to a simulated swarm, in place of its API and its clock."""

    def __init__(self, world):
        self.world = world
        self.agents = world.agents = Programs(world)
        self._services, self._specs = {}, {}

    def add(self, name, program=None, after=(), start_period=0, **settings):
        spec = codec.encode(self.world.spec(name, **settings))
        spec.task.container.healthcheck.interval.seconds = 1
        spec.task.container.healthcheck.start_period.seconds = start_period
        spec.annotations.labels["com.docker.stack.image"] = "app"
        self._specs[name] = codec.decode(ServiceSpec, spec)
        self._services[name] = StackService(name, spec, dict(after), resumes=True)
        self.agents.programs[name] = program or Program()

    def deploy(self, timeout=600):
        view = self.world.store.view
        self.cluster = cluster = ClusterState(
            id="cluster",
            node_id="n1",
            nodes={},
            services={service.id: codec.encode(service) for service in view.services},
            tasks=[codec.encode(task) for task in view.tasks],
        )
        self.steps = plan(Stack("shop", self._services, {}, {}, None, False), cluster)
        self._began_at = self.monotonic()
        self.agents.starts.clear()
        rollout.Rollout(api=self, submitter=self, steps=self.steps).run(timeout)

    @property
    def seconds(self):
        return self.monotonic() - self._began_at

    def starts(self, name):
        return [time - self._began_at for time in self.agents.starts.get(name, ())]

    def monotonic(self):
        return self.world.now() / 1e9

    def submit(self, step):
        spec = self._specs[step.service.name]
        if step.service.name in self.world.store.view.services:
            self.world.update(step.service.name, lambda _: spec)
        else:
            self.world.create(spec)
        self.world.run(0.001)
        return True

    def leaves_alone(self, step):
        return step.action is Action.KEEP

    def is_stored(self, step, stored):
        return True

    def get(self, target):
        return clients.service_json(self.world, target.split("/")[2])

    def call(self, method, target, spec):
        forced = spec["TaskTemplate"].get("ForceUpdate", 0)
        name = target.split("/")[2]
        self.world.revisions.setdefault(forced, self.world.revision_of(self._specs[name].task))
        self.world.update(name, lambda it: replace(it, task=replace(it.task, force_update=forced)))
        self.world.run(0.001)


@pytest.fixture
def site(monkeypatch):
    with running_world() as world:
        site = Site(world)
        clock = SimpleNamespace(monotonic=site.monotonic, sleep=world.run)
        monkeypatch.setattr(rollout, "time", clock)
        monkeypatch.setattr(rollout, "describe_task", lambda *_: [])
        monkeypatch.setattr(watch, "read_rollout", lambda _, name: clients.reported(world, name))
        yield site


@pytest.mark.parametrize("exits", [False, True])
@pytest.mark.parametrize("settings", [{}, {"condition": "on_failure", "host_port": 80}])
def test_a_new_server_waits_only_for_the_container_of_its_dependency(site, exits, settings):
    site.add("front", Program(name="filter", exits=exits))
    site.add("filter", after={"front": PLAIN}, **settings)
    site.deploy()
    assert site.starts("filter")[0] < 4


def test_a_dependent_waits_while_its_dependency_has_no_container(site):
    site.add("db", behaviour="rejected")
    site.add("web", after={"db": PLAIN})
    with pytest.raises(
        PreconditionError, match=r"db: .* failed to start 4 times\nNot changed: web"
    ):
        site.deploy()


@pytest.mark.parametrize(
    ("entry", "settings"),
    [(HEALTHY, {}), (PLAIN, {"mode": "job"}), *((PLAIN, settings) for settings in FRAGILE)],
)
def test_what_cannot_be_repeated_waits_for_a_slow_dependency(site, entry, settings):
    site.add("db", Program(seconds=50), start_period=60)
    site.add("web", after={"db": entry}, **settings)
    site.deploy()
    assert site.starts("web")[0] > 50


@pytest.mark.parametrize("settings", [{"mode": "job"}, {"condition": "none"}])
def test_it_also_waits_for_indirect_dependencies(site, settings):
    site.add("db", Program(seconds=15))
    site.add("pool", after={"db": PLAIN})
    site.add("seed", after={"pool": PLAIN}, **settings)
    site.deploy()
    assert site.starts("pool")[0] < 15 < site.starts("seed")[0]


def test_a_job_waits_even_for_dependencies_that_seem_stuck(site):
    site.add("db", Program(seconds=40))
    site.add("pool", after={"db": PLAIN})
    site.add("migrate", after={"pool": PLAIN}, mode="job")
    site.deploy()
    assert site.starts("migrate")[0] > 40


def test_a_service_without_a_container_is_not_stuck(site):
    site.add("db", gpus=2)
    site.add("api", Program(server="db"))
    site.add("seed", after={"api": PLAIN}, condition="none")
    with pytest.raises(PreconditionError, match=r"not ready after 80s"):
        site.deploy(timeout=80)
    assert site.starts("seed")[0] > 40


def test_crashes_count_anew_when_another_service_has_come_up(site):
    site.add("db", Program(seconds=50))
    site.add("app", Program(name="nobody", exits=True))
    with pytest.raises(PreconditionError, match=r"^app: a replica has stopped"):
        site.deploy()
    assert 85 < site.seconds < 110


def test_a_job_is_never_taken_for_stuck_by_its_health_check(site):
    site.add("migrate", Program(seconds=40), mode="job")
    site.add("seed", after={"migrate": PLAIN}, condition="none")
    site.deploy()
    assert site.starts("seed")[0] > 40


@pytest.mark.parametrize("serves", [True, False])
@pytest.mark.parametrize("resumes", [True, False])
def test_an_update_waits_if_it_has_something_to_lose(site, serves, resumes):
    site.add("web", replicas=int(serves))
    site.deploy()
    del site._services["web"]
    site.add("db", Program(seconds=40))
    site.add("web", after={"db": PLAIN}, replicas=1, delay=4)
    site._services["web"].resumes = resumes
    site.deploy()
    assert (site.starts("web")[0] > 40) is (serves or not resumes)


def test_an_unchanged_service_holds_nobody_back(site):
    site.add("front")
    site.add("cache", after={"front": PLAIN})
    site.deploy()
    site.add("front", Program(name="filter"), delay=4)
    site.add("filter", after={"cache": PLAIN})
    site.deploy()
    assert [step.action for step in site.steps] == ["restart", "keep", "create"]


@pytest.mark.parametrize("exits", [False, True])
@pytest.mark.parametrize("settings", FRAGILE)
def test_a_fragile_service_starts_once_its_dependency_is_stuck(site, settings, exits):
    site.add("front", Program(name="filter", exits=exits), start_period=500 * exits, delay=1)
    site.add("filter", after={"front": PLAIN}, **settings)
    site.deploy()
    (start,) = site.starts("filter")
    assert MIN_PATIENCE < start < MIN_PATIENCE + 5


def test_a_long_start_period_leaves_time_for_the_dependents(site):
    site.add("front", Program(name="filter"), start_period=600)
    site.add("filter", after={"front": PLAIN}, condition="none")
    site.deploy(timeout=60)
    assert site.starts("filter")[0] > 30


def test_a_dependency_is_not_stuck_while_another_service_is_on_its_way(site):
    site.add("db", Program(seconds=50), start_period=60)
    site.add("api", Program(server="db", exits=True), delay=70)
    site.add("seed", after={"api": PLAIN}, condition="none")
    site.deploy()
    assert site.starts("seed")[0] > 70


@pytest.mark.parametrize("settings", FRAGILE[:2])
def test_a_service_that_was_started_too_early_gets_another_start(site, settings):
    site.add("db", Program(seconds=50))
    site.add("web", Program(server="db", exits=True), after={"db": PLAIN}, **settings)
    site.deploy(timeout=0)
    *early, last = site.starts("web")
    assert len(early) == 1 + settings.get("attempts", 0)
    assert last > 50


@pytest.mark.parametrize(("seconds", "starts"), [(5, 1), (50, 2)])
def test_a_broken_service_gets_no_further_start(site, seconds, starts):
    site.add("db", Program(seconds=seconds))
    site.add("web", Program(name="nobody", exits=True), after={"db": PLAIN}, condition="none")
    with pytest.raises(PreconditionError, match=r"^web: (?!not ready)"):
        site.deploy()
    assert len(site.starts("web")) == starts


def test_a_one_off_service_that_its_dependency_needs_runs_once(site):
    site.add("db", Program(server="init"))
    site.add("init", after={"db": PLAIN}, behaviour="exits", condition="on_failure")
    site.deploy()
    assert len(site.starts("init")) == 1


@pytest.mark.parametrize("is_update", [False, True])
@pytest.mark.parametrize("settings", [{}, {"replicas": 2}, {"attempts": 100}])
def test_crashes_do_not_count_while_others_are_on_their_way(site, is_update, settings):
    if is_update:
        site.add("proxy", replicas=settings.get("replicas", 1), delay=4)
        site.deploy()
    site.add("proxy", Program(server="app", exits=True, seconds=3), **settings)
    site.add("migrate", Program(seconds=100), mode="job")
    site.add("app", Program(seconds=50), after={"migrate": COMPLETED})
    site.deploy()
    assert len(site.starts("proxy")) > 15


def test_a_service_that_has_crashed_for_a_peer_excuses_others_while_it_starts(site):
    site.add("db", Program(seconds=100))
    site.add("app", Program(server="db", exits=True, seconds=1), delay=1)
    site.add("proxy", Program(server="app", exits=True, seconds=20), delay=1)
    site.deploy()
    assert site.starts("proxy")[-1] > 80


def test_a_crashing_service_waits_for_its_slow_dependent(site):
    site.add("db", Program(seconds=100))
    site.add("front", Program(server="filter", exits=True))
    site.add("filter", Program(seconds=60), after={"front": PLAIN, "db": HEALTHY})
    site.deploy()
    assert site.seconds > 160


@pytest.mark.parametrize(
    ("entry", "program", "settings", "limit"),
    [
        (HEALTHY, Program(), {}, 50),
        (PLAIN, Program(), {"mode": "job"}, 50),
        (PLAIN, Program(), {}, 60),
        (PLAIN, Program(server="app", exits=True), {}, 60),
        (PLAIN, Program(server="app"), {}, DOUBT_SECONDS + 10),
        (PLAIN, Program(server="app"), FRAGILE[0], MIN_PATIENCE + DOUBT_SECONDS + 10),
        (
            PLAIN,
            Program(server="app", exits=True),
            FRAGILE[0],
            MIN_PATIENCE + DOUBT_SECONDS + 10,
        ),
    ],
)
def test_dependents_do_not_prolong_a_broken_release(site, entry, program, settings, limit):
    site.add("app", Program(name="nobody", exits=True))
    site.add("web", program, after={"app": entry}, **settings)
    with pytest.raises(PreconditionError, match=r"^app: a replica has stopped"):
        site.deploy()
    assert site.seconds < limit


@pytest.mark.parametrize("is_new", [True, False])
def test_a_task_that_does_not_listen_may_be_starting_for_a_while(site, is_new):
    site.add("db", behaviour="listens late")
    if not is_new:
        site.deploy()
        site.world.run(DOUBT_SECONDS)
    site.add("app", Program(name="nobody", exits=True))
    with pytest.raises(PreconditionError, match=r"^app: a replica has stopped"):
        site.deploy()
    assert (site.seconds > DOUBT_SECONDS) is is_new
    assert site.seconds < DOUBT_SECONDS + 20


def test_a_broken_release_names_the_cause_and_not_its_dependent(site):
    site.add("app", Program(name="nobody", exits=True, seconds=20))
    site.add("web", Program(server="app", exits=True), after={"app": PLAIN}, delay=1)
    with pytest.raises(PreconditionError, match=r"^app: a replica has stopped"):
        site.deploy()


def test_broken_services_do_not_excuse_each_other_for_ever(site):
    site.add("one", behaviour="crashes later")
    site.add("two", Program(name="nobody", exits=True))
    site.add("three", Program(name="nobody", exits=True, seconds=9))
    with pytest.raises(PreconditionError, match="a replica has stopped"):
        site.deploy(timeout=400)


def test_a_missing_image_is_not_excused(site):
    site.add("db", Program(seconds=300))
    site.add("cache")
    site.add("web", behaviour="rejected")
    with pytest.raises(PreconditionError, match="failed to start 4 times"):
        site.deploy()
    assert site.seconds < 60
