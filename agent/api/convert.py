"""Converts between the local API's protobuf messages and domain objects."""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterable, Mapping
from typing import Any

from google.protobuf.message import Message

from agent.dataplane.model import VxlanCounters
from agent.dataplane.plan import gateways
from agent.gossip import Gossip, GossipMember
from agent.member.settings import ClusterOptions, InitOptions, JoinOptions, RestoreOptions
from agent.networks import Attachment, AttachRequest, LocalNetwork
from agent.runtime import messages
from agent.runtime.spec import Container, ContainerSpec
from swarm.api import codec
from swarm.api.overswarm.v1 import local_pb2
from swarm.errors import InvalidArgumentError
from swarm.identity.certs import Credentials
from swarm.model import NodeAvailability
from swarm.net.sockets import join_address

# -- requests --------------------------------------------------------------------------------


def init_options(request: local_pb2.InitRequest) -> InitOptions:
    return InitOptions(
        **_node_options(request),
        force_new_cluster=request.force_new_cluster,
        has_availability=request.has_availability or bool(request.availability),
        spec=request.spec.SerializeToString(),
        cluster=ClusterOptions(
            data_path_port=request.data_path_port,
            default_address_pools=tuple(request.default_addr_pools),
            subnet_size=request.default_addr_pool_mask_length,
            cert_expiry_ns=request.cert_expiry_ns,
            heartbeat_ns=request.dispatcher_heartbeat_ns,
            task_history_limit=request.task_history_limit,
            autolock=request.autolock,
            snapshot_interval=request.snapshot_interval,
            max_snapshots=request.max_snapshots,
            log=request.log,
            log_cert=request.log_cert,
        ),
    )


def restore_options(request: local_pb2.RestoreRequest) -> RestoreOptions:
    return RestoreOptions(**_node_options(request), log=request.log, log_cert=request.log_cert)


def join_options(request: local_pb2.JoinRequest) -> JoinOptions:
    credentials = None
    if request.certificate:
        credentials = Credentials(
            root_pem=request.root_ca, cert_pem=request.certificate, key_pem=request.key
        )
    return JoinOptions(
        remote_addrs=tuple(request.remote_addrs),
        token=request.token.strip(),
        credentials=credentials,
        **_node_options(request),
    )


def _node_options(
    request: local_pb2.InitRequest | local_pb2.RestoreRequest | local_pb2.JoinRequest,
) -> dict[str, Any]:
    """Return the node options that init, join and restore requests have in common."""
    try:
        availability = NodeAvailability(request.availability)
    except ValueError:
        raise InvalidArgumentError(
            f"unknown availability {request.availability}: use active, pause or drain"
        ) from None
    return {
        "listen_addr": request.listen_addr,
        "advertise_addr": request.advertise_addr,
        "data_path_addr": request.data_path_addr,
        "availability": availability,
    }


def workload_spec(request: local_pb2.CreateContainerRequest, name: str) -> ContainerSpec:
    """Build a container spec from a create request, using ``name`` as the default name."""
    return ContainerSpec(
        id=secrets.token_hex(32),
        name=request.name or name,
        argv=tuple(request.argv),
        env=messages.environment(request.env),
        cwd=request.cwd or "/",
        hostname=request.hostname,
        tty=request.tty,
        stdin_open=request.stdin_open,
        labels=dict(request.labels),
        created_at=time.time(),
        auto_remove=request.auto_remove,
        dns_search=tuple(request.dns_search),
        user=request.user,
        read_only=request.read_only,
        mounts=messages.mounts(request.mounts),
        limits=messages.limits(request.limits, request.pids_limit),
    )


def attach_request(
    options: local_pb2.EndpointSettings, container_id: str, name: str
) -> AttachRequest:
    """Build a request to attach a container to a network. The caller must fill in ``netns``."""
    return AttachRequest(
        target=options.network,
        container_id=container_id,
        container_name=name,
        netns="",
        ipv4=options.ipv4,
        ipv6=options.ipv6,
        aliases=tuple(options.aliases),
    )


def netns_path(request: local_pb2.AttachNamespaceRequest) -> str:
    where = request.WhichOneof("where")
    if where == "pid" and request.pid > 0:
        return f"/proc/{request.pid}/ns/net"
    if where == "netns_path" and request.netns_path.startswith("/"):
        return request.netns_path
    raise InvalidArgumentError("specify a process id or the absolute path of a namespace")


# -- responses -------------------------------------------------------------------------------


def set_time(field: Message, seconds: float | None) -> None:
    """Set a Timestamp field from a Unix time. Leave it unset if ``seconds`` is None."""
    if seconds is not None:
        field.FromNanoseconds(int(seconds * 1e9))  # type: ignore[attr-defined]  # well-known types have it


def endpoint(attachment: Attachment, networks: Mapping[str, str]) -> local_pb2.LocalEndpoint:
    """Convert an attachment to its protobuf message. ``networks`` maps network IDs to names."""
    return local_pb2.LocalEndpoint(
        endpoint_id=attachment.endpoint_id,
        network_id=attachment.network_id,
        network_name=networks.get(attachment.network_id, ""),
        container_id=attachment.shown_id,
        container_name=attachment.shown_name,
        attachment_id=attachment.attachment_id,
        interface=attachment.interface,
        mac=attachment.mac,
        addresses=attachment.addresses,
        aliases=attachment.aliases,
        netns=attachment.netns,
    )


def container(
    workload: Container, attachments: Iterable[Attachment], networks: Mapping[str, str]
) -> local_pb2.Container:
    """Convert a container and its endpoints to a protobuf message."""
    spec = workload.spec
    attachments = list(attachments)
    message = local_pb2.Container(
        id=spec.id,
        name=spec.name,
        argv=spec.argv,
        state=local_pb2.ContainerState.Value(f"CONTAINER_STATE_{workload.state.name}"),
        pid=workload.pid,
        exit_code=workload.exit_code or 0,
        endpoints=[endpoint(attachment, networks) for attachment in attachments],
        labels=dict(spec.labels),
        error=workload.message,
        hostname=spec.effective_hostname,
        netns=workload.netns_path,
        published=[port for attachment in attachments for port in attachment.published],
    )
    set_time(message.created_at, spec.created_at)
    set_time(message.started_at, workload.started_at)
    set_time(message.finished_at, workload.finished_at)
    return message


def network(local: LocalNetwork, mtu: int, traffic: VxlanCounters) -> local_pb2.LocalNetwork:
    message = local_pb2.LocalNetwork(
        endpoints=len(local.attachments),
        peers=len(local.remote),
        mtu=mtu,
        rx_packets=traffic.rx_packets,
        tx_packets=traffic.tx_packets,
        rx_bytes=traffic.rx_bytes,
        tx_bytes=traffic.tx_bytes,
    )
    message.network.MergeFromString(codec.dumps(local.network))
    return message


def virtual_ips(local: LocalNetwork) -> dict[str, str]:
    """Return the virtual IPv4 address of each service with an endpoint on a network, by name."""
    records = (endpoint.record for endpoint in local.endpoints.rows.values())
    return {each.service_name: each.virtual_ip for each in records if "." in each.virtual_ip}


def remote_endpoints(local: LocalNetwork) -> list[local_pb2.RemoteEndpoint]:
    """Return protobuf messages for a network's endpoints on other nodes, skipping dead nodes."""
    endpoints: list[local_pb2.RemoteEndpoint] = []
    for key, endpoint in local.remote.by_key.items():
        record = local.record(key)
        if not local.is_silent(key):
            endpoints.append(
                local_pb2.RemoteEndpoint(
                    endpoint_id=key,
                    network_id=local.id,
                    name="" if record is None else record.name,
                    address=f"{endpoint.ip}/{endpoint.prefixlen}",
                    mac=endpoint.mac,
                    vtep=str(endpoint.vtep),
                    gossip_node=local.owner(key),
                    service_name="" if record is None else record.service_name,
                )
            )
    return endpoints


def held_routes(local: LocalNetwork) -> list[local_pb2.HeldRoute]:
    """Return a network's floating addresses and gateway routes, each with its current holder."""
    options = local.overlay.options
    holders = local.routes.current
    routes = []
    for target in gateways.targets(options):
        in_floating_range = options.floating_at(target.network_address) is not None
        route = local_pb2.HeldRoute(
            prefix=str(target),
            floating=in_floating_range and target.num_addresses == 1,
            holder=str(holders.get(target, "")),
        )
        routes.append(route)
    return routes


def gossip(running: Gossip) -> local_pb2.GossipStatusResponse:
    stats = running.stats()
    return local_pb2.GossipStatusResponse(
        self_name=running.node_name,
        members=[_member(member) for member in running.members()],
        networks=[status.id for status in running.networks()],
        key_fingerprints=stats.keys,
        health_score=stats.health,
        counters={
            **{f"queue.{name}": count for name, count in stats.queues.items()},
            **{f"refused.{cause}": count for cause, count in stats.refused.items()},
            **{f"traffic.{name}": count for name, count in stats.traffic.items()},
            "entries": stats.entries,
            "pending_syncs": stats.pending_syncs,
            "dropped": stats.dropped,
            "trimmed": stats.trimmed,
            "largest_frame": stats.largest_frame,
            "stalled_seconds": int(stats.stalled),
        },
        tables=[
            local_pb2.GossipTable(
                network=status.network,
                table=status.table,
                entries=status.visible,
                own=status.own,
                tombstones=status.tombstones,
                hidden=status.hidden,
            )
            for status in running.tables()
        ],
        network_states=[
            local_pb2.GossipNetwork(
                id=status.id,
                peers=status.peers,
                in_sync=status.in_sync,
                own_queue=status.own_queue,
                relay_queue=status.relay_queue,
            )
            for status in running.networks()
        ],
        seeds=[join_address(host, port) for host, port in running.seeds()],
    )


def _member(member: GossipMember) -> local_pb2.GossipMember:
    message = local_pb2.GossipMember(
        name=member.name,
        address=join_address(member.host, member.port),
        state=member.state.name.lower(),
        incarnation=member.incarnation,
        networks=member.networks,
    )
    if member.compared is not None:
        message.comparison.age = member.compared
        message.comparison.entries = member.entries
        message.comparison.lacking = member.lacking
    return message
