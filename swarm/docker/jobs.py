"""Distinguishes an explicit zero from an unset number in the spec of a replicated job.

Docker takes zero literally: a job with zero completions runs nothing. Protobuf cannot distinguish
zero from unset, and our managers treat both as the default. Stored jobs and gRPC clients rely on
that. A spec with a zero is therefore marked if it comes from Docker's API or files. The mark is an
entry in ``Annotations.indices``, which Docker's API hides and every release stores unchanged.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from swarm.api.docker.swarmkit import specs_pb2
from swarm.model import ServiceSpec

_MARK: Final = "overswarm.job.literal-zero"


class JobSize(NamedTuple):
    concurrent: int
    completions: int


def job_size(spec: ServiceSpec | specs_pb2.ServiceSpec) -> JobSize:
    """Return how many tasks of a replicated job run at a time, and how many must complete."""
    job = spec.replicated_job
    if job is None:
        return JobSize(0, 0)
    if any(entry.key == _MARK for entry in spec.annotations.indices):
        return JobSize(job.max_concurrent, job.total_completions)
    completions = job.total_completions or job.max_concurrent or 1
    return JobSize(job.max_concurrent or completions, completions)


def take_literally(spec: specs_pb2.ServiceSpec) -> None:
    """Mark a replicated job's spec so that zero counts mean zero, as in Docker.

    Other specs are left unchanged.
    """
    job = spec.replicated_job
    literal_size = JobSize(job.max_concurrent, job.total_completions)
    if spec.HasField("replicated_job") and job_size(spec) != literal_size:
        spec.annotations.indices.add(key=_MARK)
