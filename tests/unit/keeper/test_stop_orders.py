"""The messages between the leader and a keeper, and what the keeper does with them."""

import pytest

from agent.keeper.orders import Briefing, StopOrders, StoppableTask
from manager.rpc.dispatcher import _keeper_untrusted
from swarm import keeper_protocol
from swarm.api import codec
from swarm.errors import InvalidArgumentError, WireError
from swarm.keeper_protocol import MAX_ORDER, MAX_TASKS, Answer, encode_order, encode_query
from swarm.model import KeeperContact, Node, NodeStatus

KEY = bytes(range(32))
ORDER = encode_order(KEY, bytes(16), ["t1"])


class Processes:
    def __init__(self):
        self.running = {"c1", "c2"}
        self.events = []

    def is_running(self, task):
        return task.container_id in self.running

    def send_signal(self, task, name):
        self.events.append((task.container_id, name))

    def record_stop(self, task_id, now):
        self.events.append((task_id, now))


def keeper(signalled=None, *, is_visible=False):
    tasks = {
        task_id: StoppableTask(
            container_id=container, directory="", stop_signal="INT", grace=30, is_visible=is_visible
        )
        for task_id, container in {"t1": "c1", "t2": "c2", "unstarted": ""}.items()
    }
    processes = Processes()
    briefing = Briefing(node_id="n1", key=KEY, host="", lease=300, tasks=tasks)
    return StopOrders(briefing, signalled or {}, processes), processes


def ask(orders, task_ids, now=0, encode=encode_order):
    order = encode(KEY, bytes(16), task_ids)
    return keeper_protocol.answer_untrusted(KEY, order, orders.answer_untrusted(order, now))


def test_a_repeated_order_brings_no_second_signal_and_no_more_time():
    orders, processes = keeper()
    for now in (100, 101, 129):
        assert ask(orders, ["t1"], now) == Answer(300, (True,))
        orders.kill_overdue(now)
    assert processes.events == [("t1", 100), ("c1", "INT")]
    orders.kill_overdue(130)
    assert processes.events[2:] == [("c1", "KILL")]
    assert orders.next_kill is None
    processes.running.remove("c1")
    assert ask(orders, ["t1"], 131).running == (False,)


def test_a_stop_that_an_earlier_process_has_begun_is_only_finished():
    orders, processes = keeper({"t1": 100, "forgotten": 1})
    assert ask(orders, ["t1"], 110).running == (True,)
    assert (processes.events, orders.next_kill) == ([], 130)


def test_only_the_started_tasks_in_the_briefing_can_be_stopped():
    orders, processes = keeper()
    assert ask(orders, []).running == ()
    assert ask(orders, ["c1", "unstarted", "unknown"]).running == (False,) * 3
    assert not processes.events


def test_anything_but_an_order_with_the_key_gets_no_answer():
    orders, processes = keeper()
    datagrams = [
        encode_order(bytes(32), bytes(16), ["t1"]),
        encode_order(KEY, bytes(16), ["t1"] * (MAX_TASKS + 1)),
        keeper_protocol.encode_answer(KEY, ORDER, Answer(0, (True,))),
        ORDER + b"\0",
        encode_query(KEY, bytes(16), ["t1"]).replace(
            keeper_protocol.QUERY_PREFIX, keeper_protocol.PREFIX
        ),
    ]
    for index, byte in enumerate(ORDER):
        datagrams += [ORDER[:index], ORDER[:index] + bytes([byte ^ 1]) + ORDER[index + 1 :]]
    assert {orders.answer_untrusted(datagram, 0) for datagram in datagrams} == {None}
    assert not processes.events


def test_an_answer_fits_only_its_own_order():
    answer = keeper()[0].answer_untrusted(ORDER, 0)
    later = encode_order(KEY, b"\1" * 16, ["t1"])
    too_long = keeper_protocol.encode_answer(KEY, ORDER, Answer(0, (True, True)))
    for order, reply in ((later, answer), (ORDER, ORDER), (ORDER, b""), (ORDER, too_long)):
        with pytest.raises(WireError):
            keeper_protocol.answer_untrusted(KEY, order, reply)


def test_a_node_is_encoded_and_printed_without_its_key():
    node = Node(id="n1", status=NodeStatus(keeper=KeeperContact(address="192.0.2.1", key=KEY)))
    assert codec.dumps(node) == codec.dumps(Node(id="n1"))
    assert repr(KEY) not in repr(node)


@pytest.mark.parametrize(("address", "key"), [("192.0.2.1", KEY[1:]), ("example.org", KEY)])
def test_managers_refuse_a_short_key_and_a_host_name(address, key):
    with pytest.raises(InvalidArgumentError, match="the keeper's"):
        _keeper_untrusted(codec.encode(KeeperContact(address=address, key=key)))


def test_the_largest_order_fits_the_smallest_packet_and_has_a_shorter_answer():
    order = encode_order(KEY, bytes(16), ["t1"] * MAX_TASKS)
    assert len(keeper()[0].answer_untrusted(order, 0)) < len(order) == MAX_ORDER < 1280 - 48


def test_a_process_that_outlives_sigkill_does_not_hold_back_its_replacement():
    orders, _ = keeper({"t1": 100})
    assert ask(orders, ["t1"], 1000).running == (True,), "it has not been killed yet"
    orders, _ = keeper({"t1": 100})
    orders.kill_overdue(130)
    assert ask(orders, ["t1"], 139).running == (True,)
    assert ask(orders, ["t1"], 140).running == (False,)


def test_a_repeated_order_does_not_search_for_an_ended_task_again():
    orders, processes = keeper()
    searches = []
    processes.is_running = searches.append  # Each would read all of /proc.
    for now in range(3):
        assert ask(orders, ["t1"], now).running == (False,)
    assert len(searches) == 1


def query(orders, now):
    return ask(orders, ["t1", "t2", "unknown"], now, encode_query).running


def test_a_query_reports_an_exit_but_not_the_gap_of_a_restart():
    orders, processes = keeper()
    assert query(orders, 0) == (True, True, True)
    processes.running.clear()
    assert query(orders, 1) == query(orders, 2) == (True, True, True)
    processes.running.add("c2")
    assert query(orders, 3) == (False, True, True)
    assert not processes.events


@pytest.mark.parametrize("is_visible", [False, True])
def test_only_a_process_that_was_seen_and_not_signalled_has_exited(is_visible):
    orders, processes = keeper({"t2": 0}, is_visible=is_visible)
    searches = []
    processes.is_running = searches.append
    answers = [query(orders, now) for now in range(10)]
    assert answers[-1] == (not is_visible, True, True)
    assert len(searches) == 2
