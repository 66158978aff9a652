"""The doctor's verdicts on servers that are dead, hung, busy or only different."""

from dataclasses import replace

import pytest

from swarm.reports.facts import (
    MAX_LISTENERS,
    BackendState,
    ConnectionFacts,
    EndpointFacts,
    ListenerFacts,
    PublishedPortFacts,
    QueueFacts,
    SurveyFacts,
    TaskEndpointFacts,
    TaskFacts,
)
from swarm.reports.packets import Hook, Reply, ReplyFacts, Sighting
from swarmctl.diagnose.check import Status
from swarmctl.diagnose.paths.listeners import find_refusal
from swarmctl.diagnose.paths.packets import Outcome, Seen, judge_listeners
from swarmctl.diagnose.probes import plan_published, verdicts
from swarmctl.diagnose.probes.interior import judge_task
from swarmctl.diagnose.probes.model import (
    Probe,
    Result,
    Subject,
    Survey,
    SurveyedNode,
    SurveyedTask,
    Topic,
)
from swarmctl.diagnose.probes.queues import (
    BUSY_MILLISECONDS,
    FEW_DATAGRAMS,
    PATIENCE,
    SHORT_UDP_QUEUE,
    watch_queues,
)
from swarmctl.diagnose.probes.report import report
from swarmctl.diagnose.probes.servers import (
    compare_replicas,
    conclude,
    fail_closed_services,
    port_title,
)

FAILED, WARNING, UNKNOWN = Status.FAILED, Status.WARNING, Status.UNKNOWN
NODE = SurveyedNode(
    id="n1",
    name="w1",
    address="192.0.2.1",
    facts=SurveyFacts(addresses=("192.0.2.1",), ingress_id="in"),
)
BLUE = TaskEndpointFacts(
    endpoint=EndpointFacts(network_id="blue", network="blue", addresses=("10.0.1.3",)),
    state=BackendState.SERVING,
)
INGRESS = replace(BLUE, is_ingress=True)


def listener(port, protocol="tcp", address="0.0.0.0", **more):
    return ListenerFacts(protocol=protocol, address=address, port=port, **more)


def published(target, protocol="tcp"):
    return PublishedPortFacts(
        protocol=protocol, published=target, target=target, in_mesh=True, clients="any"
    )


def task(slot=1, *listeners, **changes):
    facts = TaskFacts(
        id=f"t{slot}",
        name=f"web.{slot}",
        service="web",
        container_id=f"c{slot}",
        endpoints=(BLUE, INGRESS),
        listeners=tuple(listener(it) if isinstance(it, int) else it for it in listeners),
        spec_digest="v1",
    )
    return SurveyedTask(NODE, replace(facts, **changes))


def missing_servers(tested):
    """Return the results for the published ports at which a packet finds no server."""
    results = []
    for port in tested.facts.ports:
        listeners = tested.facts.listeners
        if ending := judge_listeners(tested.hop, listeners, port.protocol, "10.0.1.3", port.target):
            subject = Subject(Topic.PUBLISHED, "web", tested.facts.id, str(port))
            results.append(verdicts.judge_ending(subject, port_title("web", port), ending, tested))
    return results


@pytest.mark.parametrize(
    ("listeners", "ports", "changes", "status"),
    [
        ([], [published(80)], {}, FAILED),
        ([9100], [published(80), published(443)], {}, FAILED),
        ([listener(80, "udp")], [published(80)], {}, FAILED),
        ([80], [published(80), published(443)], {}, WARNING),
        ([], [published(53, "udp")], {}, WARNING),
        ([], [published(53, "udp")], {"port_count": 20}, WARNING),
        ([81], [published(80)], {"port_count": 20}, WARNING),
        ([], [published(80)], {"port_count": 20}, FAILED),
        ([], [published(80)], {"port_count": 20, "is_on_host": True}, WARNING),
    ],
)
def test_a_task_without_any_published_tcp_server_is_dead(listeners, ports, changes, status):
    results = missing_servers(task(1, *listeners, ports=tuple(ports), **changes))
    assert {result.status for result in results} == {status}
    assert ("swarm service update --force web" in results[0].fix) == (status is FAILED)


@pytest.mark.parametrize("protocol", ["udp", "tcp"])
@pytest.mark.parametrize(("listeners", "status"), [([80], WARNING), ([], FAILED)])
def test_an_idle_range_takes_one_line(protocol, listeners, status):
    ports = (published(80), *(published(port, protocol) for port in range(20000, 20007)))
    tasks = [task(slot, *listeners, ports=ports) for slot in (1, 2)]
    results = [result for it in tasks for result in missing_servers(it)]
    assert [check.status for check in report(conclude(results, tasks))] == [status]


def test_a_replica_that_lacks_a_published_port_is_named_beside_an_idle_range():
    ports = (published(80), published(443), published(20000, "udp"), published(20001, "udp"))
    tasks = [task(1, 80, 443, listener(20000, "udp"), ports=ports), task(2, 80, ports=ports)]
    results = [result for it in tasks for result in missing_servers(it)]
    replica, idle = report(conclude(results, tasks))
    assert "nothing in web.2 on w1 listens on port 443/tcp" in replica.text
    assert "20000/udp" in idle.text


@pytest.mark.parametrize(
    ("ports", "named"),
    [
        ([[80], [80], []], [3]),
        ([[80], []], [2]),
        ([[80], [], []], [2, 3]),
        ([[80, 9100], [9100]], [2]),
        ([[80, 7001], [80, 7002], [7003]], [3]),
        ([[80, 40001], [80, 40002], [40003]], [3]),
        ([[80], [80], [listener(80, address="127.0.0.1")]], [3]),
        ([[listener(53, "udp")], []], [2]),
        ([[80, listener(53, "udp")], [80, listener(53, "udp")], [80]], [3]),
        pytest.param([[7001], [7002], [7003]], [], id="ports of their own"),
        pytest.param([[7001], [7002]], [], id="two with ports of their own"),
        pytest.param([[7001], [7002], [7001], [7002]], [], id="shards"),
        pytest.param([[80, 2888], [80], [80]], [], id="a leader"),
        pytest.param([[40001], []], [], id="an ephemeral port"),
        pytest.param([[80, listener(20000, "udp")], [80]], [], id="a port on demand"),
        pytest.param([[], []], [], id="workers"),
        pytest.param([range(1, 1 + MAX_LISTENERS), [80]], [], id="an abridged list"),
    ],
)
def test_which_replicas_lack_a_port(ports, named):
    results = compare_replicas(task(slot, *own) for slot, own in enumerate(ports, 1))
    assert [result.title for result in results] == [f"web.{slot} on w1" for slot in named]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({}, {"spec_digest": "v2"}),
        ({}, {"service": "other"}),
        ({"endpoints": (INGRESS,)}, {"endpoints": (INGRESS,)}),
    ],
)
def test_only_identical_tasks_on_overlay_networks_are_compared(first, second):
    assert not list(compare_replicas([task(1, 80, **first), task(2, **second)]))


LONG = SHORT_UDP_QUEUE + 1
WORK = BUSY_MILLISECONDS // PATIENCE


def tcp(length=2, connections=(1, 2), taken=0, **more):
    return QueueFacts(
        protocol="tcp", port=80, length=length, connections=tuple(connections), taken=taken, **more
    )


def udp(length=LONG, port=53, **more):
    return QueueFacts(protocol="udp", port=port, length=length, **more)


def watch(queue_at, **changes):
    """Watch a queue, given as a function of the look's number. Return the results and seconds.

    The function may also return None for an empty queue, or a whole survey.
    """
    numbers = iter(range(1, 100))
    pauses = []

    def look(_):
        queue = queue_at(next(numbers))
        if isinstance(queue, Survey):
            return queue
        return Survey(tasks=[task(queues=(queue,) if queue else (), **changes)])

    results = list(watch_queues([task(queues=(queue_at(0),), **changes)], look, pauses.append))
    return results, sum(pauses)


SILENT = Survey(errors={"n1": "no answer"})
QUEUES = {
    "hung": (lambda n: tcp(), FAILED),
    "hung, with more clients": (lambda n: tcp(2 + n, range(2 + n)), FAILED),
    "hung, with another port that works": (lambda n: tcp(taken=n), FAILED),
    "hung, and all clients have reset": (lambda n: tcp(connections=()), FAILED),
    "hung, and the client has left": (lambda n: tcp(1, [1], has_losses=True), FAILED),
    "hung, and the node misses a look": (lambda n: SILENT if n == 3 else tcp(), FAILED),
    "one long request": (lambda n: tcp(cpu_milliseconds=n * WORK), WARNING),
    "hung, with a timer": (lambda n: tcp(cpu_milliseconds=9999 + n * (WORK - 1)), FAILED),
    "spinning, and a client has left": (
        lambda n: tcp(cpu_milliseconds=n * WORK, has_losses=True),
        FAILED,
    ),
    "a few datagrams": (lambda n: udp(SHORT_UDP_QUEUE - PATIENCE - 1 + n), WARNING),
    "one datagram after an old overflow": (lambda n: udp(800, has_losses=True), WARNING),
    "one patient client": (lambda n: tcp(1, [1]), WARNING),
    "the node stops answering": (lambda n: SILENT if n else tcp(), UNKNOWN),
    "the task ends": (lambda n: Survey() if n > 3 else tcp(), None),
    "busy, with a constant queue": (lambda n: tcp(2, [n, n + 1], taken=n), None),
    "busy, with a growing queue": (lambda n: tcp(2 + n, range(n, 2 + 2 * n), taken=n), None),
    "busy, with a long queue": (lambda n: tcp(4096, (), taken=n), None),
    "busy with reset connections": (lambda n: tcp(50 - n, [1], taken=n), None),
    "slow": (lambda n: tcp() if n <= PATIENCE else tcp(2, [2, 3], taken=1), None),
    "filling": (lambda n: udp(LONG + n), FAILED),
    "filling, after the doctor's lookups": (lambda n: udp(LONG + n, taken=min(n, 1)), FAILED),
    "full, in a task with lookups": (lambda n: udp(has_losses=True, taken=2 * n), FAILED),
    "a stray datagram": (lambda n: udp(), WARNING),
    "a slow reader": (lambda n: udp(LONG + n, taken=n, has_losses=True), UNKNOWN),
    "a steady reader": (lambda n: udp(taken=n), UNKNOWN),
    "a reader that catches up": (lambda n: udp(LONG + n % 3, taken=n), None),
    "a client's socket": (lambda n: udp(LONG + n, port=40000), None),
}


@pytest.mark.parametrize(("queue_at", "status"), QUEUES.values(), ids=QUEUES)
def test_only_a_queue_that_does_not_move_is_a_problem(queue_at, status):
    results, seconds = watch(queue_at)
    assert [result.status for result in results] == [status] * bool(status)
    if status in {FAILED, WARNING}:
        assert (results[0].fault, results[0].title) == ("not-accepting", "web.1 on w1")
        assert seconds == PATIENCE


def test_an_unread_datagram_at_a_published_port_is_no_failure():
    (result,), _ = watch(lambda n: udp(), ports=(published(53, "udp"),))
    assert result.status is WARNING


def test_a_working_server_causes_no_wait():
    assert not list(watch_queues([task(1, 80)], look=pytest.fail, sleep=pytest.fail))
    assert watch(lambda n: None if n else tcp()) == ([], 0)
    (result,), seconds = watch(lambda n: udp(has_losses=True, taken=n * FEW_DATAGRAMS))
    assert (result.status, seconds) == (UNKNOWN, 1)


@pytest.mark.parametrize("changes", [{"is_paused": True}, {"stopped_servers": ("httpd",)}])
def test_a_stopped_server_is_not_reported_twice(changes):
    assert watch(lambda n: tcp(), **changes) == ([], 0)


def test_a_hung_server_does_not_count_as_answering():
    results, _ = watch(lambda n: tcp())
    for topic in (Topic.PUBLISHED, Topic.OVERLAY, Topic.NAMES):
        results.append(Result(subject=Subject(topic, "web"), status=Status.OK))
    results.append(Result(subject=Subject(Topic.OVERLAY, "other"), status=Status.OK))
    assert [(check.name, check.status) for check in report(conclude(results, []))] == [
        ("tasks", FAILED),
        ("published", UNKNOWN),
        ("overlay", Status.OK),
        ("overlay", UNKNOWN),
        ("names", Status.OK),
    ]


def undelivered(tested, topic, reply):
    """Judge a packet that has reached the task's port 80, and was ignored or refused."""
    planned = plan_published.plan_ports(tested, [NODE])
    probe = next(it for it in planned if isinstance(it, Probe))
    probe = replace(probe, subject=probe.subject._replace(topic=topic))
    sighting = Sighting(station=Hook.DELIVERED, destination="10.0.1.3", port=80)
    outcome = Outcome(
        journey=probe.journey,
        answer=ReplyFacts(reply=reply),
        there=[Seen(tested.hop, sighting)],
        back=[Seen(probe.journey.path[0], sighting)] if reply else [],
    )
    return verdicts.judge(probe, outcome, verdicts.ending_of(probe, outcome)).status


@pytest.mark.parametrize(
    ("waiting", "topic", "reply", "status"),
    [
        pytest.param(129, Topic.PUBLISHED, Reply.NONE, UNKNOWN, id="a full queue"),
        (0, Topic.PUBLISHED, Reply.NONE, FAILED),
        (129, Topic.PUBLISHED, Reply.REFUSED, FAILED),
        (0, Topic.OVERLAY, Reply.REFUSED, FAILED),
        (0, Topic.OVERLAY, Reply.NONE, FAILED),
        (0, Topic.PUBLISHED, Reply.REFUSED, FAILED),
    ],
)
def test_when_a_listener_may_leave_a_packet_unanswered(waiting, topic, reply, status):
    tested = task(1, listener(80, waiting=waiting), ports=(published(80),))
    assert undelivered(tested, topic, reply) is status


def test_a_server_on_one_interface_is_described_by_that():
    bound = [listener(80, address="10.0.1.3", interface="eth0")]
    assert find_refusal("in web", bound, "tcp", "10.0.1.3", 80) is None
    assert "only on eth0" in find_refusal("in web", bound, "tcp", "10.0.2.3", 80).text


def local(port, protocol="tcp"):
    return listener(port, protocol, "127.0.0.1")


OWN_RESOLVER = {"lookup": ConnectionFacts(), "has_own_resolver": True}


@pytest.mark.parametrize(
    ("tested", "status"),
    [
        (task(1, local(6379)), WARNING),
        (task(1, local(6379), local(9121), listener(40000, "udp")), WARNING),
        (task(1, local(6379), 80), None),
        (task(1, local(9100)), None),
        (task(1, local(53, "udp"), local(40000)), None),
        (task(1, listener(80, waiting=3)), None),
        (task(**OWN_RESOLVER), WARNING),
        (task(**OWN_RESOLVER, may_route=True), UNKNOWN),
        (task(lookup=ConnectionFacts(error="refused"), may_route=True), FAILED),
    ],
)
def test_what_deserves_a_warning(tested, status):
    results = [it for it in judge_task(tested) if it.status is not Status.OK]
    assert [it.status for it in results] == [status] * bool(status)


def test_the_server_is_not_blamed_for_a_packet_that_arrives_untranslated():
    tested = task(1, 80, ports=(replace(published(80), published=8086),))
    probe = next(it for it in plan_published.plan_ports(tested, [NODE]) if isinstance(it, Probe))
    there = [Seen(tested.hop, Sighting(station=Hook.DELIVERED, destination="10.0.1.3", port=8086))]
    outcome = Outcome(journey=probe.journey, answer=ReplyFacts(reply=Reply.REFUSED), there=there)
    result = verdicts.judge(probe, outcome, verdicts.ending_of(probe, outcome))
    assert (result.status, result.fault) == (FAILED, "routing")
    assert "at port 8086, without being translated to the target port 80" in result.text


def behind_firewalls(
    ports, dropped, *, may_select=False, port_count=0, is_own=False, is_reply=False
):
    """Return the statuses if two nodes drop these pairs of a node's ID and a port."""
    nodes = [
        SurveyedNode(
            id=f"n{number}",
            name=f"w{number}",
            address=f"192.0.2.{number}",
            facts=SurveyFacts(addresses=(f"192.0.2.{number}",), ingress_id="in"),
        )
        for number in (1, 2)
    ]
    tested = SurveyedTask(nodes[0], task(1, 80, ports=ports, port_count=port_count).facts)
    planned = [it for it in plan_published.plan_ports(tested, nodes) if not ports[0].in_mesh]
    for entrance in plan_published.entrances([tested], nodes):
        planned += plan_published.plan_entrance(entrance, nodes)
    drop = Sighting(station=Hook.FORWARD, drop="a rule", drop_may_select=may_select)
    results = []
    for probe in planned:
        is_from_outside = probe.journey.path[0] != probe.entry.host
        if is_from_outside != is_own and (probe.entry.id, probe.journey.packet.port) in dropped:
            there = [Seen(probe.entry.host, drop)]
            back = there if is_reply else []
            outcome = Outcome(journey=probe.journey, answer=ReplyFacts(), there=there, back=back)
            results.append(verdicts.judge(probe, outcome, verdicts.ending_of(probe, outcome)))
    return {it.status for it in fail_closed_services(results, [tested], ["n1", "n2"])}


BOTH = {("n1", 80), ("n2", 80)}


@pytest.mark.parametrize(
    ("ports", "dropped", "changes", "status"),
    [
        ([published(80)], BOTH, {}, FAILED),
        ([published(80), published(53, "udp")], BOTH, {}, FAILED),
        ([replace(published(80), in_mesh=False)], {("n1", 80)}, {}, FAILED),
        ([published(80)], {("n1", 80)}, {}, WARNING),
        ([published(80), published(443)], BOTH, {}, WARNING),
        ([published(80, "udp")], BOTH, {}, WARNING),
        ([replace(published(80), in_mesh=False)], BOTH, {"is_own": True}, WARNING),
        ([published(80)], BOTH, {"is_reply": True}, WARNING),
        ([published(80)], BOTH, {"may_select": True}, WARNING),
        ([published(80)], BOTH, {"port_count": 20}, WARNING),
    ],
)
def test_a_service_fails_if_all_its_tcp_ports_are_closed_to_all(ports, dropped, changes, status):
    assert behind_firewalls(tuple(ports), dropped, **changes) == {status}
