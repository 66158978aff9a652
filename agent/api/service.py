"""The RPCs of ``overswarm.v1.Local``, which ``local.proto`` documents."""
# ruff: noqa: N802  # the methods have the names of the RPCs

from __future__ import annotations

import asyncio
import random
import signal
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Final

from agent.api import convert, streams
from agent.api.containers import Containers
from agent.api.errors import Context
from agent.diagnostics.answers import Answers
from agent.engines.detect import find_engine
from agent.lifecycle.side_jobs import SIDE_JOBS
from agent.member import addressing, admission, backup, departure
from agent.member.member import Member
from agent.member.settings import AddressOptions
from agent.networks import Attachment, NetnsOwner
from agent.runtime import messages
from agent.runtime.naming import generate_name
from agent.runtime.runtime import Runtime
from agent.runtime.spec import State
from swarm.api import codec
from swarm.api.docker.swarmkit import types_pb2
from swarm.api.overswarm.v1 import diagnostics_pb2, local_pb2
from swarm.errors import PreconditionError, UnimplementedError
from swarm.release import version
from swarm.reports.facts import Question
from swarm.reports.problems import problem_in

MAX_GRACE: Final = 86_400.0


class LocalService:
    """Implements the RPCs of the daemon's local API.

    Attributes:
        answers: also used for other nodes' queries, because all watches share the tables' names.
    """

    def __init__(self, member: Member, runtime: Runtime, containers: Containers) -> None:
        self._member = member
        self.answers = Answers(member, runtime)
        self._runtime = runtime
        self._containers = containers
        self._started_at = time.time()

    # -- this node ---------------------------------------------------------------------------

    async def Info(self, request: local_pb2.InfoRequest, _: Context) -> local_pb2.InfoResponse:
        if request.await_start:
            await self._member.waits.for_start()
        log_kind = await self._member.role.log_kind()
        return self._describe(log_kind)

    async def read_directly(self, method: str, _: bytes) -> bytes:
        """Answer ``Info`` for the API process, without the field ``log``, which needs the disk."""
        if method != "Info":
            raise UnimplementedError(f"{method} needs gRPC")
        return self._describe(log_kind="").SerializeToString()

    def _describe(self, log_kind: str) -> local_pb2.InfoResponse:
        member = self._member
        containers = self._runtime.list()
        response = local_pb2.InfoResponse(
            version=version(),
            hostname=member.settings.node_name,
            lifecycle=local_pb2.NodeLifecycle.Value(
                f"NODE_LIFECYCLE_{member.status.lifecycle.name}"
            ),
            local_node_state=local_pb2.NodeLifecycle.Value(
                f"NODE_LIFECYCLE_{member.status.local_node_state.name}"
            ),
            error=member.status.error,
            problem=member.status.problem,
            engine=str(find_engine(member.settings.engine) or ""),
            state_dir=str(member.settings.state_dir),
            containers_running=sum(container.state is State.RUNNING for container in containers),
            containers_total=len(containers),
            networks=len(self._network_names()),
        )
        if member.settings.api_addr and member.settings.api_tls:
            response.api_tlscert = str(member.settings.api_tls.tlscert)
        convert.set_time(response.started_at, self._started_at)
        status_problem = problem_in(member.status.problem)
        if status_problem is not None:
            response.status_problem.CopyFrom(codec.encode(status_problem))
        engine_problem = problem_in(member.engine.state.value.problem)
        if engine_problem is not None:
            response.engine_problem.CopyFrom(codec.encode(engine_problem))
        address_warning = addressing.address_warning(member)
        if address_warning is not None:
            response.warnings.append(codec.encode(address_warning))
        response.warnings.extend(map(codec.encode, SIDE_JOBS.problems()))
        info = member.info
        if info is not None:
            response.node_id = info.node_id
            response.cluster_id = info.cluster_id
            response.manager = info.manager
            response.log = log_kind
            response.listen_addr = info.configured.listen
            response.advertise_addr = info.configured.advertise
            response.data_path_addr = info.configured.data_path
            response.local_advertise_addr = info.configured.advertise_nat
            response.local_data_path_addr = info.configured.data_path_nat
        running = member.running
        if running is not None:
            if leave_warning := running.leave_warning:
                response.warnings.append(codec.encode(leave_warning))
            response.data_path_port = running.data_path_port
            response.fast_path = running.dataplane.fast_path if running.dataplane else ""
            response.managers.extend(
                types_pb2.Peer(node_id=peer.node_id, addr=peer.addr)
                for peer in running.session.managers
            )
        return response

    async def Init(self, request: local_pb2.InitRequest, _: Context) -> local_pb2.InitResponse:
        result = await admission.init(self._member, convert.init_options(request))
        return local_pb2.InitResponse(
            node_id=result.info.node_id, unlock_key=result.unlock_key, warnings=result.warnings
        )

    async def Join(
        self, request: local_pb2.JoinRequest, context: Context
    ) -> local_pb2.JoinResponse:
        info = await admission.join(self._member, convert.join_options(request))
        node = await self.Info(local_pb2.InfoRequest(), context)
        return local_pb2.JoinResponse(node_id=info.node_id, manager=info.manager, info=node)

    async def Unlock(
        self, request: local_pb2.UnlockRequest, _: Context
    ) -> local_pb2.UnlockResponse:
        await self._member.role.unlock(request.unlock_key)
        return local_pb2.UnlockResponse()

    async def SetAddresses(
        self, request: local_pb2.SetAddressesRequest, _: Context
    ) -> local_pb2.SetAddressesResponse:
        await addressing.set_addresses(
            self._member,
            AddressOptions(
                listen_addr=request.listen_addr,
                advertise_addr=request.advertise_addr,
                data_path_addr=request.data_path_addr,
            ),
        )
        return local_pb2.SetAddressesResponse()

    async def Reconnect(
        self, request: local_pb2.ReconnectRequest, _: Context
    ) -> local_pb2.ReconnectResponse:
        await addressing.reconnect(self._member, request.remote_addrs)
        return local_pb2.ReconnectResponse()

    async def Backup(
        self, request: local_pb2.BackupRequest, _: Context
    ) -> local_pb2.BackupResponse:
        return local_pb2.BackupResponse(backup=await self._member.backup(request.passphrase))

    async def Restore(
        self, request: local_pb2.RestoreRequest, _: Context
    ) -> local_pb2.RestoreResponse:
        options = convert.restore_options(request)
        info = await admission.restore(
            self._member, options, request.backup, request.passphrase, state=request.state
        )
        return local_pb2.RestoreResponse(node_id=info.node_id)

    async def TryRestore(
        self, request: local_pb2.TryRestoreRequest, _: Context
    ) -> local_pb2.TryRestoreResponse:
        state = await asyncio.to_thread(backup.unseal, request.backup, request.passphrase)
        contents = await asyncio.to_thread(backup.try_restore, state)
        return local_pb2.TryRestoreResponse(contents=contents)

    async def SetMigration(
        self, request: local_pb2.SetMigrationRequest, _: Context
    ) -> local_pb2.SetMigrationResponse:
        await self._member.set_migration(request.notice, request.timeout)
        return local_pb2.SetMigrationResponse()

    async def PreferAddresses(
        self, request: local_pb2.PreferAddressesRequest, _: Context
    ) -> local_pb2.PreferAddressesResponse:
        self._member.networks().reservations.prefer(request.network_id, tuple(request.addresses))
        return local_pb2.PreferAddressesResponse()

    async def Leave(self, request: local_pb2.LeaveRequest, _: Context) -> local_pb2.LeaveResponse:
        await departure.leave(self._member, force=request.force)
        return local_pb2.LeaveResponse()

    async def AwaitLeave(
        self, request: local_pb2.AwaitLeaveRequest, _: Context
    ) -> local_pb2.AwaitLeaveResponse:
        await self._member.waits.for_leave(request.node_id)
        return local_pb2.AwaitLeaveResponse()

    # -- containers --------------------------------------------------------------------------

    async def CreateContainer(
        self, request: local_pb2.CreateContainerRequest, _: Context
    ) -> local_pb2.CreateContainerResponse:
        names = {container.spec.name for container in self._runtime.list()}
        spec = convert.workload_spec(request, generate_name(random.SystemRandom(), names))
        networks = []
        for settings in request.networks:
            attach = convert.attach_request(settings, spec.id, spec.name)
            networks.append(
                replace(attach, upstreams=tuple(request.dns), publish=tuple(request.publish))
            )
        workload = await self._containers.create(spec, networks, request.publish)
        return local_pb2.CreateContainerResponse(id=workload.spec.id, name=workload.spec.name)

    async def StartContainer(
        self, request: local_pb2.StartContainerRequest, _: Context
    ) -> local_pb2.StartContainerResponse:
        attachments = await self._containers.start(request.container)
        return local_pb2.StartContainerResponse(
            endpoints=[self._endpoint(attachment) for attachment in attachments]
        )

    async def AttachContainer(
        self, requests: AsyncIterator[local_pb2.StreamRequest], context: Context
    ) -> None:
        opened = await streams.read_open(requests)
        session = await self._runtime.attach(opened.container)
        await streams.copy(session, opened, requests, context)

    async def ExecContainer(
        self, requests: AsyncIterator[local_pb2.StreamRequest], context: Context
    ) -> None:
        opened = await streams.read_open(requests)
        session = await self._runtime.exec(
            opened.container,
            tuple(opened.argv),
            tty=opened.tty,
            stdin=opened.stdin_open,
            env=messages.environment(opened.env),
            cwd=opened.cwd,
            user=opened.user,
            size=(opened.rows, opened.columns),
        )
        await streams.copy(session, opened, requests, context)

    async def StopContainer(
        self, request: local_pb2.StopContainerRequest, _: Context
    ) -> local_pb2.StopContainerResponse:
        code = await self._runtime.stop(
            request.container,
            signal=request.signal or int(signal.SIGTERM),
            grace=min(max(request.grace, 0.0), MAX_GRACE),
        )
        return local_pb2.StopContainerResponse(exit_code=code)

    async def RemoveContainer(
        self, request: local_pb2.RemoveContainerRequest, _: Context
    ) -> local_pb2.RemoveContainerResponse:
        container_id = await self._containers.remove(request.container, force=request.force)
        return local_pb2.RemoveContainerResponse(id=container_id)

    async def WaitContainer(
        self, request: local_pb2.WaitContainerRequest, _: Context
    ) -> local_pb2.WaitContainerResponse:
        code = await self._runtime.wait(request.container)
        return local_pb2.WaitContainerResponse(exit_code=code)

    async def ListContainers(
        self, request: local_pb2.ListContainersRequest, _: Context
    ) -> local_pb2.ListContainersResponse:
        await self._member.waits.for_restore()
        if request.container:
            containers = [self._runtime.get(request.container)]
        else:
            containers = [
                container
                for container in self._runtime.list()
                if request.all or container.state is State.RUNNING
            ]
        networks = self._network_names()
        attachments: dict[str, list[Attachment]] = {}
        for attachment in self._containers.endpoints():
            attachments.setdefault(attachment.container_id, []).append(attachment)
        response = local_pb2.ListContainersResponse()
        for container in containers:
            endpoints = attachments.get(container.spec.id, ())
            response.containers.append(convert.container(container, endpoints, networks))
        return response

    async def LogsContainer(
        self, request: local_pb2.LogsContainerRequest, context: Context
    ) -> None:
        async for entry in self._runtime.logs(request.container, follow=request.follow):
            if entry.stream == "stderr":
                await context.write(local_pb2.LogsContainerResponse(stderr=entry.data))
            else:
                await context.write(local_pb2.LogsContainerResponse(stdout=entry.data))

    # -- networks ----------------------------------------------------------------------------

    async def ConnectNetwork(
        self, request: local_pb2.ConnectNetworkRequest, _: Context
    ) -> local_pb2.ConnectNetworkResponse:
        await self._member.waits.for_restore()
        spec = self._runtime.get(request.container).spec
        attachment = await self._containers.connect(
            convert.attach_request(request.network, spec.id, spec.name)
        )
        return local_pb2.ConnectNetworkResponse(endpoint=self._endpoint(attachment))

    async def DisconnectNetwork(
        self, request: local_pb2.DisconnectNetworkRequest, _: Context
    ) -> local_pb2.DisconnectNetworkResponse:
        await self._member.waits.for_restore()
        await self._containers.disconnect(request.container, request.network, force=request.force)
        return local_pb2.DisconnectNetworkResponse()

    async def AttachNamespace(
        self, request: local_pb2.AttachNamespaceRequest, _: Context
    ) -> local_pb2.AttachNamespaceResponse:
        await self._member.waits.for_restore()
        netns = convert.netns_path(request)
        container_id, name = await self._containers.identify(netns)
        wanted = convert.attach_request(request.network, container_id, request.name or name)
        attachment = await self._member.networks().connector.attach(
            replace(
                wanted,
                netns=netns,
                interface=request.interface,
                owner=NetnsOwner.OTHER,
                outbound=False,
            )
        )
        return local_pb2.AttachNamespaceResponse(endpoint=self._endpoint(attachment))

    async def DetachNamespace(
        self, request: local_pb2.DetachNamespaceRequest, _: Context
    ) -> local_pb2.DetachNamespaceResponse:
        await self._member.waits.for_restore()
        await self._containers.detach_namespace(request.endpoint, request.network)
        return local_pb2.DetachNamespaceResponse()

    async def CheckAttachment(
        self, request: local_pb2.CheckAttachmentRequest, _: Context
    ) -> local_pb2.CheckAttachmentResponse:
        networks = await self._member.plugins.networks()
        await networks.reservations.check(request.network, tuple(request.addresses))
        return local_pb2.CheckAttachmentResponse()

    async def ListLocalNetworks(
        self, request: local_pb2.ListLocalNetworksRequest, _: Context
    ) -> local_pb2.ListLocalNetworksResponse:
        await self._member.waits.for_restore()
        response = local_pb2.ListLocalNetworksResponse()
        running = self._member.running
        if running is None or running.networks is None or running.dataplane is None:
            return response
        response.attachable.extend(map(codec.encode, self._member.plugins.attachable))
        for network in running.networks.in_use():
            if request.without_statistics:
                response.networks.add(network=codec.encode(network.network))
                continue
            mtu = await running.dataplane.default_mtu(network.overlay)
            traffic = await running.networks.counters(network.id)
            response.networks.append(convert.network(network, mtu, traffic))
        return response

    async def ListEndpoints(
        self, request: local_pb2.ListEndpointsRequest, _: Context
    ) -> local_pb2.ListEndpointsResponse:
        await self._member.waits.for_restore()
        response = local_pb2.ListEndpointsResponse()
        try:
            networks = self._member.networks()
        except PreconditionError:
            if request.network:
                raise
            return response
        if request.network:
            selected = [networks.find(request.network)]
        else:
            selected = networks.in_use()
        for network in selected:
            for attachment in network.attachments.values():
                response.local.append(self._endpoint(attachment))
            response.remote.extend(convert.remote_endpoints(network))
            if request.network:
                response.virtual_ips.update(convert.virtual_ips(network))
                response.routes.extend(convert.held_routes(network))
                counters = await networks.counters(network.id)
                response.multicast_dropped = counters.multicast_dropped + counters.macs_dropped
        return response

    async def GossipStatus(
        self, _: local_pb2.GossipStatusRequest, __: Context
    ) -> local_pb2.GossipStatusResponse:
        running = self._member.running
        if running is None or running.gossip is None:
            raise PreconditionError(
                "gossip is not running: this node is not part of a swarm, or is still starting"
            )
        return convert.gossip(running.gossip)

    async def Diagnose(
        self, request: diagnostics_pb2.Question, _: Context
    ) -> diagnostics_pb2.Facts:
        facts: diagnostics_pb2.Facts = codec.encode(
            await self.answers.answer(codec.decode(Question, request))
        )
        return facts

    def _endpoint(self, attachment: Attachment) -> local_pb2.LocalEndpoint:
        return convert.endpoint(attachment, self._network_names())

    def _network_names(self) -> dict[str, str]:
        """Map the ID of each network in use on this node to its name."""
        networks = self._member.status.current_networks
        if networks is None:
            return {}
        return {network.id: network.name for network in networks.in_use()}
