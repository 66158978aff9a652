"""Reads a project's releases, to tell which one each task belongs to."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from swarm.api.docker.swarmkit.objects_pb2 import Task
from swarm.api.overswarm.v1 import releases_pb2 as pb
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.request import Call


async def release_numbers(call: Call, project: str, tasks: Sequence[Task]) -> list[int | None]:
    """Return the number of the release that introduced each task's spec, where that is known."""
    from swarmctl.deploy.task_releases import TaskReleases  # most API processes never need it

    stub = call.daemon.releases
    try:
        listed, networks = await asyncio.gather(
            stub.ListReleases(pb.ListReleasesRequest(project=project)), call.daemon.networks.list()
        )
        requests = [pb.GetReleaseRequest(project=project, number=r.number) for r in listed.releases]
        contents = await asyncio.gather(*map(stub.GetRelease, requests))
    except RefusedError:  # A release has just expired.
        return [None] * len(tasks)
    by_name = {network.spec.annotations.name: network for network in networks}
    releases = TaskReleases(list(zip(listed.releases, contents, strict=True)), by_name)
    return list(map(releases.number_of, tasks))
