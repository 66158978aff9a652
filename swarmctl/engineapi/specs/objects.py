"""Converts clusters and networks between protobuf and the JSON of Docker's API."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Mapping
from typing import Any, Final

from swarm.api.docker.swarmkit import objects_pb2, specs_pb2, types_pb2
from swarm.api.overswarm.v1 import local_pb2
from swarm.docker.convert import Json, fields, from_json, rfc3339, to_json
from swarm.docker.network_options import SERIAL_OPTION
from swarm.errors import InvalidArgumentError

_TASK_NAME: Final = re.compile(r"([^.]+)\.[0-9a-z]+\.[0-9a-z]{25}")


# The cluster


def cluster_json(cluster: objects_pb2.Cluster) -> Json:
    """Return the cluster's JSON for ``GET /info`` and ``GET /swarm``, without the join tokens."""
    root = bytes(cluster.root_ca.ca_cert)
    rotation = cluster.root_ca.root_rotation
    subject, public_key = _issuer(bytes(rotation.ca_cert) or root)
    meta = to_json(cluster.meta)
    return {
        "ID": cluster.id,
        **meta,
        "Spec": to_json(cluster.spec),
        "TLSInfo": {
            "TrustRoot": root.decode(),
            "CertIssuerSubject": subject,
            "CertIssuerPublicKey": public_key,
        },
        "RootRotationInProgress": cluster.root_ca.HasField("root_rotation"),
        "DefaultAddrPool": list(cluster.default_address_pool),
        "SubnetSize": cluster.subnet_size,
        "DataPathPort": cluster.vxlan_udp_port or 4789,
    }


def tokens_json(cluster: objects_pb2.Cluster) -> Json:
    tokens = cluster.root_ca.join_tokens
    return {"Worker": tokens.worker, "Manager": tokens.manager}


@functools.lru_cache(maxsize=4)
def _issuer(root: bytes) -> tuple[str, str]:
    """Return a certificate's subject and public key in base64."""
    import base64

    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    certificate = x509.load_pem_x509_certificate(root)
    key = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return (
        base64.b64encode(certificate.subject.public_bytes()).decode(),
        base64.b64encode(key).decode(),
    )


# Networks


def services_json(
    network_id: str,
    endpoints: local_pb2.ListEndpointsResponse,
    services: Iterable[objects_pb2.Service],
    own_address: str,
) -> Json:
    """Return the ``Services`` field of ``docker network inspect --verbose``.

    It groups the endpoints of all hosts by service, with standalone containers under the empty
    name. On a worker, ``services`` is empty, so no ports are shown.
    """
    rows = [
        (
            endpoint.service_name,
            endpoint.name,
            endpoint.endpoint_id,
            endpoint.address,
            endpoint.vtep,
        )
        for endpoint in endpoints.remote
        if endpoint.name
    ]
    for endpoint in endpoints.local:
        task = _TASK_NAME.fullmatch(endpoint.container_name)
        address = next(iter(endpoint.addresses), "")
        rows.append(
            (
                task[1] if task else "",
                endpoint.container_name,
                endpoint.endpoint_id,
                address,
                own_address,
            )
        )
    result: Json = {}
    for service_name, name, endpoint_id, address, host in sorted(rows):
        vip = endpoints.virtual_ips.get(service_name, "")
        entry = result.setdefault(
            service_name, {"VIP": vip, "Ports": [], "LocalLBIndex": 0, "Tasks": []}
        )
        entry["Tasks"].append(
            {
                "Name": name,
                "EndpointID": endpoint_id,
                "EndpointIP": address.partition("/")[0],
                "Info": {"Host IP": host},
            }
        )
    for service in services:
        if entry := result.get(service.spec.annotations.name):
            vips = [vip for vip in service.endpoint.virtual_ips if vip.network_id == network_id]
            entry["VIP"] = vips[0].addr.partition("/")[0] if vips else ""
            # Only the ingress network is missing from a service's spec.
            if all(config.target != network_id for config in service.spec.task.networks):
                entry["Ports"] = [
                    f"Target: {port.target_port}, Publish: {port.published_port}"
                    for port in service.endpoint.ports
                    if port.publish_mode == types_pb2.PUBLISH_MODE_INGRESS
                ]
    return result


def network_json(
    network: objects_pb2.Network,
    endpoints: local_pb2.ListEndpointsResponse | None = None,
    *,
    verbose: bool = False,
) -> Json:
    """Return a network as ``GET /networks`` shows it.

    Args:
        network: the network.
        endpoints: the endpoints known to this host; only given when a network is inspected.
        verbose: show the endpoints of other hosts, too.
    """
    spec = network.spec
    driver = network.driver_state
    ipam = network.ipam
    if is_node_local(network):  # the managers allocate nothing; each node applies the spec
        driver = spec.driver_config
        ipam = spec.ipam
    ipam_options = network.ipam.driver.options
    result: Json = {
        "Name": spec.annotations.name,
        "Id": network.id,
        "Created": rfc3339(network.meta.created_at),
        "Scope": "swarm",
        "Driver": driver.name,
        "EnableIPv4": True,
        "EnableIPv6": spec.ipv6_enabled,
        "IPAM": {
            "Driver": network.ipam.driver.name,
            "Options": {SERIAL_OPTION: "true", **ipam_options} if ipam_options else None,
            "Config": [_subnet_json(config) for config in ipam.configs],
        },
        "Internal": spec.internal,
        "Attachable": spec.attachable,
        "Ingress": spec.ingress,
        "ConfigFrom": {"Network": spec.network},
        "ConfigOnly": False,
        "Containers": None if endpoints is None else _containers_json(endpoints),
        "Options": dict(driver.options),
        "Labels": dict(spec.annotations.labels),
    }
    if endpoints is not None:
        peers = sorted(
            {(remote.gossip_node, remote.vtep) for remote in endpoints.remote if remote.vtep}
        )
        if peers:
            result["Peers"] = [{"Name": name, "IP": address} for name, address in peers]
        result |= _delivery_json(endpoints)
        if verbose:
            result["Endpoints"] = [
                {
                    "EndpointID": remote.endpoint_id,
                    "Name": remote.name,
                    "Address": remote.address,
                    "MacAddress": remote.mac,
                    "Host": remote.vtep,
                }
                for remote in endpoints.remote
            ]
    return result


def _delivery_json(endpoints: local_pb2.ListEndpointsResponse) -> Json:
    """Return the JSON fields for floating addresses, gateway routes and multicast drops."""
    names = {remote.address.partition("/")[0]: remote.name for remote in endpoints.remote}
    for local in endpoints.local:
        names |= {address.partition("/")[0]: local.container_name for address in local.addresses}
    result: Json = {}
    for route in endpoints.routes:
        holder = {"Name": names.get(route.holder, ""), "Address": route.holder}
        key = route.prefix.partition("/")[0] if route.floating else route.prefix
        section = result.setdefault("FloatingAddresses" if route.floating else "Routes", {})
        section[key] = holder if route.holder else None
    if endpoints.multicast_dropped:
        result["MulticastDropped"] = endpoints.multicast_dropped
    return result


def is_node_local(network: objects_pb2.Network) -> bool:
    """Return whether each node creates the network in its own engine, as with macvlan."""
    return network.driver_state.name not in {"", "overlay"}


def _subnet_json(config: Any) -> Json:
    fields = {
        "Subnet": config.subnet,
        "IPRange": config.range,
        "Gateway": config.gateway.partition("/")[0],
        "AuxiliaryAddresses": dict(config.reserved),
    }
    return {key: value for key, value in fields.items() if value}


def _containers_json(endpoints: local_pb2.ListEndpointsResponse) -> Json:
    """Return the containers of this host on a network, by container ID.

    As in dockerd, an endpoint whose container is not known yet has the key ``ep-ID``.
    """
    return {
        endpoint.container_id or f"ep-{endpoint.endpoint_id}": {
            "Name": endpoint.container_name,
            "EndpointID": endpoint.endpoint_id,
            "MacAddress": endpoint.mac,
            "IPv4Address": next((text for text in endpoint.addresses if ":" not in text), ""),
            "IPv6Address": next((text for text in endpoint.addresses if ":" in text), ""),
        }
        for endpoint in endpoints.local
    }


def network_spec(values: Mapping[str, Any]) -> specs_pb2.NetworkSpec:
    """Build a network spec from the body of a create request, whose keys are in lower case.

    Raises:
        InvalidArgumentError: a value is invalid.
    """
    ipam = fields(values.get("ipam"), "IPAM")
    spec = from_json(
        specs_pb2.NetworkSpec,
        {
            "Name": values.get("name"),
            "Labels": values.get("labels"),
            "DriverConfiguration": {
                "Name": values.get("driver") or "overlay",
                "Options": values.get("options"),
            },
            "IPv6Enabled": values.get("enableipv6"),
            "Internal": values.get("internal"),
            "Attachable": values.get("attachable"),
            "Ingress": values.get("ingress"),
        },
    )
    if source := fields(values.get("configfrom"), "ConfigFrom").get("network"):
        spec.network = str(source)
    if ipam:
        driver = {"Name": ipam.get("driver") or "default", "Options": ipam.get("options")}
        spec.ipam.CopyFrom(from_json(types_pb2.IPAMOptions, {"Driver": driver}))
        configs = ipam.get("config") or []
        if not isinstance(configs, list):
            raise InvalidArgumentError("IPAM.Config is not a list")
        for entry in configs:
            config = fields(entry, "IPAM.Config")
            try:
                spec.ipam.configs.add(
                    subnet=config.get("subnet") or "",
                    range=config.get("iprange") or "",
                    gateway=config.get("gateway") or "",
                    reserved=config.get("auxiliaryaddresses") or {},
                )
            except (TypeError, ValueError) as error:
                raise InvalidArgumentError(f"invalid IPAM.Config: {entry}") from error
    return spec
