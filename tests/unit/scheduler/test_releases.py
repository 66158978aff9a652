"""The managers' records of releases, and the locks of projects."""

import os

import pytest
from support.managers.scheduling.queries import deploy, status
from support.managers.scheduling.services import labelled

from manager.cluster.services import update_service
from manager.releases import history as releases
from manager.releases import records
from manager.rpc.events import events_of
from swarm.api import codec
from swarm.api.overswarm.v1 import releases_pb2 as pb
from swarm.errors import (
    ExhaustedError,
    InvalidArgumentError,
    NotFoundError,
    PreconditionError,
)
from swarm.reports.releases import LOCK_SECONDS, MAX_RELEASES, default_target, kept_images
from swarm.settings.policy import STACK_LABEL

GOOD, FAILED = pb.RELEASE_OUTCOME_SUCCEEDED, pb.RELEASE_OUTCOME_FAILED


def spec_of(world, **settings):
    return labelled(world.spec("web", **settings), {STACK_LABEL: "shop"})


def image(number):
    return f"overswarm.invalid/web:amd64@sha256:{number:064x}"


def lock(world, token="a", *, renew=False):
    request = pb.LockProjectRequest(project="shop", token=token, holder=f"job {token}", renew=renew)
    return world.call(lambda tx: releases.lock_project(tx, request))


def unlock(world, token="a"):
    world.call(lambda tx: releases.unlock_project(tx, "shop", token))


def begin(world, number=0, token="a", variable="", **fields):
    request = pb.BeginReleaseRequest(project="shop", token=token, **fields)
    container = request.content.services.add(spec=codec.encode(spec_of(world))).spec.task.container
    container.image = image(number)
    container.env.append(variable)
    return world.call(lambda tx: releases.begin_release(tx, request))


def end(world, outcome, token="a"):
    request = pb.EndReleaseRequest(project="shop", token=token, outcome=outcome)
    world.call(lambda tx: releases.end_release(tx, request))


def ship(world, number, outcome=GOOD):
    lock(world)
    begin(world, number)
    if "web" not in world.store.view.services:
        deploy(world, spec_of(world))
    end(world, outcome)
    unlock(world)


def history(world):
    return releases.list_releases(world.store.view, "shop", world.now())


def content(world, number):
    return releases.get_release(world.store.view, "shop", number, world.now())


def test_releases_are_numbered_and_survive_a_change_of_leader(world):
    ship(world, 1)
    ship(world, 2, FAILED)
    world.restore(world.store.index, world.store.snapshot())
    world.run(60)
    assert [(it.number, it.outcome) for it in history(world)] == [(1, GOOD), (2, FAILED)]
    assert content(world, 2).services[0].spec.task.container.image == image(2)


def test_the_last_ten_releases_are_kept_with_the_images_of_three_good_ones(world):
    for number in range(1, 14):
        ship(world, number, FAILED if number in {11, 13} else GOOD)
    assert [it.number for it in history(world)] == list(range(4, 14))
    assert len(world.store.view.secrets) == MAX_RELEASES + 1
    assert records.images_of_releases(world.store.view) == {
        image(number): {"shop"} for number in (9, 10, 12, 13)
    }
    with pytest.raises(NotFoundError, match="no release 3"):
        content(world, 3)


def test_failed_releases_never_displace_the_last_good_one(world):
    for number in range(1, 14):
        ship(world, number, GOOD if number == 1 else FAILED)
    assert [it.number for it in history(world)] == [1, *range(5, 14)]


def test_a_rollback_remembers_which_services_had_finished_under_its_target(world):
    ship(world, 1)
    lock(world)
    for fields in {"finished_services": ["seed"]}, {"restores": 1}, {"finished_services": ["b"]}:
        begin(world, **fields)
        end(world, GOOD)
    assert [it.finished_services for it in history(world)] == [["seed"], [], ["b", "seed"], []]


def test_a_repeated_request_begins_one_release(world):
    lock(world)
    assert begin(world) == begin(world) == history(world)
    assert len(history(world)) == 1


def test_a_second_deployment_learns_who_has_the_lock_but_not_its_token(world):
    lock(world)
    for _ in range(3):
        world.run(LOCK_SECONDS - 1)
        other = lock(world, "b").other
        assert (other.holder, other.token) == ("job a", "")
        lock(world, renew=True)
    unlock(world, "b")
    assert lock(world, "b").HasField("other")
    unlock(world)
    assert not lock(world, "b").HasField("other")


@pytest.mark.parametrize("clock_step", [0, -3600])
def test_a_killed_deployment_loses_its_lock_and_can_change_nothing_more(world, clock_step):
    ship(world, 1)
    lock(world)
    begin(world, 2)
    world.offset += clock_step * 10**9
    world.run(LOCK_SECONDS)
    assert history(world)[-1].outcome == pb.RELEASE_OUTCOME_INTERRUPTED
    assert not lock(world, "b").HasField("other")
    for late in lambda: lock(world, renew=True), lambda: begin(world), lambda: end(world, GOOD):
        with pytest.raises(PreconditionError, match="job b has taken over"):
            late()
    unlock(world, "b")
    with pytest.raises(PreconditionError, match="another command has taken over"):
        lock(world, renew=True)


def test_a_deployment_keeps_its_lock_through_an_outage_if_nobody_takes_it(world):
    ship(world, 1)
    lock(world)
    begin(world, 2)
    world.run(300)
    end(world, GOOD)
    assert history(world)[-1].outcome == GOOD


def test_a_running_project_has_its_working_state_as_its_first_release(world):
    working = spec_of(world, start_first=True)
    deploy(world, working)
    deploy(world, spec_of(world, start_first=True, behaviour="rejected"))
    assert status(world) == "paused"
    before = history(world), content(world, 1)
    lock(world)
    deploy(world, spec_of(world))
    assert (history(world), content(world, 1)) == before
    assert [it.outcome for it in history(world)] == [pb.RELEASE_OUTCOME_ADOPTED]
    assert content(world, 1).services[0].spec == codec.encode(working)


def test_a_project_is_forgotten_with_its_last_service_unless_it_is_being_deployed(world):
    ship(world, 1)
    lock(world)
    world.remove("web")
    world.run(1)
    assert len(history(world)) == 1
    deploy(world, spec_of(world))
    unlock(world)
    world.remove("web")
    world.run(1)
    assert (history(world), len(world.store.view.secrets)) == ([], 0)


def test_a_killed_first_deployment_leaves_nothing_behind(world):
    lock(world)
    begin(world)
    world.run(LOCK_SECONDS)
    assert history(world) == []
    request = pb.LockProjectRequest(project="other", token="b", holder="b")
    world.call(lambda tx: releases.lock_project(tx, request))
    world.call(lambda tx: releases.unlock_project(tx, "other", "b"))
    assert not len(world.store.view.secrets)


def test_the_records_cause_no_events(world):
    commits = world.store.watch()
    ship(world, 1)
    types = set()
    while commit := commits.next_nowait():
        types.update(event.type for event in events_of(commit))
    assert types == {"service"}


def test_limits(world):
    with pytest.raises(InvalidArgumentError, match="longer than 256"):
        lock(world, "a" * (releases.MAX_TEXT + 1))
    with pytest.raises(InvalidArgumentError, match="must be provided"):
        lock(world, "")
    lock(world)
    with pytest.raises(ExhaustedError, match="768 KiB"):
        begin(world, variable=os.urandom(records.MAX_CONTENT_KIB * 1024).hex())
    with pytest.raises(InvalidArgumentError, match="ends as"):
        end(world, pb.RELEASE_OUTCOME_ADOPTED)


def test_a_spec_that_has_not_worked_does_not_become_the_target_of_a_rollback(world):
    def replace_broken(spec):
        world.call(
            lambda tx: update_service(tx, tx.services.require("web"), spec, keeps_previous=True)
        )
        return world.store.view.services.require("web").previous_spec

    broken = spec_of(world, behaviour="rejected")
    deploy(world, broken)
    assert replace_broken(broken) is None
    working = spec_of(world)
    assert replace_broken(working) is None
    deploy(world, broken)
    assert replace_broken(spec_of(world, behaviour="rejected")) == working


def make_history(text):
    """Parse releases such as ``good failed 1 1!``, where numbers are rollbacks and ! a failure."""
    made = []
    for number, word in enumerate(text.split(), 1):
        restores = int(word[0]) if word[0].isdigit() else 0
        outcome = FAILED if word == "failed" or word.endswith("!") else GOOD
        images = [image(restores or number)]
        made.append(pb.Release(number=number, outcome=outcome, restores=restores, images=images))
    return made


@pytest.mark.parametrize(
    ("text", "target"),
    [
        ("", None),
        ("good", None),
        ("failed good", None),
        ("good good", 1),
        ("good failed failed", 1),
        ("good good good 2", 1),
        ("good good 1", None),
        ("good good good 2!", 2),
        ("failed good 1!", 2),
        ("good failed good 2!", 3),
        ("good good 1 good", 3),
        ("good good 1 good good 4", 3),
    ],
)
def test_the_default_target_of_a_rollback(text, target):
    release = default_target(make_history(text))
    assert (release and release.number) == target


def test_a_rollback_takes_no_place_among_the_releases_with_images():
    assert kept_images(make_history("good good good good 3 4")) == set(map(image, (2, 3, 4)))
