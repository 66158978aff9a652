"""Objects in the log: tasks share their parts, networks are written as ids, and nothing is lost."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manager.store import StoreAction, StoreObject, TableId
from manager.store.log_format import (
    MAX_OBJECT_BYTES,
    StoreChange,
    StoreTransaction,
    TransactionWriter,
    encode_entry,
    read_entry,
    read_object,
    updated_node,
)
from swarm.api import codec
from swarm.errors import WireError
from swarm.model import (
    Annotations,
    Certificate,
    Driver,
    Endpoint,
    EndpointSpec,
    IndexEntry,
    Meta,
    Network,
    NetworkAttachment,
    NetworkAttachmentConfig,
    NetworkSpec,
    Node,
    NodeDescription,
    PortConfig,
    Task,
    TaskSpec,
    TaskState,
    TaskStatus,
    Version,
    VirtualIP,
)

META = Meta(version=Version(index=9), created_at=1, updated_at=2)
STORED = {
    name: Network(id=name, meta=META, spec=NetworkSpec(annotations=Annotations(name=name)))
    for name in ("blue", "green")
}

texts = st.text(max_size=20)
labels = st.dictionaries(texts, texts, max_size=2)
annotations = st.builds(
    Annotations,
    name=texts,
    labels=labels,
    indices=st.lists(st.builds(IndexEntry, key=texts, val=texts), max_size=1).map(tuple),
)
addresses = st.lists(st.sampled_from(["10.0.0.2/24", "fd00::2/64"]), max_size=2).map(tuple)
networks = st.sampled_from([*STORED.values(), Network(id="gone")])
attachments = st.builds(
    NetworkAttachment,
    network=networks,
    addresses=addresses,
    aliases=st.lists(texts, max_size=2).map(tuple),
    driver_attachment_opts=labels,
)
tasks = st.builds(
    Task,
    id=st.text(min_size=1, max_size=30),
    meta=st.just(META),
    spec=st.builds(
        TaskSpec,
        container=st.none() | st.just(b"\x0a\x05nginx"),
        networks=st.lists(st.builds(NetworkAttachmentConfig, target=texts), max_size=2).map(tuple),
        force_update=st.integers(0, 9),
    ),
    service_id=texts,
    slot=st.integers(0, 2**40),
    node_id=texts,
    annotations=annotations,
    service_annotations=annotations,
    status=st.builds(
        TaskStatus,
        timestamp=st.none() | st.integers(0, 2**60),
        state=st.sampled_from(TaskState),
        message=texts,
    ),
    desired_state=st.sampled_from(TaskState),
    networks=st.lists(attachments, max_size=3).map(tuple),
    endpoint=st.none()
    | st.builds(
        Endpoint,
        spec=st.none() | st.just(EndpointSpec()),
        ports=st.lists(st.builds(PortConfig, target_port=st.integers(1, 9)), max_size=2).map(tuple),
        virtual_ips=st.lists(st.builds(VirtualIP, network_id=texts), max_size=2).map(tuple),
    ),
    log_driver=st.none() | st.builds(Driver, name=texts),
    spec_version=st.none() | st.builds(Version, index=st.integers(0, 9)),
    assigned_generic_resources=st.sampled_from([(), (b"\x0a\x03\x0a\x01x",)]),
    job_iteration=st.none() | st.builds(Version, index=st.integers(0, 9)),
    volumes=st.sampled_from([(), (b"v",)]),
)


def written(*items: StoreObject) -> StoreTransaction:
    """Write the creation of objects, and read the transaction."""
    writer = TransactionWriter(b"id", "", 1, STORED.get)
    for item in items:
        table = TableId.TASK if isinstance(item, Task) else TableId.NODE
        writer.add(StoreAction.CREATE, table, item.id, 0, 0, None, item)
    (transaction,) = read_entry(encode_entry([writer.finish()]))[1]
    return transaction


@given(tasks)
def test_a_task_is_read_as_it_was_written(task: Task) -> None:
    """The parts are separate in the log, and follow the task in a snapshot."""
    transaction = written(task)
    (change,) = transaction.changes
    parts = tuple(transaction.parts[place] for place in change.parts)
    in_log = read_object(TableId.TASK, change.object, parts, META, STORED.get)
    in_snapshot = read_object(TableId.TASK, b"".join((change.object, *parts)), (), META, STORED.get)
    assert in_log == in_snapshot == task


@given(tasks)
def test_a_complete_task_is_read_too(task: Task) -> None:
    """Nothing is separate, and the networks are complete."""
    assert read_object(TableId.TASK, codec.dumps(task), (), META, STORED.get) == task


@given(st.lists(attachments, max_size=3).map(tuple))
def test_a_node_is_read_as_it_was_written(attached: tuple[NetworkAttachment, ...]) -> None:
    node = Node(id="n", meta=META, attachments=attached)
    (change,) = written(node).changes
    assert read_object(TableId.NODE, change.object, (), META, STORED.get) == node


def test_attachments_have_the_stored_description_of_their_network() -> None:
    """Also if the transaction that writes them has an older one, or changes it."""
    older = NetworkAttachment(network=replace(STORED["blue"], pending_delete=True))
    (change,) = written(Node(id="n", attachments=(older,))).changes
    node = read_object(TableId.NODE, change.object, (), META, STORED.get)
    assert isinstance(node, Node)
    assert node.attachments[0].network is STORED["blue"]


def test_an_update_of_a_node_contains_what_has_changed() -> None:
    """A field may also be removed."""
    certificate = Certificate(csr=b"c" * 1000)
    old = Node(
        id="n", meta=META, certificate=certificate, description=NodeDescription(hostname="h")
    )
    new = replace(old, description=None, attachments=(NetworkAttachment(network=STORED["blue"]),))
    writer = TransactionWriter(b"id", "", 1, STORED.get)
    writer.add(StoreAction.CREATE, TableId.NODE, "n", 0, 0, None, old)
    writer.add(StoreAction.UPDATE, TableId.NODE, "n", 0, 1, old, new)
    (transaction,) = read_entry(encode_entry([writer.finish()]))[1]
    created, updated = transaction.changes
    assert len(updated.object) < 20
    data = updated_node(created.object, updated)
    assert read_object(TableId.NODE, data, (), META, STORED.get) == new
    with pytest.raises(WireError, match="no field 99"):
        updated_node(created.object, replace(updated, fields=(99,)))


def test_a_transaction_contains_shared_parts_once() -> None:
    spec = TaskSpec(container=b"\x0a\x64" + b"x" * 100)
    attached = (NetworkAttachment(network=STORED["blue"]),)
    made = [Task(id=f"t{number}", spec=spec, networks=attached) for number in range(10)]
    data = encode_entry([codec.encode(written(*made))])
    assert data.count(b"x" * 100) == 1


def entry(*, parts: tuple[bytes, ...], places: tuple[int, ...]) -> bytes:
    """An entry with one change that refers to some parts."""
    change = StoreChange(action=StoreAction.CREATE, table=TableId.TASK, id="t", parts=places)
    return encode_entry([codec.encode(StoreTransaction(id=b"a", changes=(change,), parts=parts))])


@pytest.mark.parametrize("places", [(1,), (0, 7)])
def test_a_missing_part_is_malformed(places: tuple[int, ...]) -> None:
    with pytest.raises(WireError, match="part that is not there"):
        read_entry(entry(parts=(b"x" * 20,), places=places))


def test_the_size_of_objects_with_their_parts_is_limited() -> None:
    places = (0,) * (MAX_OBJECT_BYTES // 200_000 + 1)
    with pytest.raises(WireError, match="exceed"):
        read_entry(entry(parts=(b"x" * 200_000,), places=places))


@pytest.mark.parametrize("junk", [b"\xff", b"\x1a\xff", b"\x50\xff\xff\x03"])
def test_junk_is_malformed(junk: bytes) -> None:
    with pytest.raises(WireError):
        read_object(TableId.TASK, junk, (), META, STORED.get)
    with pytest.raises(WireError):
        read_object(TableId.TASK, b"", (b"\x1a\xff",), META, STORED.get)
