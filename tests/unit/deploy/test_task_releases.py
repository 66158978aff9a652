"""Which release a task belongs to."""

from __future__ import annotations

import pytest

from swarm.api.docker.swarmkit.objects_pb2 import Network, Task
from swarm.api.docker.swarmkit.specs_pb2 import TaskSpec
from swarm.api.overswarm.v1.releases_pb2 import RELEASE_OUTCOME_ADOPTED, Release, ReleaseContent
from swarmctl.deploy.task_releases import TaskReleases


def number_of(images, image, created_at, **release):
    """Release N has the image ``images[N - 1]``, began at time N, and has expired if that is -."""
    history = []
    for number, released in enumerate(images, 1):
        if released != "-":
            template = TaskSpec(container={"image": released}, networks=[{"target": "net"}])
            spec = {"annotations": {"name": "web"}, "task": template}
            content = ReleaseContent(services=[{"spec": spec}])
            history.append((Release(number=number, time=number, **release), content))
    running = TaskSpec(
        container={"image": image},
        networks=[{"target": "id"}],
        placement={"constraints": ["node.id==n"]},
        force_update=1,
    )
    task = Task(spec=running, service_annotations={"name": "web"})
    task.meta.created_at.FromNanoseconds(created_at)
    return TaskReleases(history, {"net": Network(id="id")}).number_of(task)


@pytest.mark.parametrize(
    ("images", "image", "created_at", "expected"),
    [
        ("aaa", "a", 9, 1),
        ("abb", "b", 9, 2),
        ("aba", "a", 9, 3),
        ("aba", "a", 1, 1),  # it has served throughout
        ("aab", "a", 9, 1),  # the service was rolled back
        ("ab", "c", 9, None),
        ("-aa", "a", 9, None),
        ("a-a", "a", 9, None),
        ("-ab", "b", 9, 3),
        ("", "a", 9, None),
    ],
)
def test_the_release_that_introduced_a_spec(images, image, created_at, expected):
    assert number_of(images, image, created_at) == expected


def test_an_adopted_release_has_the_tasks_from_before_it():
    assert number_of("a", "a", 0) is None
    assert number_of("a", "a", 0, outcome=RELEASE_OUTCOME_ADOPTED) == 1
