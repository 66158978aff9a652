"""A deployment moves a home after its data, but not to another replica's volume."""

from dataclasses import replace

import pytest

from swarm.reports.facts import InventoryFacts, VolumeFacts
from swarmctl.deploy.model import Project
from swarmctl.deploy.translate import complete, translate

STICKY = {"overswarm.sticky": "true"}


def db(replicas=1, labels=None, mode="replicated", **mount):
    size = {"replicas": replicas} if mode == "replicated" else {}
    volume = {"type": "volume", "source": "data", "target": "/data", **mount}
    return {"volumes": [volume], "deploy": {"mode": mode, "labels": labels or {}, **size}}


def deploy(cluster, name="shop", **services):
    config = {
        "name": name,
        "services": {key: {"image": "app", **settings} for key, settings in services.items()},
        "volumes": {"data": {"name": "data"}, "other": {"name": "other"}},
    }
    project = Project(config, "/project")
    stack = translate(project, cluster)
    complete(project, stack, cluster)
    return stack


def with_homes(state, **homes):
    slots = {name: dict(enumerate(nodes, 1)) for name, nodes in homes.items()}
    return replace(state, home_slots=slots, homes={name: set(homes[name]) for name in homes})


def with_volume(state, *nodes):
    facts = InventoryFacts(volumes=(VolumeFacts(name="data"),))
    inventories = {node: facts if node in nodes else InventoryFacts() for node in state.nodes}
    return replace(state, inventories=inventories)


@pytest.fixture
def moved(cluster, deployed):
    """Return a function that describes stopped stacks, whose volume only m2 has."""

    def describe(*stacks, **homes):
        services = {}
        for stack in stacks:
            services |= deployed(stack).services
        return with_homes(with_volume(replace(cluster, services=services), "m2"), **homes)

    return describe


def assert_moves(stack):
    assert (stack.report.errors, stack.services["shop_db"].new_home) == ([], "m2")
    assert not any("would move" in warning for warning in stack.report.warnings)


@pytest.mark.parametrize(("replicas", "labels"), [(2, STICKY), (1, None)])
def test_a_replica_does_not_join_its_sibling(cluster, moved, replicas, labels):
    state = moved(deploy(cluster, db=db(2, STICKY)), shop_db=["m1", "m2"])
    (error,) = deploy(state, db=db(replicas)).report.errors
    assert "shop_db.1 would move from m1 to m2, and share data with replicas" in error
    assert "restore the volume on m1" in error
    assert ('overswarm.sticky: "true"' in error) == bool(labels)
    restored = deploy(with_volume(state, "m1", "m2"), db=db(replicas, labels))
    assert (restored.report.errors, restored.services["shop_db"].new_home) == ([], "")
    assert "'swarm service release shop_db.1 --to m2 --force'" in error
    assert not deploy(with_homes(state, shop_db=["m2", "m2"]), db=db(replicas)).report.errors


@pytest.mark.parametrize(
    ("before", "homes"),
    [
        (db(2, STICKY), ["m1", "m1"]),
        (db(2), ["m1", "m2"]),
        (db(2, STICKY), ["m1", "m1", "m2"]),
        (db(2, STICKY), ["m2", "m2", "m1"]),
    ],
    ids=["together", "pinned", "unused slot there", "unused slot moves"],
)
def test_replicas_that_have_shared_a_volume_follow_it(cluster, moved, before, homes):
    assert_moves(deploy(moved(deploy(cluster, db=before), shop_db=homes), db=db(2)))


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_service_whose_slots_cannot_be_released_gets_a_warning(cluster, moved, is_removed):
    stacks = [] if is_removed else [deploy(cluster, db=db(2, {"overswarm.sticky": "false"}))]
    report = deploy(moved(*stacks, shop_db=["m1", "m2"]), db=db(2)).report
    assert not report.errors
    assert any("shop_db.1 would move from m1 to m2" in warning for warning in report.warnings)


@pytest.mark.parametrize(
    ("other", "homes", "is_refused"),
    [
        (db(1, STICKY), ["m2"], True),
        (db(1, STICKY, volume={"subpath": "a"}), ["m2"], True),
        (db(1, STICKY, volume={"subpath": "a/b/c"}), ["m2"], True),
        (db(mode="global"), [], True),
        (db(2), [], True),
        (db(1, STICKY), ["m1"], False),
        (db(1, STICKY, read_only=True), ["m2"], False),
        (db(1, STICKY, source="other"), ["m2"], False),
        (db(1, STICKY, volume={"subpath": "a/bc"}), ["m2"], False),
    ],
)
def test_a_replica_does_not_join_another_project(cluster, moved, other, homes, is_refused):
    own = db(volume={"subpath": "a/b"})
    stacks = deploy(cluster, db=own), deploy(with_volume(cluster, "m2"), "blog", db=other)
    state = moved(*stacks, shop_db=["m1"], blog_db=homes)
    stack = deploy(state, db=own)
    if is_refused:
        (error,) = stack.report.errors
        assert "share data with service blog_db: restore the volume on m1. If" in error
        assert not deploy(with_volume(state, "m1", "m2"), db=own).report.errors
    else:
        assert_moves(stack)


def test_an_unused_slot_may_move_to_a_volume_that_is_shared_already(cluster, moved):
    stacks = deploy(cluster, db=db()), deploy(cluster, "blog", db=db(1, STICKY))
    assert_moves(deploy(moved(*stacks, shop_db=["m2", "m1"], blog_db=["m2"]), db=db()))


def test_a_replica_joins_the_services_of_its_project(cluster, moved):
    state = moved(deploy(cluster, db=db(), web=db()), shop_db=["m1"], shop_web=["m2"])
    assert_moves(deploy(state, db=db(), web=db()))
