"""The doctor's rounds, against nodes whose answers a script changes from round to round."""

from dataclasses import dataclass, field, replace

import pytest

from swarm.model import Node, NodeState, NodeStatus, Task
from swarm.reports.facts import (
    BackendState,
    ClientFacts,
    DefaultRouteFacts,
    EndpointFacts,
    Facts,
    ListenerFacts,
    NodeFacts,
    SurveyFacts,
    TaskEndpointFacts,
    TaskFacts,
    WayOut,
)
from swarm.reports.packets import (
    NOWHERE,
    GatewayState,
    Hook,
    Namespace,
    Reply,
    ReplyFacts,
    Sighting,
    UplinkFacts,
    WatchFacts,
)
from swarmctl.diagnose.check import Status
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.nodes import Answer
from swarmctl.diagnose.paths import follow
from swarmctl.diagnose.probes import rounds
from swarmctl.diagnose.probes.report import report

NAMES = ("n1", "n2", "n3", "n4")
VIP = "10.0.1.100"


def replica(number, *ports, state=BackendState.SERVING, **changes):
    endpoint = EndpointFacts(
        network_id="blue",
        network="blue",
        addresses=(f"10.0.1.{number}",),
        vtep="192.0.2.1",
        service="web",
        virtual_ips=(VIP,),
    )
    listeners = (ListenerFacts(protocol="tcp", address="0.0.0.0", port=it) for it in ports or [80])
    return TaskFacts(
        id=f"t{number}",
        name=f"web.{number}",
        service="web",
        container_id=f"t{number}",
        endpoints=(TaskEndpointFacts(endpoint=endpoint, state=state),),
        listeners=tuple(listeners),
        **changes,
    )


@dataclass
class World:
    """What the nodes answer during one round.

    Attributes:
        lost: the pairs of a client and an address between which packets are lost.
        missed: the pairs of a node and a kind of query that fail.
    """

    tasks: dict = field(default_factory=lambda: {"n1": [replica(1)], "n2": [replica(2)]})
    clients: dict = field(default_factory=lambda: {"n3": ["a"], "n4": ["b"]})
    lost: frozenset = frozenset()
    missed: frozenset = frozenset()
    without_gossip: frozenset = frozenset()
    refusing: frozenset = frozenset()
    gateway: str = GatewayState.ANSWERS
    dropping_table: str = "overswarm"
    routes: dict = field(default_factory=dict)


class ScriptedNodes:
    """Each survey begins a round with the next world. The last world stays."""

    limit = ""
    all = tuple(Node(id=name, status=NodeStatus(state=NodeState.READY)) for name in NAMES)

    def __init__(self, worlds):
        self._worlds = worlds
        self._lost = {}
        self._held = {}
        self.packets = []  # by round

    def name(self, node_id):
        return node_id

    def ask(self, question, *node_ids):
        return self.ask_each(dict.fromkeys(node_ids, question))

    def ask_each(self, questions):
        if any(question.survey for question in questions.values()):
            self.packets.append([])
        return [self._answer(*item) for item in questions.items()]

    def _answer(self, node, question):
        world = self._worlds[min(len(self.packets), len(self._worlds)) - 1]
        kind = next(it for it in ("survey", "clients", "watch", "send") if getattr(question, it))
        if (node, kind) in world.missed:
            return Answer(node_id=node, node=node, error="timeout")
        facts = getattr(self, f"_{kind}")(world, node, getattr(question, kind))
        return Answer(node_id=node, node=node, facts=facts)

    def _survey(self, world, node, question):
        tasks = (task for task in world.tasks.get(node, ()) if task.id in question.task_ids)
        route = world.routes.get(node) if question.tests_gateway else None
        survey = SurveyFacts(tasks=tuple(tasks), default_route=route, has_endpoints=bool(route))
        return Facts(survey=survey)

    def _clients(self, world, node, question):
        offer = ClientFacts(is_refused=node in world.refusing)
        if offer.is_refused and node in world.without_gossip:
            offer = replace(offer, has_policy=True)
        if node in world.clients and not offer.is_refused:
            chosen = min(world.clients[node], key=lambda name: name not in question.preferred)
            endpoint = EndpointFacts(container_id=chosen, network_id="blue", network="blue")
            offer = ClientFacts(endpoint=endpoint, is_backend=node not in world.without_gossip)
        return Facts(clients=(offer,) * len(question.servers))

    def _send(self, world, node, question):
        self.packets[-1] += question.packets
        lost = [it for it in question.packets if (it.container_id, it.address) in world.lost]
        self._lost[node] = lost
        self._held[node] = [it for it in question.packets if it.is_held and it not in lost]
        replies = (Reply.NONE if it in lost else Reply.ACCEPTED for it in question.packets)
        return Facts(replies=tuple(ReplyFacts(reply=reply) for reply in replies))

    def _watch(self, world, node, _):
        sightings = (
            Sighting(
                token=packet.token,
                namespace=Namespace(network_id="blue"),
                station=Hook.FORWARD,
                drop="a rule",
                drop_table=world.dropping_table,
            )
            for packet in self._lost.get(node, ())
        )
        uplink = UplinkFacts(gateway_state=world.gateway, routes_replies=True, admits_replies=True)
        held = (
            Sighting(
                token=it.token, station=Hook.LEFT, is_held=True, is_translated=True, uplink=uplink
            )
            for it in self._held.get(node, ())
        )
        return Facts(watch=WatchFacts(sightings=(*sightings, *held)))


class Run:
    def __init__(self, *worlds, service="web"):
        nodes = ScriptedNodes(worlds)
        facts = ClusterFacts(
            now=0,
            nodes={node.id: node for node in nodes.all},
            answers={name: NodeFacts(advertise_addr=f"192.0.2.{name[1]}") for name in NAMES},
        )
        tester = rounds._Tester(nodes, facts, service)
        placed = worlds[0].tasks.items()
        tasks = [Task(id=task.id, node_id=node) for node, own in placed for task in own]
        self.checks = [*report(tester.test(tasks), is_partial=tester.is_partial), *tester.gaps()]
        self.packets = nodes.packets

    def texts(self, *statuses):
        return [check.text for check in self.checks if check.status in statuses]

    @property
    def problems(self):
        return self.texts(Status.FAILED, Status.WARNING)

    @property
    def passed(self):
        return {check.name for check in self.checks if check.status is Status.OK}

    @property
    def first_packets(self):
        return sorted((it.container_id, it.address, it.port) for it in self.packets[0])


@pytest.fixture(autouse=True)
def _without_waits_and_traces(monkeypatch):
    monkeypatch.setattr(rounds, "PAUSE", 0)
    monkeypatch.setattr(follow, "PAUSES", ())
    monkeypatch.setattr(rounds, "find_cause", lambda *_: None)


WELL = World()
BROKEN = World(lost={("a", "10.0.1.1")})
QUERIES = [("n1", "survey"), ("n3", "survey"), ("n3", "clients"), ("n3", "send")]
WITHDRAWN = {"n1": [replica(1, state=BackendState.WITHDRAWN)], "n2": [replica(2)]}
UNEXAMINED = {"n1": [replica(1, error="no namespace")], "n2": [replica(2)]}
NO_RETEST = {
    **{" misses ".join(query): replace(BROKEN, missed={query}) for query in QUERIES},
    "no longer a backend": World(tasks=WITHDRAWN),
    "namespace not examined": World(tasks=UNEXAMINED),
    "port closed": World(tasks={"n1": [replica(1, 81)], "n2": [replica(2)]}),
    "client refused": World(refusing={"n3"}),
}


def test_a_healthy_service_takes_one_round():
    run = Run(WELL)
    assert (len(run.packets), run.passed) == (1, {"tasks", "overlay"})
    assert len(run.checks) == 2


def test_a_lasting_failure_is_reported_after_three_rounds_with_the_clients_node():
    run = Run(BROKEN)
    (text,) = run.texts(Status.FAILED)
    assert "web.1 on n1 (network blue, port 80/tcp) for a client on n3" in text
    assert "repeated" not in text
    assert [len(packets) for packets in run.packets[1:]] == [1, 1]
    assert run.passed == {"tasks"}


@pytest.mark.parametrize("before", [[], [BROKEN], *([world] for world in NO_RETEST.values())])
@pytest.mark.parametrize(
    "after",
    [
        WELL,
        replace(BROKEN, tasks={"n2": [replica(2)]}),
        replace(BROKEN, clients={"n4": ["b"]}),
        replace(BROKEN, clients={"n3": ["new"]}),
    ],
    ids=["passes", "task ends", "client ends", "client is replaced"],
)
def test_a_problem_ends_with_a_passed_retest_or_its_task_or_client(before, after):
    run = Run(BROKEN, *before, after)
    assert len(run.checks) == 2
    assert run.passed == {"tasks", "overlay"}


@pytest.mark.parametrize("reason", NO_RETEST)
def test_a_problem_stays_if_no_retest_is_possible(reason):
    run = Run(BROKEN, NO_RETEST[reason])
    (text,) = run.problems
    assert "web.1 on n1" in text
    assert text.endswith("the test could not be repeated")
    assert "overlay" not in run.passed


@pytest.mark.parametrize("is_last", [False, True])
@pytest.mark.parametrize("world", [*NO_RETEST.values(), replace(BROKEN, missed={("n3", "watch")})])
def test_a_failure_stays_a_failure_if_one_retest_is_impossible(world, is_last):
    run = Run(BROKEN, BROKEN, world) if is_last else Run(BROKEN, world, BROKEN)
    (text,) = run.texts(Status.FAILED)
    assert "where a rule drops them" in text
    assert run.problems == [text]


def test_a_client_that_starts_meanwhile_does_not_take_over_the_retest():
    assert Run(BROKEN, replace(BROKEN, clients={"n3": ["new", "a"]})).texts(Status.FAILED)


def test_a_virtual_address_does_not_pass_without_the_node_of_a_replica():
    assert Run(World(lost={("a", VIP)}), World(missed={("n1", "survey")})).problems
    assert Run(
        World(lost={("a", VIP)}), World(tasks={"n2": [replica(2)]}, lost={("a", VIP)})
    ).problems
    assert not Run(World(lost={("a", VIP)}), World(tasks={})).problems


PAUSED = World(tasks={"n1": [replica(1, is_paused=True)], "n2": [replica(2)]})
STALE = World(without_gossip={"n3"})


@pytest.mark.parametrize(
    ("first", "later", "stays"),
    [
        (PAUSED, PAUSED, True),
        (PAUSED, WELL, False),
        (PAUSED, World(tasks={}), False),
        (PAUSED, World(missed={("n1", "survey")}), True),
        (PAUSED, World(missed={("n3", "survey")}), False),
        (PAUSED, World(tasks=UNEXAMINED), True),
        (STALE, STALE, True),
        (STALE, WELL, False),
        (replace(STALE, refusing={"n3"}),) * 2 + (True,),
        (World(refusing={"n3"}),) * 2 + (False,),
        (STALE, World(clients={}), False),
        (STALE, World(missed={("n3", "survey")}), True),
        (STALE, World(missed={("n3", "clients")}), True),
    ],
)
def test_a_problem_without_a_packet_needs_an_answer_to_end(first, later, stays):
    assert bool(Run(first, later).texts(Status.FAILED)) is stays


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"clients": {}}, "no other container was found"),
        (
            {"missed": {("n3", "clients")}},
            "from n3, because the query for clients there has failed",
        ),
        ({"missed": {("n3", "survey")}}, "the nodes that take part have no client"),
        ({"refusing": {"n3"}}, "policies admit no running container"),
    ],
)
def test_why_a_service_had_no_client(changes, words):
    run = Run(replace(World(clients={"n3": ["a"]}), **changes))
    assert words in run.texts(Status.UNKNOWN)[0]
    assert run.passed == {"tasks"}


def test_a_node_that_misses_the_query_is_named_although_others_have_clients():
    (text,) = Run(World(missed={("n3", "clients")})).texts(Status.UNKNOWN)
    assert "web on blue from n3" in text


EVERYWHERE = World(
    tasks={"n1": [replica(1), replica(3), replica(5)], "n2": [replica(2)]},
    clients={name: [f"on {name}"] for name in NAMES},
)


@pytest.mark.parametrize("node", NAMES)
@pytest.mark.parametrize("numbers", [(1, 3, 5), (2,), (100,)])
def test_each_node_with_a_client_tests_each_node_of_a_service_and_its_address(node, numbers):
    lost = {(f"on {node}", f"10.0.1.{number}") for number in numbers}
    (text,) = Run(replace(EVERYWHERE, lost=lost)).texts(Status.FAILED)
    assert f"for a client on {node}" in text


@pytest.mark.parametrize("service", ["web", ""])
@pytest.mark.parametrize("node", NAMES)
def test_a_node_that_lacks_the_backends_is_named(node, service):
    (text,) = Run(replace(EVERYWHERE, without_gossip={node}), service=service).problems
    assert text.startswith(f"{node} lacks these running tasks")


def test_without_a_services_name_each_node_tests_it_once_up_to_a_limit(monkeypatch):
    world = replace(EVERYWHERE, tasks={"n1": [replica(1)]})
    packets = Run(world, service="").first_packets
    assert [it[0] for it in packets if it[1] != VIP] == [f"on {name}" for name in NAMES]
    assert len(packets) == len(NAMES) + 1
    assert len(Run(EVERYWHERE, service="").first_packets) <= 4 + (len(NAMES) - 1) + 1
    monkeypatch.setattr(rounds, "MAX_FURTHER_CLIENTS", 1)
    run = Run(world, service="")
    assert len(run.first_packets) == 3
    assert "1 of 3 further nodes" in run.texts(Status.UNKNOWN)[0]


@pytest.mark.parametrize(
    ("first", "second", "port"),
    [
        ((80,), (80,), 80),
        ((71, 80), (72, 80), 80),
        ((71,), (72,), 0),
        ((1, 2, 3, 4, 80), (80,), 80),
    ],
)
def test_a_virtual_address_is_tested_at_a_shared_port_or_with_a_ping(first, second, port):
    run = Run(World(tasks={"n1": [replica(1, *first)], "n2": [replica(2, *second)]}))
    assert [it for it in run.first_packets if it[1] == VIP] == [("a", VIP, port), ("b", VIP, port)]


def test_a_lost_packet_is_no_problem_once_a_retest_excuses_it():
    excused = replace(BROKEN, dropping_table="overswarm-clients")
    run = Run(excused)
    assert (run.problems, len(run.texts(Status.UNKNOWN))) == ([], 1)
    assert Run(BROKEN, BROKEN, excused).texts(Status.FAILED)


def test_a_replica_that_lacks_a_port_is_named_unless_it_opens_that_meanwhile():
    def world(*ports):
        first, second = replica(1, 80, 81, spec_digest="a"), replica(2, *ports, spec_digest="a")
        return World(tasks={"n1": [first], "n2": [second]})

    assert Run(world(80)).problems == ["other replicas listen on port 81/tcp, but not web.2 on n2"]
    assert not Run(world(80), world(80, 81)).problems


WAY_OUT = {"way_out": WayOut.OPEN, "outside_address": "192.0.2.2", "leaves_through_host": True}
OUTBOUND = World(tasks={"n1": [replica(1, **WAY_OUT)]})
DEAD_GATEWAY = replace(OUTBOUND, gateway=GatewayState.SILENT)
WITHOUT_ARP = replace(OUTBOUND, gateway=GatewayState.UNKNOWN)


@pytest.mark.parametrize(
    ("worlds", "status"),
    [
        ([OUTBOUND], Status.OK),
        ([WITHOUT_ARP], Status.UNKNOWN),
        ([DEAD_GATEWAY], Status.FAILED),
        ([DEAD_GATEWAY, OUTBOUND], Status.OK),
        ([DEAD_GATEWAY, WITHOUT_ARP], Status.FAILED),
        ([replace(WITHOUT_ARP, lost={("t1", NOWHERE)}), WITHOUT_ARP], Status.UNKNOWN),
    ],
)
def test_the_outbound_path_passes_only_with_its_gateway(worlds, status):
    assert [check.status for check in Run(*worlds).checks if check.name == "outbound"] == [status]


def test_a_virtual_address_stays_a_problem_while_one_of_its_tasks_runs():
    later = World(tasks={}, missed={("n2", "survey")})
    assert Run(World(lost={("a", VIP)}), later).problems


def test_a_warning_on_another_path_does_not_replace_a_failure():
    broken = World(lost={("a", VIP)})
    later = replace(broken, missed={("n1", "survey")}, dropping_table="mine")
    assert Run(broken, broken, later).texts(Status.FAILED)


def test_a_warning_gets_a_last_round_if_its_retest_was_impossible():
    starting = World(tasks={"n1": [replica(1, state=BackendState.STARTING)]})
    assert len(Run(starting).packets) == 2
    assert not Run(starting, World(missed={("n1", "survey")}), WELL).problems


ROUTE = DefaultRouteFacts(interface="eth0", gateway_state=GatewayState.ANSWERS)
ROUTED = replace(OUTBOUND, routes={"n3": ROUTE})
UNROUTED = replace(OUTBOUND, routes={"n3": DefaultRouteFacts()})


@pytest.mark.parametrize(
    ("later", "stays"),
    [(UNROUTED, True), (replace(ROUTED, missed={("n3", "survey")}), True), (ROUTED, False)],
)
def test_a_host_without_a_task_lacks_its_route_until_a_retest_passes(later, stays):
    run = Run(UNROUTED, later, service="")
    assert ["n3 has no route" in text for text in run.problems] == [True] * stays
    assert ("outbound" in run.passed) is not stays


def test_the_outbound_check_names_the_hosts_that_were_tested():
    assert Run(ROUTED, service="").texts(Status.OK)[-1] == (
        "packets get out, replies get in, and the gateway answers on n1, in tests of 1 service;"
        " on n3, only the gateway was tested, and it answers"
    )


def test_a_ping_is_not_reported_as_a_servers_answer():
    run = Run(World(tasks={"n1": [replace(replica(1), listeners=())]}))
    assert run.texts(Status.OK)[-1] == "the tasks of web have no open port, and were only pinged"
    assert "pinged" not in Run(WELL).texts(Status.OK)[-1]


def test_passed_checks_say_if_a_node_was_left_out():
    texts = Run(World(missed={("n2", "survey")})).texts(Status.OK)
    assert [text.startswith("on the tested nodes, ") for text in texts] == [True, True]
    assert "tested nodes" not in Run(WELL).texts(Status.OK)[0]
