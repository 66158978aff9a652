"""The ResourceAllocator API, which attaches an engine's standalone containers to networks.

One transaction creates the attachment with its addresses, so errors are returned at once.

Source: SwarmKit ``manager/resourceapi/allocator.go``.
"""

from __future__ import annotations

from manager.cluster.service_spec import check_networks
from manager.cluster.tasks import attach_container, delete_task
from manager.rpc.access import Caller
from manager.rpc.requests import MAX_ID, StoreClient, required, required_field
from manager.store import Transaction
from swarm.api import codec
from swarm.api.docker.swarmkit import resource_pb2 as pb
from swarm.errors import InvalidArgumentError, NotFoundError, PermissionDeniedError
from swarm.model import NetworkAttachmentConfig


class ResourceAllocator:
    """Attaches standalone containers to networks (``docker.swarmkit.v1.ResourceAllocator``)."""

    def __init__(self, client: StoreClient) -> None:
        self._client = client

    async def AttachNetwork(
        self, request: pb.AttachNetworkRequest, caller: Caller
    ) -> pb.AttachNetworkResponse:
        config = codec.decode(NetworkAttachmentConfig, required_field(request, "config"))
        if not config.target:
            raise InvalidArgumentError("network must be provided")
        check_networks([config])
        if len(request.container_id) > MAX_ID:
            raise InvalidArgumentError(f"the container ID is longer than {MAX_ID} characters")
        task_id = caller.new_id()

        def build(tx: Transaction) -> None:
            attach_container(
                tx,
                config,
                node_id=caller.node_id,
                container_id=request.container_id,
                task_id=task_id,
            )

        await self._client.write(caller, build)
        return pb.AttachNetworkResponse(attachment_id=task_id)

    async def DetachNetwork(
        self, request: pb.DetachNetworkRequest, caller: Caller
    ) -> pb.DetachNetworkResponse:
        task_id = required(request.attachment_id, "attachment ID")

        def build(tx: Transaction) -> None:
            task = tx.tasks.get(task_id)
            if task is None or task.spec.attachment is None:
                raise NotFoundError(f"attachment {task_id} not found")
            if task.node_id != caller.node_id:
                raise PermissionDeniedError(
                    f"attachment {task_id} doesn't belong to node {caller.node_id}"
                )
            delete_task(tx, task)

        await self._client.write(caller, build)
        return pb.DetachNetworkResponse()
