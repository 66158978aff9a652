"""The parts of the comparison with Compose that need no engine."""

import pytest
from support.projects import needs
from support.projects.explanations import Difference, Plan, is_named
from support.projects.generator import generate
from support.projects.model import VIRTUAL, Project
from support.projects.settings import NOT_GENERATED
from support.projects.shrinking import shrink
from support.projects.startups import Startup, Verdict

from swarmctl.deploy.keys import SUPPORTED

PLAN = """\
keep     service p1_db
restart  service p1_web  changes image
                         in extra_hosts, the addresses of two.test are sorted
note     other services resolve a service's name to a virtual address
Warning: services.db.cpu_shares is ignored: use cpus
"""


def test_the_seeds_cover_every_supported_key_of_a_service():
    used = set()
    for seed in range(200):
        first, second = generate(seed)
        assert first != second
        assert generate(seed) == [first, second]
        used.update(*first["services"].values())
    assert set(SUPPORTED["services.*"].split()) - used == NOT_GENERATED.keys()


@pytest.mark.parametrize(
    ("service", "fact", "value", "expected"),
    [
        ("db", "kernel cpu.shares", "1024", True),
        ("web", "kernel cpu.shares", "1024", False),
        ("web", "hosts two.test", "127.0.0.6 127.0.0.7", True),
        ("web", "hosts one.test", "127.0.0.6 127.0.0.7", False),
        ("db", "hosts two.test", "127.0.0.6 127.0.0.7", False),
        ("web", "name db", VIRTUAL, True),
        ("web", "name db", "", False),
        ("web", "reaches db", "", False),
        ("web", "starts", "1", True),
        ("web", "starts", "2", False),
        ("db", "starts", "1", False),
    ],
)
def test_a_plan_excuses_only_what_it_predicts(service, fact, value, expected):
    plans = [Plan(Project(1), ""), Plan(Project(1), PLAN)]
    assert is_named(Difference(service, fact, "other", value), plans, replicas=1) is expected


def test_shrinking_keeps_only_what_the_failure_needs():
    case = generate(1)
    for version, user in zip(case, ("1", "2"), strict=True):
        version["services"]["odd"] = {"user": user, "tty": True, "tmpfs": ["/a", "/b"]}

    def fails(candidate):
        first, last = (candidate[index]["services"].get("odd", {}) for index in (0, -1))
        return first.get("user") != last.get("user") and "/b" in last.get("tmpfs", ())

    expected = [{"services": {"odd": {"user": user, "tmpfs": ["/b"]}}} for user in ("1", "2")]
    assert shrink(case, fails) == expected


def test_shrinking_ends_at_its_limit():
    tried = []
    assert shrink(generate(1), tried.append, max_trials=5) == generate(1)
    assert len(tried) == 5


def test_the_start_up_seeds_cover_every_kind_of_need():
    seen = set()
    for seed in range(100):
        version = needs.generate(seed)
        assert needs.generate(seed) == version
        for key, service in version["services"].items():
            variables = service["environment"]
            seen |= {*variables, variables["SECONDS_TO_START"], service.get("restart")}
            for other, entry in service["depends_on"].items():
                seen.add(entry["condition"])
                if key in version["services"][other]["environment"].values():
                    seen.add("needs its dependent")
    assert seen >= {"RESOLVES", "CALLS", "PEER", "MISSING", str(needs.SLOW_SECONDS), "no", None}
    assert seen >= {needs.STARTED, needs.HEALTHY, needs.COMPLETED, "needs its dependent"}


def test_a_project_that_does_not_come_up_is_a_fault_if_compose_gets_further():
    stages = [Startup(problem="down"), Startup(is_up=True, problem="down"), Startup(is_up=True)]
    for here, swarm in enumerate(stages):
        for there, compose in enumerate(stages):
            assert Verdict(swarm, compose).is_fault is (there > here)
