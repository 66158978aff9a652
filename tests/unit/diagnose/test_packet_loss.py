"""Heavy loss between nodes is found and reported, and nothing else is mistaken for it."""

import asyncio
import random
import selectors
from dataclasses import replace

import pytest

from agent.dataplane import paths
from agent.dataplane.kernel import packet_loss
from agent.dataplane.kernel.path_probe import PathProber
from swarm.model import (
    Annotations,
    Network,
    NetworkAttachment,
    NetworkSpec,
    Node,
    NodeState,
    NodeStatus,
    Task,
    TaskState,
    TaskStatus,
)
from swarm.reports.facts import EndpointFacts, NodeFacts, ProbeFacts
from swarmctl.diagnose.check import Status
from swarmctl.diagnose.health.cluster import judge_cluster
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.one_service import judge_paths_of
from swarmctl.diagnose.paths.loss import judge_loss, judge_uncounted
from swarmctl.diagnose.paths.names import Located
from swarmctl.diagnose.paths.path import Path, judge_tunnel


class Clock(selectors.SelectSelector):
    """Lets an event loop skip its waits."""

    now = 0.0

    def select(self, timeout=None):
        self.now += timeout
        return []


def measure(answer_time):
    """Return the loss, the duration and the number of probes.

    ``answer_time`` gets a probe's number and the time, and returns when it is answered, if at all.
    """
    clock = Clock()
    loop = asyncio.SelectorEventLoop(clock)
    loop.time = lambda: clock.now
    probes = []

    def send():
        probe = loop.create_future()
        if when := answer_time(len(probes), clock.now):
            loop.call_at(when, lambda: probe.done() or probe.set_result(True))
        probes.append(probe)
        return probe

    try:
        loss = loop.run_until_complete(packet_loss.count_loss(send))
    finally:
        loop.close()
    assert all(probe.done() for probe in probes)
    return loss, clock.now, len(probes)


def probe(counted=200, lost=0):
    return ProbeFacts(answered=True, checksum_offload=True, counted=counted, lost=lost)


def statuses(counted, lost):
    probes = {("a", "b"): probe(counted, lost)}
    return [check.status for check in (*judge_loss(probes), *judge_uncounted(probes))]


def lossy(share, delay, seed):
    rng = random.Random(seed)
    return lambda number, now: rng.random() >= share and now + delay + number * 1e-7


def test_a_healthy_path_takes_three_round_trips():
    assert measure(lambda _, now: now + 0.001) == ((48, 0), pytest.approx(0.003), 48)


@pytest.mark.parametrize("share", [0.2, 0.36, 0.75])
@pytest.mark.parametrize("delay", [0.001, 0.08])
def test_heavy_loss_always_fails(share, delay):
    for seed in range(20):
        loss, seconds, _ = measure(lossy(share, delay, seed))
        assert statuses(*loss) == [Status.FAILED]
        assert seconds < 2 * (packet_loss.SECONDS + packet_loss.PAUSE)


def test_slight_loss_passes():
    assert not any(statuses(*measure(lossy(0.01, 0.001, seed))[0]) for seed in range(20))


@pytest.mark.parametrize(
    "answer_time",
    [
        pytest.param(lambda _, now: now + 0.7, id="satellite link"),
        pytest.param(lambda number, _: (number + 1) * 0.025, id="64 kbit/s"),
        pytest.param(lambda _, now: max(now + 0.001, 2.5), id="stalled daemon"),
        pytest.param(lambda _, now: now > 1 and now + 0.001, id="starting daemon"),
        pytest.param(lambda number, now: number not in range(9, 30) and now + 0.001, id="burst"),
        pytest.param(lambda number, now: now + 0.01 - number % 4 * 0.002, id="reordering"),
    ],
)
def test_other_conditions_are_no_loss(answer_time):
    assert statuses(*measure(answer_time)[0]) == []


def test_a_node_that_never_answers_has_no_loss_and_gets_few_probes():
    loss, _, probes = measure(lambda *_: None)
    assert loss == (0, 0)
    assert probes < 50


async def test_a_closed_prober_ends_the_count():
    closed = asyncio.get_running_loop().create_future()
    closed.set_result(False)
    assert await packet_loss.count_loss(lambda: closed) == (0, 0)


@pytest.mark.parametrize(
    ("counted", "lost", "expected"),
    [
        (200, 9, []),
        (200, 10, [Status.WARNING]),
        (200, 19, [Status.WARNING]),
        (200, 20, [Status.FAILED]),
        (40, 5, []),
        (39, 5, [Status.UNKNOWN]),
        (39, 6, [Status.FAILED]),
        (0, 0, [Status.UNKNOWN]),
        (0, 7, [Status.UNKNOWN]),
    ],
)
def test_thresholds(counted, lost, expected):
    assert statuses(counted, lost) == expected


def test_one_count_covers_a_path_and_silent_nodes_need_none():
    probes = {("a", "b"): probe(0), ("b", "a"): probe(), ("a", "docker"): ProbeFacts()}
    assert not list(judge_uncounted(probes))


INGRESS = Network(id="ingress", spec=NetworkSpec(ingress=True))


def task(service, node, network):
    return Task(
        service_id=service,
        service_annotations=Annotations(name=service),
        node_id=node.upper(),
        status=TaskStatus(state=TaskState.RUNNING),
        networks=(NetworkAttachment(network=Network(id=network)),),
    )


FACTS = ClusterFacts(
    nodes={name: Node(id=name.upper(), status=NodeStatus(state=NodeState.READY)) for name in "abc"},
    answers={name: NodeFacts() for name in "abc"},
    networks=[INGRESS],
    tasks=[
        task("db", "a", "blue"),
        task("", "b", "blue"),
        task("site", "b", "ingress"),
        task("aside", "a", "green"),
        task("aside", "c", "green"),
        replace(task("aside", "b", "green"), status=TaskStatus(state=TaskState.SHUTDOWN)),
    ],
    probes={("a", "b"): probe(lost=40), ("b", "a"): probe(lost=30), ("a", "c"): probe()},
    now=0,
)


def test_the_doctor_names_the_nodes_and_services_and_does_not_pass_the_tunnels():
    (check,) = (check for check in judge_cluster(FACTS) if check.name in {"loss", "tunnels"})
    assert (check.status, check.fault) == (Status.FAILED, "packet-loss")
    assert check.text.endswith("between a and b: 20% of round trips fail, which affects db, site")


def test_a_node_with_several_lossy_paths_is_one_finding():
    (check,) = judge_loss({("a", "c"): probe(lost=12), ("b", "c"): probe(lost=60)})
    assert check.status is Status.FAILED
    assert "between c and a, b: up to 30%" in check.text


@pytest.mark.parametrize(("service", "count"), [("db", 1), ("site", 1), ("aside", 0)])
def test_a_service_fails_only_if_it_uses_the_path(service, count):
    assert [check.status for check in judge_paths_of(FACTS, service)] == [Status.FAILED] * count


@pytest.mark.parametrize("fault", [replace(probe(), mtu=1398, device_mtu=1500), ProbeFacts()])
def test_a_service_is_shown_the_other_faults_of_its_tunnels(fault):
    facts = replace(FACTS, probes={("b", "a"): fault})
    (check,) = (check for check in judge_cluster(facts) if check.name == "tunnels")
    assert check.status is not Status.OK
    assert list(judge_paths_of(facts, "db")) == [check]
    assert not list(judge_paths_of(facts, "aside"))
    (on_worker,) = judge_paths_of(replace(facts, nodes={}), "db")
    assert on_worker == replace(check, status=Status.WARNING)


def test_paths_without_counted_probes_are_marked_as_not_measured():
    facts = replace(FACTS, probes={("a", "b"): probe(0)})
    for checks in (judge_cluster(facts), judge_paths_of(facts, "db")):
        assert [check.status for check in checks if check.name == "loss"] == [Status.UNKNOWN]


def test_a_worker_only_warns():
    (check,) = judge_paths_of(ClusterFacts(probes=FACTS.probes, now=0), "db")
    assert check.status is Status.WARNING


@pytest.mark.parametrize("back", [probe(), None])
def test_trace_reports_it_too(back):
    source, target = (Located(node=name, endpoint=EndpointFacts()) for name in "ab")
    path = Path(source=source, target=target, probe=probe(lost=40), probe_back=back)
    assert [check.fault for check in judge_tunnel(path)] == ["packet-loss"]


@pytest.mark.parametrize(("extra", "counted"), [(0, 48), (1, 0)])
async def test_a_node_counts_on_a_limited_number_of_paths(extra, counted, monkeypatch):
    async def count_loss(*_):
        return packet_loss.Loss(48)

    monkeypatch.setattr(paths, "count_loss", count_loss)
    peers = range(paths.MAX_COUNTED_PATHS + extra)
    losses = await paths._count_losses(PathProber, peers)
    assert losses == dict.fromkeys(peers, (counted, 0))
