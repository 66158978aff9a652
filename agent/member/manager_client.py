"""Requests to the manager process of this node, over its private unix socket."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import grpc.aio

from agent.session.service import manager_error
from agent.status import NodeStatus
from swarm.api import codec
from swarm.api.docker.swarmkit import (
    ca_pb2,
    ca_pb2_grpc,
    control_pb2,
    control_pb2_grpc,
    membership_pb2,
    membership_pb2_grpc,
    objects_pb2,
    specs_pb2,
    types_pb2,
)
from swarm.api.overswarm.v1 import (
    backup_pb2,
    backup_pb2_grpc,
    diagnostics_pb2,
    diagnostics_pb2_grpc,
    images_pb2,
    images_pb2_grpc,
)
from swarm.contract import FROM_MANAGER_KEY, MANAGER_SOCKET, UNSEEN_LABEL
from swarm.docker.jobs import job_size
from swarm.errors import PreconditionError, SwarmError, UnavailableError
from swarm.identity.origin import client_metadata
from swarm.model import JobStatus, NodeAvailability, Service, Task
from swarm.net import grpc_options
from swarm.net.grpc_errors import is_connection_failure
from swarm.reports.facts import Facts
from swarm.reports.job_health import failure_of, is_scheduled
from swarm.reports.stalls import Part, Stall

UNLOCK_KEY_TIMEOUT: Final = 75.0
"""Timeout for fetching the unlock key, in seconds. It allows for a slowly starting manager."""

LIST_TIMEOUT: Final = 15.0
EXPORT_TIMEOUT: Final = 60.0
STATUS_TIMEOUT: Final = 3.0
STALLS_TIMEOUT: Final = 4.0
EVACUATION_TIMEOUT: Final = 300.0
"""Maximum time that leaving waits for images to be copied, in seconds. Clients wait for 600."""

IDLE_SECONDS: Final = 30
"""Idle timeout of a channel to the manager, in seconds.

The timeout also stops a closed channel, which keeps reconnecting for as long as a traceback refers
to one of its calls.
"""

# The texts that dockerd uses for these cases.
LEAVING: Final = (
    "You are attempting to leave the swarm on a node that is participating as a manager. "
)
LAST_MANAGER: Final = (
    "Removing the last manager erases all current state of the swarm. "
    "Use `--force` to ignore this message."
)
NO_QUORUM: Final = (
    "Removing this node leaves {left} managers out of {all}. "
    "Without a Raft quorum your swarm will be inaccessible. "
)
UNKNOWN: Final = "Doing so may lose the consensus of your cluster. "
RECOVERY: Final = (
    "The only way to restore a swarm that has lost consensus is to reinitialize it with "
    "`--force-new-cluster`. Use `--force` to suppress this message."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterStatus:
    """A summary of the health of the cluster's nodes, managers, services and jobs.

    Attributes:
        ready: whether each node is ready, by host name.
        managers: whether each manager is reachable.
        services: running and wanted tasks of each service, by name.
        jobs: the status of each scheduled job, and whether it has failed, by name.
    """

    ready: Mapping[str, bool]
    managers: tuple[bool, ...]
    services: Mapping[str, tuple[int, int]]
    jobs: Mapping[str, tuple[JobStatus, bool]] = field(default_factory=dict)


class ManagerClient:
    """A client for the manager process on this node.

    Its methods raise the manager's errors, or UnavailableError if the manager is not running.
    With a ``status``, that error includes the reason.
    """

    def __init__(self, run_dir: Path, status: NodeStatus | None) -> None:
        self._status = status
        self._run_dir = run_dir

    async def unlock_key(self) -> bytes:
        """Return the key that unlocks this manager, which is empty if autolock is off."""
        async with self._channel() as channel:
            answer = await ca_pb2_grpc.CAStub(channel).GetUnlockKey(
                ca_pb2.GetUnlockKeyRequest(), timeout=UNLOCK_KEY_TIMEOUT
            )
        return bytes(answer.unlock_key)

    async def cluster(self) -> objects_pb2.Cluster:
        async with self._channel() as channel:
            answer = await control_pb2_grpc.ControlStub(channel).ListClusters(
                control_pb2.ListClustersRequest(), timeout=LIST_TIMEOUT
            )
        cluster: objects_pb2.Cluster = answer.clusters[0]
        return cluster

    async def apply_settings(self, settings: bytes) -> None:
        """Change the settings of the cluster that are set in a serialized ``ClusterSpec``."""
        cluster = await self.cluster()
        spec = merge_settings(cluster.spec, specs_pb2.ClusterSpec.FromString(settings))
        if spec == cluster.spec:
            return
        request = control_pb2.UpdateClusterRequest(
            cluster_id=cluster.id, cluster_version=cluster.meta.version, spec=spec
        )
        async with self._channel() as channel:
            await control_pb2_grpc.ControlStub(channel).UpdateCluster(
                request, timeout=LIST_TIMEOUT, metadata=client_metadata()
            )

    async def set_availability(self, node_id: str, availability: NodeAvailability) -> None:
        async with self._channel() as channel:
            stub = control_pb2_grpc.ControlStub(channel)
            answer = await stub.GetNode(
                control_pb2.GetNodeRequest(node_id=node_id), timeout=LIST_TIMEOUT
            )
            request = control_pb2.UpdateNodeRequest(
                node_id=node_id, node_version=answer.node.meta.version, spec=answer.node.spec
            )
            request.spec.availability = types_pb2.NodeAvailability.ValueType(availability)
            await stub.UpdateNode(request, timeout=LIST_TIMEOUT, metadata=client_metadata())

    async def export_state(self) -> bytes:
        """Return the state of the cluster for a backup."""
        async with self._channel() as channel:
            answer = await backup_pb2_grpc.BackupsStub(channel).ExportState(
                backup_pb2.ExportStateRequest(), timeout=EXPORT_TIMEOUT, metadata=client_metadata()
            )
        return bytes(answer.SerializeToString())

    async def node_addresses(self, *, only_unseen: bool = False) -> tuple[str, ...]:
        """Return the IP addresses of all nodes, or of those that are absent since a restore."""
        nodes = await self._nodes()
        if only_unseen:
            nodes = [node for node in nodes if UNSEEN_LABEL in node.description.engine.labels]
        return tuple(node.status.addr for node in nodes if node.status.addr)

    async def count_nodes(self) -> int:
        """Return the number of nodes in the cluster, including those that are down."""
        return len(await self._nodes(STATUS_TIMEOUT))

    async def _nodes(self, seconds: float = LIST_TIMEOUT) -> Sequence[objects_pb2.Node]:
        async with self._channel() as channel:
            stub = control_pb2_grpc.ControlStub(channel)
            answer = await stub.ListNodes(control_pb2.ListNodesRequest(), timeout=seconds)
        return list(answer.nodes)

    async def check_leave(self, node_id: str, *, majority: bool) -> None:
        """Raise PreconditionError if the cluster might not survive this manager leaving.

        With ``majority``, more than half of the other managers must be reachable. Otherwise, one is
        enough. Images in use that only this manager has are copied to another one first.
        """
        try:
            others = _reachable_managers(await self._nodes())
        except SwarmError as error:
            raise PreconditionError(LEAVING + UNKNOWN + RECOVERY) from error
        if others.pop(node_id, None) is None:
            return  # already demoted
        if not others:
            raise PreconditionError(LEAVING + LAST_MANAGER)
        reachable = sum(others.values())
        required = len(others) // 2 + 1 if majority else 1
        if reachable < required:
            counts = NO_QUORUM.format(left=reachable, all=len(others))
            raise PreconditionError(LEAVING + counts + RECOVERY)
        await self._evacuate_images()

    async def _evacuate_images(self) -> None:
        try:
            async with asyncio.timeout(EVACUATION_TIMEOUT), self._channel() as channel:
                await images_pb2_grpc.ImagesStub(channel).Evacuate(images_pb2.EvacuateRequest())
        except TimeoutError as error:
            raise PreconditionError(
                f"{LEAVING}It has the only copy of an image in use, which another manager is still"
                " downloading. Try again, or use `--force` to give up the image."
            ) from error

    async def status(self) -> ClusterStatus:
        """Return the health of the cluster's nodes, managers, services and scheduled jobs."""
        nodes = await self._nodes(STATUS_TIMEOUT)
        async with self._channel() as channel:
            stub = control_pb2_grpc.ControlStub(channel)
            services = await stub.ListServices(
                control_pb2.ListServicesRequest(), timeout=STATUS_TIMEOUT
            )
            names = {service.id: service.spec.annotations.name for service in services.services}
            tasks = await stub.ListServiceStatuses(
                control_pb2.ListServiceStatusesRequest(services=names), timeout=STATUS_TIMEOUT
            )
            jobs = {
                message.id: codec.decode(Service, message)
                for message in services.services
                if message.HasField("job_status")
            }
            scheduled = {}
            for job in jobs.values():
                if job.job_status and is_scheduled(job.job_status) and not job.stopped:
                    failure = failure_of(job, await _tasks_of_run(stub, job))
                    scheduled[names[job.id]] = (job.job_status, bool(failure))
        ready: dict[str, bool] = {}
        for node in nodes:
            # A host that has rejoined is listed twice. It is ready if either entry is.
            name = node.description.hostname or node.id
            ready[name] = ready.get(name) or node.status.state == types_pb2.NODE_STATE_READY
        replicas = {}
        for counts in tasks.statuses:
            wanted = _wanted(counts, jobs.get(counts.service_id))
            replicas[names[counts.service_id]] = (counts.running_tasks, wanted)
        return ClusterStatus(
            ready=ready,
            managers=tuple(_reachable_managers(nodes).values()),
            services=replicas,
            jobs=scheduled,
        )

    async def stalls(self) -> tuple[Stall, ...]:
        """Return the manager's stalled parts, or the manager itself if it does not answer."""
        try:
            async with asyncio.timeout(STALLS_TIMEOUT), self._channel() as channel:
                stub = diagnostics_pb2_grpc.DiagnosticsStub(channel)
                answer = await stub.ListStalls(diagnostics_pb2.StallsQuestion())
        except TimeoutError:
            return (Stall(part=Part.MANAGER, seconds=STALLS_TIMEOUT),)
        except SwarmError:
            return ()  # it is not running, which the node reports with the reason
        return codec.decode(Facts, answer).stalls

    async def leave(self, timeout: float) -> None:  # noqa: ASYNC109  # passed on to gRPC
        """Remove this manager from the Raft group; a leader transfers its leadership first."""
        async with self._channel() as channel:
            await membership_pb2_grpc.RaftMembershipStub(channel).Leave(
                membership_pb2.LeaveRequest(), timeout=timeout, metadata=client_metadata()
            )

    @contextlib.asynccontextmanager
    async def _channel(self) -> AsyncIterator[Any]:
        async with open_channel(self._run_dir) as channel:
            try:
                yield channel
            except grpc.aio.AioRpcError as error:
                problem = self._status.manager_problem if self._status else ""
                if outage := explain_outage(error, problem):
                    raise UnavailableError(outage) from error
                raise manager_error(error, "of this node") from error


def open_channel(run_dir: Path) -> grpc.aio.Channel:
    """Open a channel to this node's manager process."""
    options = (*grpc_options.client(), *grpc_options.idle(IDLE_SECONDS))
    return grpc.aio.insecure_channel(f"unix:{run_dir / MANAGER_SOCKET}", options=options)


def explain_outage(error: grpc.aio.AioRpcError, problem: str) -> str:
    """Return why this node's manager did not answer a call, or an empty string if it did.

    ``problem`` is the status that the manager has reported. A failing manager still ends its calls,
    but their errors do not include the cause.
    """
    is_unanswered = error.code() in {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED}
    if not (is_unanswered or is_connection_failure(error)):
        return ""
    if not problem and any(key == FROM_MANAGER_KEY for key, _ in error.trailing_metadata() or ()):
        return ""
    reason = problem or "it is starting or stopping, or has stalled; 'swarm doctor' checks it"
    return f"the manager of this node is not answering: {reason}"


def merge_settings(
    defaults: specs_pb2.ClusterSpec, given: specs_pb2.ClusterSpec
) -> specs_pb2.ClusterSpec:
    """Merge the user's cluster settings into the present ones, ``defaults``.

    A zero value keeps the present setting, except for the task history limit.
    """
    spec = specs_pb2.ClusterSpec()
    spec.CopyFrom(defaults)
    if given.HasField("orchestration"):
        spec.ClearField("orchestration")
    # Seconds and nanoseconds of a duration must not be merged one by one.
    if given.dispatcher.heartbeat_period.ToNanoseconds():
        spec.dispatcher.ClearField("heartbeat_period")
    if given.ca_config.node_cert_expiry.ToNanoseconds():
        spec.ca_config.ClearField("node_cert_expiry")
    if given.task_defaults.HasField("log_driver"):
        spec.task_defaults.ClearField("log_driver")
    spec.MergeFrom(given)
    return spec


async def _tasks_of_run(stub: Any, job: Service) -> list[Task]:
    if not (job.job_status and job.job_status.running):
        return []
    request = control_pb2.ListTasksRequest()
    request.filters.service_ids.append(job.id)
    answer = await stub.ListTasks(request, timeout=STATUS_TIMEOUT)
    return [codec.decode(Task, task) for task in answer.tasks]


def _wanted(
    counts: control_pb2.ListServiceStatusesResponse.ServiceStatus, job: Service | None
) -> int:
    """Return how many tasks of a service should be running now.

    Unlike Docker's count, this excludes the tasks of idle or completed jobs.
    """
    if job and job.job_status and is_scheduled(job.job_status) and not job.job_status.running:
        return 0
    if job is None or job.spec.replicated_job is None:
        return counts.desired_tasks
    remaining = job_size(job.spec).completions - counts.completed_tasks
    return max(min(counts.desired_tasks, remaining), 0)


def _reachable_managers(nodes: Sequence[objects_pb2.Node]) -> dict[str, bool]:
    """Return whether each manager is reachable, by id."""
    return {
        node.id: node.manager_status.reachability == types_pb2.RAFT_MEMBER_REACHABILITY_REACHABLE
        for node in nodes
        if node.HasField("manager_status")
    }
