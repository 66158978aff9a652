"""How test packets are divided into runs, so that no watch traces more than is needed."""

from collections import defaultdict

from swarm.reports.facts import Facts
from swarm.reports.packets import Namespace, Packet, Reply, ReplyFacts, WatchFacts, WatchStep
from swarmctl.diagnose.nodes import Answer
from swarmctl.diagnose.paths import follow
from swarmctl.diagnose.paths.follow import MAX_WATCHED_PACKETS
from swarmctl.diagnose.paths.packets import Journey, container_hop, router_hop

CLIENT = container_hop("n1", "n1", "c1", "client")
ROUTER = router_hop("n1", "n1", "blue", "blue")


class Node:
    """Records the ports of each run's packets, and what each run watches."""

    def __init__(self) -> None:
        self.ports = defaultdict(list)
        self.watched = defaultdict(dict)

    def ask_each(self, questions):
        return [Answer(node_id="n1", node="n1", facts=self._facts(it)) for it in questions.values()]

    def _facts(self, question) -> Facts:
        if send := question.send:
            self.ports[send.packets[0].token] = [packet.port for packet in send.packets]
            return Facts(replies=(ReplyFacts(reply=Reply.ACCEPTED),) * len(send.packets))
        if question.watch.step is WatchStep.START:
            for it in question.watch.namespaces:
                self.watched[question.watch.run][it.namespace] = it.is_brief
        return Facts(watch=WatchFacts())


def journey(port, *watched, protocol="tcp", hold=None) -> Journey:
    packet = Packet(protocol=protocol, port=port)
    return Journey(packet=packet, path=(CLIENT, ROUTER), watched=watched, hold=hold)


def runs(journeys, *, is_thorough=False) -> dict[tuple[int, ...], dict[Namespace, bool]]:
    node = Node()
    outcomes = follow.follow(node, journeys, is_thorough=is_thorough)
    assert [outcome.journey for outcome in outcomes] == journeys
    return {tuple(ports): node.watched[run] for run, ports in node.ports.items()}


def test_only_packets_that_need_the_same_detail_share_a_run(monkeypatch) -> None:
    monkeypatch.setattr(follow, "PAUSES", ())
    journeys = [
        journey(1),
        journey(2, ROUTER),
        journey(3, ROUTER, protocol="udp"),
        journey(4, ROUTER, hold=ROUTER),
        journey(5, ROUTER, CLIENT),
        journey(6, ROUTER, protocol="icmp"),
    ]
    in_full = {ROUTER.namespace: False, CLIENT.namespace: False}
    assert runs(journeys) == {(1,): {}, (2, 6): {ROUTER.namespace: True}, (3, 4, 5): in_full}
    assert runs(journeys, is_thorough=True) == {(1, 2, 3, 4, 5, 6): in_full}


def test_watched_runs_are_smaller_than_others() -> None:
    ports = range(MAX_WATCHED_PACKETS + 1)
    assert list(map(len, runs([journey(it) for it in ports]))) == [len(ports)]
    assert list(map(len, runs([journey(it, ROUTER) for it in ports]))) == [MAX_WATCHED_PACKETS, 1]
