"""What a node is sent, and in which order."""

from __future__ import annotations

from collections.abc import Mapping

from hypothesis import given
from hypothesis import strategies as st

from manager.dispatcher.assignments import (
    ADDRESS_DELAY,
    BATCH_INTERVAL,
    BATCH_SIZE,
    MAX_REMOVAL_WAIT,
    AssignmentFeed,
    Assignments,
    load_balancers,
)
from swarm.model import (
    Network,
    NetworkAttachment,
    Node,
    Task,
    TaskState,
    TaskStatus,
)

NODE = "node"


def new_feed(**options: int) -> AssignmentFeed:
    return AssignmentFeed(NODE, lambda _: None, service_of=lambda _: None, **options)


def task(
    name: str,
    *,
    network: str = "",
    state: TaskState = TaskState.ASSIGNED,
    desired: TaskState = TaskState.RUNNING,
    node: str = NODE,
) -> Task:
    networks = (
        (NetworkAttachment(network=Network(id=network), addresses=("10.0.1.2/24",)),)
        if network
        else ()
    )
    return Task(
        id=name,
        node_id=node,
        status=TaskStatus(state=state),
        desired_state=desired,
        networks=networks,
    )


def node(addresses: Mapping[str, str]) -> Node:
    return Node(
        id=NODE,
        attachments=tuple(
            NetworkAttachment(network=Network(id=network), addresses=(address,))
            for network, address in addresses.items()
        ),
    )


def batch(got: Assignments | int | None) -> Assignments:
    assert isinstance(got, Assignments), got
    return got


class TestComplete:
    def test_the_first_message_is_complete_and_may_be_empty(self) -> None:
        got = batch(new_feed().complete([], {}, 0))
        assert got == Assignments(complete=True, applies_to="", results_in="1")

    def test_only_assigned_tasks_of_the_node_are_in_it(self) -> None:
        tasks = [
            task("new", state=TaskState.NEW),
            task("pending", state=TaskState.PENDING),
            task("assigned"),
            task("running", state=TaskState.RUNNING),
            task("foreign", node="other"),
        ]
        got = batch(new_feed().complete(tasks, {}, 0))
        assert [each.id for each in got.updates] == ["assigned", "running"]

    def test_the_first_message_waits_for_new_addresses(self) -> None:
        feed = new_feed()
        feed.node_sent(node({"n": "10.0.1.3/24"}), 1000)
        tasks = [task("t", network="n")]
        again = feed.complete(tasks, {"n": "10.0.1.3/24"}, 1000)
        assert again == 1000 + ADDRESS_DELAY
        assert batch(feed.complete(tasks, {"n": "10.0.1.3/24"}, again)).updates == tuple(tasks)

    def test_it_does_not_wait_for_tasks_that_run(self) -> None:
        feed = new_feed()
        tasks = [task("t", network="n", state=TaskState.RUNNING)]
        assert batch(feed.complete(tasks, {"n": "10.0.1.3/24"}, 0)).updates == tuple(tasks)


class TestOrder:
    """The address comes first, the task later."""

    def test_a_task_waits_for_its_address_and_then_150_ms(self) -> None:
        feed = new_feed()
        feed.node_sent(node({}), 0)
        batch(feed.complete([], {}, 0))
        store = {"t": task("t", network="n")}
        addresses = {"n": "10.0.1.3/24"}
        feed.task_changed("t")
        now = BATCH_INTERVAL
        again = feed.incremental(store.get, addresses, now)
        assert isinstance(again, int)
        assert again > now
        feed.node_sent(node(addresses), again)
        settled = again + ADDRESS_DELAY
        assert feed.incremental(store.get, addresses, again) == settled
        assert feed.incremental(store.get, addresses, settled - 1) == settled
        assert batch(feed.incremental(store.get, addresses, settled)).updates == (store["t"],)

    def test_our_own_agent_gets_tasks_right_after_the_address(self) -> None:
        feed = new_feed(address_delay=0)
        batch(feed.complete([], {}, 0))
        store = {"t": task("t", network="n")}
        addresses = {"n": "10.0.1.3/24"}
        feed.task_changed("t")
        assert isinstance(feed.incremental(store.get, addresses, BATCH_INTERVAL), int)
        feed.node_sent(node(addresses), BATCH_INTERVAL)
        assert batch(feed.incremental(store.get, addresses, BATCH_INTERVAL)).updates == (
            store["t"],
        )

    def test_an_address_sent_long_ago_delays_nothing(self) -> None:
        feed = new_feed()
        addresses = {"n": "10.0.1.3/24"}
        feed.node_sent(node(addresses), 0)
        batch(feed.complete([], addresses, 0))
        feed.node_sent(node({**addresses, "m": "10.0.2.3/24"}), ADDRESS_DELAY)
        feed.task_changed("t")
        got = feed.incremental(
            {"t": task("t", network="n")}.get, addresses, ADDRESS_DELAY + BATCH_INTERVAL
        )
        assert batch(got).updates

    def test_a_changed_address_is_treated_as_new(self) -> None:
        feed = new_feed()
        feed.node_sent(node({"n": "10.0.1.3/24"}), 0)
        batch(feed.complete([], {}, 0))
        feed.node_sent(node({"n": "10.0.1.9/24"}), ADDRESS_DELAY)
        feed.task_changed("t")
        got = feed.incremental(
            {"t": task("t", network="n")}.get, {"n": "10.0.1.9/24"}, ADDRESS_DELAY + BATCH_INTERVAL
        )
        assert got == 2 * ADDRESS_DELAY

    def test_a_delayed_task_does_not_delay_others(self) -> None:
        feed = new_feed()
        batch(feed.complete([], {}, 0))
        store = {"held": task("held", network="n"), "free": task("free")}
        feed.task_changed("held")
        feed.task_changed("free")
        got = batch(feed.incremental(store.get, {"n": "10.0.1.3/24"}, BATCH_INTERVAL))
        assert [each.id for each in got.updates] == ["free"]
        feed.node_sent(node({"n": "10.0.1.3/24"}), BATCH_INTERVAL)
        got = batch(
            feed.incremental(store.get, {"n": "10.0.1.3/24"}, BATCH_INTERVAL + ADDRESS_DELAY)
        )
        assert [each.id for each in got.updates] == ["held"]
        assert (got.applies_to, got.results_in) == ("2", "3")

    def test_a_node_without_an_address_is_sent_after_the_removal_of_its_tasks(self) -> None:
        feed = new_feed()
        addresses = {"n": "10.0.1.3/24"}
        feed.node_sent(node(addresses), 0)
        batch(feed.complete([task("t", network="n", state=TaskState.RUNNING)], addresses, 0))
        feed.task_changed("t")
        assert feed.delay_node_until(node({}), 0) is not None
        assert batch(feed.incremental({}.get, {}, BATCH_INTERVAL)).removals == ("t",)
        assert feed.delay_node_until(node({}), BATCH_INTERVAL) is None

    def test_the_wait_for_removals_has_a_limit(self) -> None:
        feed = new_feed()
        feed.node_sent(node({"n": "10.0.1.3/24"}), 0)
        batch(feed.complete([task("t", network="n", state=TaskState.RUNNING)], {}, 0))
        again = feed.delay_node_until(node({}), 0)
        assert again == MAX_REMOVAL_WAIT
        assert feed.delay_node_until(node({}), again) is None


class TestIncremental:
    def test_the_first_change_is_sent_at_once(self) -> None:
        feed = new_feed()
        batch(feed.complete([], {}, 0))
        feed.task_changed("a")
        assert batch(feed.incremental({"a": task("a")}.get, {}, 0)).updates == (task("a"),)

    def test_later_changes_are_collected(self) -> None:
        feed = new_feed()
        batch(feed.complete([], {}, 0))
        store = {name: task(name) for name in "abc"}
        feed.task_changed("a")
        batch(feed.incremental(store.get, {}, 0))
        feed.task_changed("b")
        assert feed.incremental(store.get, {}, 1) == BATCH_INTERVAL
        feed.task_changed("c")
        assert feed.incremental(store.get, {}, BATCH_INTERVAL - 1) == BATCH_INTERVAL
        got = batch(feed.incremental(store.get, {}, BATCH_INTERVAL))
        assert [each.id for each in got.updates] == ["b", "c"]
        assert feed.incremental(store.get, {}, 2 * BATCH_INTERVAL) is None

    def test_a_change_that_is_not_sent_delays_nothing(self) -> None:
        feed = new_feed()
        batch(feed.complete([task("t")], {}, 0))
        store = {"t": task("t", state=TaskState.RUNNING), "a": task("a")}
        feed.task_changed("t")
        assert feed.incremental(store.get, {}, 0) is None
        feed.task_changed("a")
        assert batch(feed.incremental(store.get, {}, 1)).updates == (store["a"],)

    def test_a_message_has_at_most_a_hundred_changes(self) -> None:
        feed = new_feed()
        batch(feed.complete([], {}, 0))
        store = {str(i): task(str(i)) for i in range(BATCH_SIZE + 7)}
        for name in store:
            feed.task_changed(name)
        assert len(batch(feed.incremental(store.get, {}, 0)).updates) == BATCH_SIZE
        assert len(batch(feed.incremental(store.get, {}, BATCH_INTERVAL)).updates) == 7

    def test_status_alone_is_not_sent(self) -> None:
        feed = new_feed()
        batch(feed.complete([task("t")], {}, 0))
        feed.task_changed("t")
        assert (
            feed.incremental({"t": task("t", state=TaskState.RUNNING)}.get, {}, BATCH_INTERVAL)
            is None
        )

    def test_a_desired_state_is_sent(self) -> None:
        feed = new_feed()
        batch(feed.complete([task("t")], {}, 0))
        changed = task("t", desired=TaskState.SHUTDOWN)
        feed.task_changed("t")
        assert batch(feed.incremental({"t": changed}.get, {}, BATCH_INTERVAL)).updates == (changed,)

    def test_a_task_deleted_before_it_was_sent_is_not_mentioned(self) -> None:
        feed = new_feed()
        batch(feed.complete([], {}, 0))
        feed.task_changed("t")
        assert feed.incremental({}.get, {}, BATCH_INTERVAL) is None

    def test_a_reopened_stream_starts_with_a_complete_message(self) -> None:
        feed = new_feed()
        batch(feed.complete([task("t")], {}, 0))
        feed.restart()
        assert not feed.started
        got = batch(feed.complete([task("t")], {}, 1))
        assert (got.complete, got.applies_to, got.results_in) == (True, "", "1")


@given(st.data())
def test_a_node_that_applies_every_message_knows_exactly_its_tasks(data: st.DataObject) -> None:
    feed = new_feed()
    store: dict[str, Task] = {}
    addresses: dict[str, str] = {}
    known: dict[str, Task] = {}
    reference = ""
    now = 0
    pending = node({})

    def apply(got: Assignments) -> None:
        nonlocal known, reference
        assert got.applies_to == reference
        if got.complete:
            known = {}
        for each in got.updates:
            for attachment in each.networks:
                wanted = addresses.get(attachment.network.id)
                if wanted and each.status.state < TaskState.STARTING and each.id not in known:
                    assert feed._addresses[attachment.network.id][0] == wanted
                    assert now - feed._addresses[attachment.network.id][1] >= ADDRESS_DELAY
            known[each.id] = each
        for name in got.removals:
            assert name in known
            del known[name]
        reference = got.results_in

    def settle() -> None:
        nonlocal now
        for _ in range(50):
            if feed.delay_node_until(pending, now) is None:
                feed.node_sent(pending, now)
            got = (
                feed.incremental(store.get, addresses, now)
                if feed.started
                else feed.complete(store.values(), addresses, now)
            )
            if got is None:
                return
            if isinstance(got, int):
                assert got >= now
                now = max(got, now + 1)
            else:
                apply(got)
        raise AssertionError("never came to rest")

    settle()
    for _ in range(data.draw(st.integers(0, 25))):
        now += data.draw(st.sampled_from([0, 1, BATCH_INTERVAL, ADDRESS_DELAY]))
        name = data.draw(st.sampled_from("abcdef"))
        if name in store and data.draw(st.booleans()):
            del store[name]
        else:
            network = data.draw(st.sampled_from(["", "n", "m"]))
            state = data.draw(
                st.sampled_from([TaskState.PENDING, TaskState.ASSIGNED, TaskState.RUNNING])
            )
            store[name] = task(name, network=network, state=state)
        addresses = {
            attachment.network.id: f"10.0.0.{len(attachment.network.id)}/24"
            for each in store.values()
            for attachment in each.networks
        }
        pending = node(addresses)
        feed.task_changed(name)
        if data.draw(st.booleans()):
            settle()
        else:
            got = feed.incremental(store.get, addresses, now)
            if isinstance(got, Assignments):
                apply(got)
    settle()
    expected = {name for name, each in store.items() if each.status.state >= TaskState.ASSIGNED}
    assert known.keys() == expected
    assert load_balancers(pending) == {key: value for key, (value, _) in feed._addresses.items()}
