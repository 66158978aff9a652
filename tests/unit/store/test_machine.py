"""Applying entries: every replica checks them, applies them once, and has the same snapshots."""

from __future__ import annotations

import contextlib
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.store import replicas as transacting

from manager.store import RepeatedError, Store, StoreObject, TableId, machine
from manager.store.log_format import (
    MAX_BATCH_TRANSACTIONS,
    MAX_CHANGES,
    MAX_ENTRY_BYTES,
    MAX_FORMAT,
    StoreAction,
    StoreChange,
    StoreTransaction,
    encode_entry,
    read_entry,
)
from manager.store.machine import StoreMachine
from swarm.api import codec
from swarm.api.overswarm.v1 import store_pb2
from swarm.errors import (
    ConflictError,
    InvalidArgumentError,
    InvariantError,
    NotFoundError,
    PreconditionError,
    StaleError,
    SwarmError,
    WireError,
)
from swarm.model import (
    Annotations,
    Cluster,
    ClusterSpec,
    Driver,
    Endpoint,
    IPAMConfig,
    IPAMOptions,
    Network,
    NetworkAttachment,
    NetworkSpec,
    Node,
    PortConfig,
    PortProtocol,
    PublishMode,
    Service,
    ServiceSpec,
    Task,
    TaskState,
    TaskStatus,
    VirtualIP,
)

VXLANS = "com.docker.network.driver.overlay.vxlanid_list"


def net(object_id: str, *, subnet: str = "", vnis: str = "", ingress: bool = False) -> Network:
    return Network(
        id=object_id,
        spec=NetworkSpec(annotations=Annotations(name=f"name-{object_id}"), ingress=ingress),
        driver_state=Driver(name="overlay", options={VXLANS: vnis} if vnis else {}),
        ipam=IPAMOptions(
            configs=(
                IPAMConfig(subnet=subnet, gateway=str(subnet).replace(".0/", ".1/").split("/")[0]),
            )
            if subnet
            else ()
        ),
    )


def on(network: Network, *addresses: str) -> tuple[NetworkAttachment, ...]:
    """Attach to a network."""
    return (NetworkAttachment(network=network, addresses=addresses),)


def service(object_id: str, **endpoint: object) -> Service:
    return Service(
        id=object_id,
        spec=ServiceSpec(annotations=Annotations(name=f"name-{object_id}")),
        endpoint=Endpoint(**endpoint),  # type: ignore[arg-type]  # test shorthand
    )


TABLES = {
    Cluster: TableId.CLUSTER,
    Node: TableId.NODE,
    Network: TableId.NETWORK,
    Service: TableId.SERVICE,
    Task: TableId.TASK,
}


def create(item: StoreObject) -> StoreChange:
    """The creation of an object, as a leader logs it that does not know the current state."""
    return StoreChange(
        action=StoreAction.CREATE, table=TABLES[type(item)], id=item.id, object=codec.dumps(item)
    )


class Replicas:
    """Two state machines that get the same entries."""

    def __init__(self) -> None:
        self.machines = [StoreMachine(), StoreMachine()]
        self.index = 0
        self.serial = 0

    def entry(
        self, *transactions: tuple[StoreChange, ...] | StoreTransaction
    ) -> list[SwarmError | None]:
        """Apply transactions as one entry to both, and return the results."""
        attempts = []
        for each in transactions:
            self.serial += 1
            attempt = each
            if not isinstance(attempt, StoreTransaction):
                attempt = StoreTransaction(
                    id=b"a%d" % self.serial, time=self.serial, changes=attempt
                )
            attempts.append(codec.encode(attempt))
        self.index += 1
        data = encode_entry(attempts)
        results = [each.apply(self.index, data).errors for each in self.machines]
        assert [repr(e) for e in results[0]] == [repr(e) for e in results[1]]
        assert self.machines[0].snapshot() == self.machines[1].snapshot()
        return list(results[0])


WEB = net("web", subnet="10.0.1.0/24", vnis="4097")
TCP80 = PortConfig(published_port=80, target_port=8080)


@pytest.mark.parametrize(
    ("item", "error", "text"),
    [
        (
            replace(net("x"), spec=NetworkSpec(annotations=Annotations(name="NAME-WEB"))),
            ConflictError,
            "network with name NAME-WEB already exists",
        ),
        (net("x", vnis="5000,4097"), ConflictError, "VNI 4097 is in use by network name-web"),
        (net("x", subnet="10.0.0.0/16"), ConflictError, r"10.0.1.0/24 of network name-web"),
        (net("x", subnet="10.0.1.128/25"), ConflictError, "overlaps"),
        (net("x", ingress=True), ConflictError, r"ingress network \(ing\) is already present"),
        (
            Task(id="x", networks=on(WEB, "10.0.1.5/24")),
            ConflictError,
            "10.0.1.5 on network name-web is in use by task t1",
        ),
        (Task(id="x", networks=on(WEB, "10.0.1.6/24")), ConflictError, "by node n1"),
        (Node(id="x", attachments=on(WEB, "10.0.1.7/24")), ConflictError, "by service s1"),
        (
            service("x", virtual_ips=(VirtualIP(network_id="web", addr="10.0.1.5/24"),)),
            ConflictError,
            "by task t1",
        ),
        (Task(id="x", networks=on(WEB, "10.0.1.1/24")), ConflictError, "by the gateway"),
        (Task(id="x", networks=on(WEB, "10.0.1.0/24")), ConflictError, "by the network address"),
        (
            Task(id="x", networks=on(WEB, "10.0.1.255/24")),
            ConflictError,
            "by the broadcast address",
        ),
        (
            Task(id="x", networks=on(WEB, "10.0.2.5/24")),
            InvalidArgumentError,
            "not in a subnet of network name-web",
        ),
        (Task(id="x", networks=on(WEB, "10.0.1.x/24")), InvalidArgumentError, "not an IP address"),
        (
            Task(id="x", networks=on(net("gone"), "10.0.1.9/24")),
            NotFoundError,
            "network gone not found",
        ),
        (
            service("x", ports=(TCP80,)),
            ConflictError,
            r"port 80/tcp is already in use by service 'name-s1' \(s1\)",
        ),
        (Task(id="t1"), ConflictError, "task t1 already exists"),
        (
            Cluster(id="x", spec=ClusterSpec(annotations=Annotations(name="Default"))),
            ConflictError,
            "cluster with name",
        ),
        (net("x", vnis="1"), InvalidArgumentError, "VNI 1 "),
        (net("x", vnis="4100,4100"), InvalidArgumentError, "twice"),
        (net("x", vnis="nine"), InvalidArgumentError, "decimal"),
        (net("x", subnet="10.9.0.1/24"), InvalidArgumentError, "invalid CIDR"),
    ],
)
def test_claims_are_checked_again_when_applied(
    item: StoreObject, error: type[SwarmError], text: str
) -> None:
    """The transaction is rejected as a whole; others in the same entry are applied."""
    driver = Replicas()
    setup = (
        create(Cluster(id="c", spec=ClusterSpec(annotations=Annotations(name="default")))),
        create(WEB),
        create(net("ing", ingress=True)),
        create(Task(id="t1", networks=on(WEB, "10.0.1.5/24"))),
        create(Node(id="n1", attachments=on(WEB, "10.0.1.6/24"))),
        create(
            service(
                "s1", ports=(TCP80,), virtual_ips=(VirtualIP(network_id="web", addr="10.0.1.7/24"),)
            )
        ),
    )
    assert driver.entry(setup) == [None]
    before = driver.machines[0].snapshot()
    side = create(Node(id="first")), create(Node(id="last"))
    results = driver.entry((side[0],), (create(Task(id="half")), create(item)), (side[1],))
    assert [type(each) for each in results] == [type(None), error, type(None)]
    with pytest.raises(error, match=text):
        raise results[1] or AssertionError
    state = driver.machines[0].state
    assert state.tasks.get("half") is None
    assert {"first", "last"} <= {each.id for each in state.nodes}
    undo = tuple(
        StoreChange(action=StoreAction.DELETE, table=TableId.NODE, id=each, seen_index=2)
        for each in ("first", "last")
    )
    driver.entry(undo)
    # But for the memory of its fate the rejected transaction has left no trace.
    assert _records(driver.machines[0].snapshot()) == _records(before)


def test_a_captured_state_does_not_change() -> None:
    """A thread encodes it while further entries are applied."""
    driver = Replicas()
    driver.entry((create(WEB), create(Task(id="t1", networks=on(WEB, "10.0.1.5/24")))))
    before, encode = driver.machines[0].snapshot(), driver.machines[0].capture()
    delete = StoreChange(action=StoreAction.DELETE, table=TableId.TASK, id="t1", seen_index=1)
    assert driver.entry((delete, create(Node(id="n1")))) == [None]
    assert encode() == before != driver.machines[0].snapshot()


def _records(data: bytes) -> object:
    message = store_pb2.StoreSnapshot.FromString(data)
    del message.outcomes[:]
    return message


def test_objects_without_a_claim_do_not_conflict() -> None:
    driver = Replicas()
    ended = TaskStatus(state=TaskState.COMPLETE)
    results = driver.entry(
        (create(WEB), create(service("s1", ports=(TCP80,)))),
        (create(service("s2", ports=(replace(TCP80, publish_mode=PublishMode.HOST),))),),
        (create(service("s3", ports=(replace(TCP80, protocol=PortProtocol.UDP),))),),
        (create(Task(id="t1", networks=on(WEB, "10.0.1.5/24"), status=ended)),),
        (create(Task(id="t2", networks=on(WEB, "10.0.1.5/24"))),),
    )
    assert results == [None] * 5


def test_a_network_in_use_keeps_its_subnets() -> None:
    driver = Replicas()
    driver.entry((create(WEB), create(Task(id="t", networks=on(WEB, "10.0.1.5/24")))))
    gone = StoreChange(action=StoreAction.DELETE, table=TableId.NETWORK, id="web", seen_index=1)
    other = replace(WEB, ipam=IPAMOptions(configs=(IPAMConfig(subnet="10.7.0.0/24"),)))
    moved = StoreChange(
        action=StoreAction.UPDATE,
        table=TableId.NETWORK,
        id="web",
        object=codec.dumps(other),
        seen_index=1,
    )
    results = driver.entry((gone,), (moved,))
    assert [type(each) for each in results] == [PreconditionError] * 2
    assert "network web is in use" in str(results[0])
    task = StoreChange(action=StoreAction.DELETE, table=TableId.TASK, id="t", seen_index=1)
    assert driver.entry((task, gone)) == [None]
    assert driver.entry((create(net("new", subnet="10.0.1.0/24", vnis="4097")),)) == [None]


def test_a_change_of_an_older_version_is_stale() -> None:
    driver = Replicas()
    driver.entry((create(Task(id="t")),))

    def update(slot: int, **seen: int) -> StoreChange:
        data = codec.dumps(Task(id="t", slot=slot))
        return StoreChange(
            action=StoreAction.UPDATE, table=TableId.TASK, id="t", object=data, **seen
        )

    results = driver.entry((update(1, seen_index=1),), (update(2, seen_index=1),))
    assert [type(each) for each in results] == [type(None), StaleError]
    # Made from what the first transaction of the same entry had made.
    results = driver.entry((update(3, seen_index=2),), (update(4, seen_transaction=1),))
    assert results == [None, None]
    # The first is rejected, so what the second was made from never was.
    results = driver.entry((update(5, seen_index=2),), (update(6, seen_transaction=1),))
    assert [type(each) for each in results] == [StaleError, StaleError]
    assert driver.machines[0].state.tasks.require("t").slot == 4
    missing = StoreChange(action=StoreAction.DELETE, table=TableId.TASK, id="u", seen_index=1)
    assert type(driver.entry((missing,))[0]) is NotFoundError


def test_a_transaction_is_applied_once() -> None:
    """If it is in the log twice, its result is the same the second time."""
    driver = Replicas()
    good = StoreTransaction(id=b"good", time=1, changes=(create(Task(id="t")),))
    bad = StoreTransaction(id=b"bad", time=1, changes=(create(net("x", subnet="10.0.1.0/24")),))
    assert driver.entry((create(WEB),), good) == [None, None]
    assert driver.entry(good) == [None]
    assert type(driver.entry(bad)[0]) is ConflictError
    gone = StoreChange(action=StoreAction.DELETE, table=TableId.NETWORK, id="web", seen_index=1)
    assert driver.entry((gone,)) == [None]
    assert type(driver.entry(bad)[0]) is StaleError
    assert driver.machines[0].state.networks.get("x") is None


def test_a_request_is_carried_out_once() -> None:
    driver = Replicas()
    first = StoreTransaction(id=b"1", request_id="r", changes=(create(Task(id="t1")),))
    second = StoreTransaction(id=b"2", request_id="r", changes=(create(Task(id="t2")),))
    results = driver.entry(first, second)
    assert results[0] is None
    error = results[1]
    assert isinstance(error, RepeatedError)
    assert (error.index, error.created) == (1, (("task", "t1"),))


def test_a_rejected_request_can_be_repeated() -> None:
    driver = Replicas()
    item = net("x", subnet="10.0.1.0/24")
    driver.entry((create(WEB),))
    assert (
        driver.entry(StoreTransaction(id=b"1", request_id="r", changes=(create(item),)))[0]
        is not None
    )
    driver.entry(
        (StoreChange(action=StoreAction.DELETE, table=TableId.NETWORK, id="web", seen_index=1),)
    )
    assert driver.entry(StoreTransaction(id=b"2", request_id="r", changes=(create(item),))) == [
        None
    ]


def test_the_oldest_outcomes_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "MAX_OUTCOMES", 3)
    driver = Replicas()
    for number in range(5):
        edits = (create(Task(id=f"t{number}")),)
        driver.entry(StoreTransaction(id=b"%d" % number, request_id=f"r{number}", changes=edits))
    kept = store_pb2.StoreSnapshot.FromString(driver.machines[0].snapshot()).outcomes
    assert [each.request_id for each in kept] == ["r2", "r3", "r4"]
    assert driver.machines[0].find_repeated("r1") is None
    assert driver.machines[0].find_repeated("r2") is not None


def test_entries_arrive_in_order() -> None:
    item = StoreMachine()
    item.apply(5, b"")
    with pytest.raises(InvariantError):
        item.apply(5, b"")


@given(st.binary(max_size=200))
def test_malformed_entries_and_snapshots_only_raise_wire_errors(data: bytes) -> None:
    for load in (read_entry, lambda each: StoreMachine.from_snapshot(1, each)):
        with contextlib.suppress(WireError, InvariantError):  # it may name a newer format
            load(data)


def test_what_a_newer_release_has_written_stops_the_manager() -> None:
    """Otherwise its state would differ from that of the managers that can read it."""
    target = StoreMachine()
    with pytest.raises(InvariantError, match="install the other managers' release"):
        target.apply(1, store_pb2.StoreEntry(format=MAX_FORMAT + 1).SerializeToString())
    with pytest.raises(InvariantError, match="install the other managers' release"):
        StoreMachine.from_snapshot(
            1, store_pb2.StoreSnapshot(format=MAX_FORMAT + 1).SerializeToString()
        )


def test_entries_beyond_the_limits_are_rejected() -> None:
    attempt = store_pb2.StoreTransaction(id=b"1")
    with pytest.raises(WireError):
        read_entry(bytes(MAX_ENTRY_BYTES + 1))
    with pytest.raises(WireError):
        read_entry(encode_entry([attempt] * (MAX_BATCH_TRANSACTIONS + 1)))
    change = store_pb2.StoreChange(action=1, table=1, id="x")
    many = store_pb2.StoreTransaction(id=b"1", changes=[change] * (MAX_CHANGES + 1))
    broken = [
        many,
        store_pb2.StoreTransaction(id=b""),
        store_pb2.StoreTransaction(id=b"x" * 129),
        store_pb2.StoreTransaction(id=b"1", request_id="x" * 129),
        store_pb2.StoreTransaction(id=b"1", changes=[store_pb2.StoreChange(action=1, table=1)]),
        store_pb2.StoreTransaction(id=b"1", changes=[store_pb2.StoreChange(table=1, id="x")]),
        store_pb2.StoreTransaction(id=b"1", changes=[store_pb2.StoreChange(action=1, id="x")]),
        store_pb2.StoreTransaction(
            id=b"1",
            changes=[store_pb2.StoreChange(action=9, table=1, id="x")],  # type: ignore[arg-type]  # not an action
        ),
    ]
    for each in broken:
        with pytest.raises(WireError):
            read_entry(encode_entry([each]))


def test_tasks_share_their_copy_of_a_network() -> None:
    driver = Replicas()
    tasks = [Task(id=f"t{n}", networks=on(WEB, f"10.0.1.{n}/24")) for n in (5, 6)]
    node = Node(id="n", attachments=(*on(WEB, "10.0.1.7/24"), NetworkAttachment()))
    driver.entry(tuple(create(each) for each in (WEB, *tasks, node)))
    state = driver.machines[0].state
    found = [*(state.tasks.require(each.id).networks for each in tasks)]
    found.append(state.nodes.require("n").attachments[:1])
    assert [each.addresses for (each,) in found] == [(f"10.0.1.{n}/24",) for n in (5, 6, 7)]
    assert all(each.network is state.networks.require(WEB.id) for (each,) in found)


def test_a_malformed_object_rejects_only_its_transaction() -> None:
    driver = Replicas()
    bad = StoreChange(action=StoreAction.CREATE, table=TableId.TASK, id="x", object=b"\xff")
    other = StoreChange(
        action=StoreAction.CREATE, table=TableId.TASK, id="x", object=codec.dumps(Task(id="y"))
    )
    results = driver.entry((bad,), (other,), (create(Task(id="t")),))
    assert [type(each) for each in results] == [WireError, WireError, type(None)]


def test_contradictory_snapshots_are_rejected() -> None:
    driver = Replicas()
    driver.entry((create(WEB), create(Task(id="t"))))
    message = store_pb2.StoreSnapshot.FromString(driver.machines[0].snapshot())
    message.records.add(table=3, object=codec.dumps(net("x", subnet="10.0.1.0/24")))
    before = driver.machines[0].snapshot()
    store = Store(clock_ns=lambda: 0)
    store.restore(1, before)
    with pytest.raises(WireError, match="overlaps"):
        store.restore(9, message.SerializeToString())
    assert (store.index, store.snapshot()) == (1, before)


@pytest.mark.parametrize("number", range(MAX_FORMAT + 1))
def test_every_format_so_far_is_read(number):
    snapshot = store_pb2.StoreSnapshot(format=number).SerializeToString()
    target = StoreMachine.from_snapshot(1, snapshot)
    target.apply(2, store_pb2.StoreEntry(format=number).SerializeToString())
    assert (target.index, target.state.format) == (2, number)


def test_a_raised_format_reaches_every_manager_and_outlives_a_snapshot(monkeypatch):
    replicas = transacting.Replicas()
    later = MAX_FORMAT + 1
    monkeypatch.setattr("manager.store.log_format.MAX_FORMAT", later)

    def build(tx):
        tx.create(net("new"))
        tx.raise_format(later)

    replicas.transact(build)
    replicas.restore()
    assert {machine.state.format for machine in replicas.machines} == {later}
