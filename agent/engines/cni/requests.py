"""Parses CNI and netavark requests and builds their responses. This module does no I/O.

There are two protocols. CNI uses environment variables and a configuration; Podman 5
uses netavark's protocol: arguments and one JSON object.
"""

from __future__ import annotations

import hashlib
import ipaddress
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final

from agent.networks import Attachment, AttachRequest, NetnsOwner
from agent.ports.hostports import MAX_PORTS
from swarm.errors import InvalidArgumentError, SwarmError, UnavailableError, WireError
from swarm.util.ip import IPAddress, IPInterface, IPNetwork
from swarm.util.untrusted import json_untrusted

MAX_REQUEST: Final = 1 << 20
NAME_SERVER: Final = "127.0.0.11"
VERSIONS: Final = ("1.0.0", "1.1.0")
"""Supported versions of the CNI specification."""

ALIASES_ANNOTATION: Final = "overswarm/aliases"
"""Kubernetes pod annotation that lists additional DNS names, separated by commas."""

ANNOTATIONS: Final = "io.kubernetes.cri.pod-annotations"
CAPABILITIES: Final = ("aliases", "ips", "mac", "portMappings", ANNOTATIONS)
"""CNI capabilities: the optional settings that runtimes should pass in ``runtimeConfig``."""

_ID: Final = re.compile(r"[0-9a-f]{64}")
_NAMES: Final = ("K8S_POD_NAME", "NOMAD_JOB_ID", "NERDCTL_CNI_DHCP_HOSTNAME")
"""Keys in ``CNI_ARGS`` that can hold a container's name.

Podman, CRI-O and containerd all use ``K8S_POD_NAME``.
"""

_REQUIRED: Final = {
    "ADD": ("CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME"),
    "CHECK": ("CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME"),
    "DEL": ("CNI_CONTAINERID", "CNI_IFNAME"),
}
_DEFAULT_ROUTE: Final = {4: "0.0.0.0/0", 6: "::/0"}

# CNI error codes. Codes from 100 upwards are plugin-specific.
_INVALID_VERSION = 1
_INVALID_VARIABLES = 4
_UNDECODABLE = 6
_INVALID_CONFIG = 7
_TRY_AGAIN = 11
_NOT_AVAILABLE = 50
_LIMITED_CONNECTIVITY = 51
_FAILED = 100


class VersionError(InvalidArgumentError):
    """The runtime uses a version of CNI that we do not support."""


class VariablesError(InvalidArgumentError):
    """The runtime has not set the environment variables that its command needs."""


class ConnectivityError(UnavailableError):
    """The node's networks cannot carry traffic, even for containers that are already running."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """A parsed CNI or netavark request from a container runtime.

    Attributes:
        command: ``ADD``, ``DEL``, ``CHECK``, ``GC`` or ``STATUS``, as in CNI; or netavark's
            ``create``.
        version: the CNI version; empty for netavark.
        container_id: 64 hex digits.
        interface: the name of the interface in the container.
        attach: only for ``ADD``.
        previous: CNI's ``prevResult``: for ``ADD``, the result of the preceding plugins; for
            ``CHECK``, that of the whole chain.
        network: only for ``create``: the network that Podman is about to create.
    """

    command: str
    version: str = ""
    container_id: str = ""
    interface: str = ""
    attach: AttachRequest | None = None
    previous: Mapping[str, Any] = field(default_factory=dict)
    network: Mapping[str, Any] | None = None


# --- what the plugin sends -------------------------------------------------------------------


def parse_untrusted(data: bytes) -> tuple[dict[str, str], dict[str, Any]]:
    """Split a raw plugin request into its fields and its JSON body.

    The fields are environment variables by name, and command-line arguments by position.

    Raises:
        WireError: the request is malformed or too large.
    """
    if len(data) > MAX_REQUEST:
        raise WireError(f"the request is larger than {MAX_REQUEST} bytes")
    _, separator, body = data.partition(b"\0\0")
    if not separator:
        raise WireError("the plugin's request is incomplete")
    try:
        content = json_untrusted(body) if body.strip() else {}
    except ValueError as error:
        raise WireError(f"the configuration is not valid JSON: {error}") from error
    if not isinstance(content, dict):
        raise WireError("the configuration is not a JSON object")
    return fields_untrusted(data), content


def fields_untrusted(data: bytes) -> dict[str, str]:
    """Parse only the environment variables and arguments of a raw plugin request.

    They identify the protocol in which to report a malformed body.
    """
    header, _, _ = data.partition(b"\0\0")
    fields = {}
    for line in header.decode("utf-8", "replace").split("\0"):
        name, _, value = line.partition("=")
        fields[name] = value
    return fields


def read_untrusted(fields: Mapping[str, str], content: Mapping[str, Any]) -> Request:
    """Validate the fields and body of a CNI or netavark request, and build a :class:`Request`.

    Raises:
        VersionError: the CNI version is not supported.
        InvalidArgumentError: something is missing or not valid.
    """
    try:
        return _cni(fields, content) if "CNI_COMMAND" in fields else _netavark(fields, content)
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        detail = f"{type(error).__name__}: {error}"
        raise InvalidArgumentError(f"the runtime's request is malformed: {detail:.200}") from error


def _cni(fields: Mapping[str, str], config: Mapping[str, Any]) -> Request:
    command = fields["CNI_COMMAND"]
    version = config.get("cniVersion")
    if version not in VERSIONS:
        raise VersionError(
            f"the configuration has cniVersion {version!r:.20}, "
            f"but must have {' or '.join(VERSIONS)}"
        )
    missing = [name for name in _REQUIRED.get(command, ()) if not fields.get(name)]
    if missing:
        raise VariablesError(f"{command} needs the environment variables {', '.join(missing)}")
    container = fields.get("CNI_CONTAINERID", "")
    interface = fields.get("CNI_IFNAME", "")
    attach = None
    if command == "ADD":
        words = (word.partition("=") for word in fields.get("CNI_ARGS", "").split(";"))
        arguments = {name: value for name, _, value in words}
        options = config.get("runtimeConfig") or {}
        network = config["name"]
        aliases = list((options.get("aliases") or {}).get(network, ()))
        annotation = (options.get(ANNOTATIONS) or {}).get(ALIASES_ANNOTATION, "")
        aliases += [alias.strip() for alias in annotation.split(",") if alias.strip()]
        if nomad_group := arguments.get("NOMAD_GROUP_NAME"):
            aliases.append(nomad_group)
        names = [arguments[key] for key in _NAMES if arguments.get(key)]
        attach = _attach_request(
            network=network,
            container=container,
            name=names[0] if names else "",
            netns=fields.get("CNI_NETNS", ""),
            interface=interface,
            aliases=aliases,
            addresses=[*arguments.get("IP", "").split(","), *(options.get("ips") or ())],
            mac=options.get("mac") or arguments.get("MAC", ""),
            ports=(
                (port.get("hostIP"), port["hostPort"], port["containerPort"], port.get("protocol"))
                for port in options.get("portMappings") or ()
            ),
        )
    return Request(
        command=command,
        version=version,
        container_id=container_id(container),
        interface=interface,
        attach=attach,
        previous=_previous(config) if command in {"ADD", "CHECK"} else {},
    )


def _previous(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``prevResult``, after checking the parts that we read or extend."""
    previous = {key: value for key, value in (config.get("prevResult") or {}).items() if value}
    for key in ("interfaces", "ips", "routes"):
        entries = previous.get(key, [])
        if not isinstance(entries, list) or not all(isinstance(entry, dict) for entry in entries):
            raise TypeError(f"prevResult.{key} must be a list of objects")
    for entry in previous.get("ips", ()):
        ipaddress.ip_interface(str(entry["address"]))
    if not isinstance(previous.get("dns", {}).get("nameservers") or [], list):
        raise TypeError("prevResult.dns.nameservers must be a list")
    return previous


def _netavark_ports(content: Mapping[str, Any]) -> Iterable[tuple[str | None, int, int, str]]:
    """Expand netavark's port ranges to (host address, host port, container port, protocol)."""
    for mapping in content.get("port_mappings") or ():
        for offset in range(mapping.get("range") or 1):
            host_port = mapping["host_port"] + offset
            container_port = mapping["container_port"] + offset
            for protocol in (mapping.get("protocol") or "tcp").split(","):
                yield mapping.get("host_ip"), host_port, container_port, protocol


def _netavark(arguments: Mapping[str, str], content: Mapping[str, Any]) -> Request:
    command = arguments.get("1", "")
    if command == "create":
        return Request(command=command, network=content)
    if command not in {"setup", "teardown"}:
        raise InvalidArgumentError("this program is a plugin for container runtimes")
    container, options = content["container_id"], content["network_options"]
    attach = None
    if command == "setup":
        attach = _attach_request(
            network=content["network"]["name"],
            container=container,
            name=content.get("container_name") or "",
            netns=arguments.get("2", ""),
            interface=options["interface_name"],
            aliases=options.get("aliases") or (),
            addresses=options.get("static_ips") or (),
            mac=options.get("static_mac") or "",
            ports=_netavark_ports(content),
        )
    return Request(
        command="ADD" if command == "setup" else "DEL",
        container_id=container_id(container),
        interface=options["interface_name"],
        attach=attach,
    )


def _attach_request(
    *,
    network: str,
    container: str,
    name: str,
    netns: str,
    interface: str,
    aliases: Iterable[str],
    addresses: Iterable[str],
    mac: str,
    ports: Iterable[tuple[str | None, int, int, str | None]],
) -> AttachRequest:
    """Validate settings from either CNI or netavark, and build an attach request."""
    aliases = tuple(aliases)
    for text in (network, container, name, netns, interface, mac, *aliases):
        if not isinstance(text, str):
            raise TypeError(f"{text!r} must be a string")
    if not netns.startswith("/") or not interface or not container:
        raise InvalidArgumentError(
            "the request lacks a container ID, a network namespace or an interface name"
        )
    wanted = {4: "", 6: ""}
    for address in filter(None, addresses):
        ip = ipaddress.ip_address(address.partition("/")[0])
        if wanted[ip.version] not in {"", str(ip)}:
            raise InvalidArgumentError(
                f"a container can have only one IPv{ip.version} address on a network"
            )
        wanted[ip.version] = str(ip)
    own_id = container_id(container)
    if not name:
        # With ctr, the ID consists of the namespace and the name that the user typed.
        name = container[:12] if container == own_id else container.removeprefix("default-")
    # Podman lists the short ID as an alias, but every container has that name anyway.
    extra_aliases = [alias for alias in aliases if alias not in {name, own_id[:12]}]
    publish = []
    # One port over the limit is enough to trigger the error later.
    for host, published, target, protocol in islice(ports, MAX_PORTS + 1):
        if published:
            publish.append(_port(host, published, target, protocol))
    return AttachRequest(
        target=network,
        container_id=own_id,
        container_name=name,
        netns=netns,
        interface=interface,
        ipv4=wanted[4],
        ipv6=wanted[6],
        mac=mac.lower(),
        aliases=tuple(dict.fromkeys(extra_aliases)),
        owner=NetnsOwner.OTHER,
        publish=tuple(publish),
    )


def _port(host: str | None, published: int, target: int, protocol: str | None) -> str:
    if host:
        address = ipaddress.ip_address(host)
        host = f"{address}:" if address.version == 4 else f"[{address}]:"
    return f"{host or ''}{published:d}:{target:d}/{(protocol or 'tcp').lower()}"


def container_id(text: str) -> str:
    """Normalize a runtime's container ID to 64 hex digits, hashing it if necessary."""
    return text if _ID.fullmatch(text) else hashlib.sha256(text.encode()).hexdigest()


# --- answers ---------------------------------------------------------------------------------


def result(
    version: str,
    attachment: Attachment,
    previous: Mapping[str, Any] | None = None,
    gateways: Mapping[IPNetwork, IPAddress] | None = None,
) -> dict[str, Any]:
    """Build the response to a successful ``ADD`` request.

    For CNI, this is the previous plugin's result plus our interface. An empty ``version`` selects
    netavark's format.
    """
    if not version:
        subnets = [{"ipnet": address} for address in attachment.addresses]
        # Without a gateway, Podman's API returns "<nil>", which clients cannot parse.
        for subnet in subnets:
            cidr = ipaddress.ip_interface(subnet["ipnet"]).network
            if gateway := (gateways or {}).get(cidr):
                subnet["gateway"] = str(gateway)
        return {
            "dns_server_ips": [NAME_SERVER],
            "interfaces": {
                attachment.interface: {"mac_address": attachment.mac, "subnets": subnets}
            },
        }
    previous = previous or {}
    interfaces = previous.get("interfaces", [])
    dns = previous.get("dns", {})
    ours = {"name": attachment.interface, "mac": attachment.mac, "sandbox": attachment.netns}
    ips = [{"address": address, "interface": len(interfaces)} for address in attachment.addresses]
    routes = list(previous.get("routes", ()))
    routes += [{"dst": target} for target in _default_routes(attachment)]
    # Our server must come first, because resolvers do not try another server after NXDOMAIN.
    servers = [server for server in dns.get("nameservers") or () if server != NAME_SERVER]
    return {
        **previous,
        "cniVersion": version,
        "interfaces": [*interfaces, ours],
        "ips": [*previous.get("ips", ()), *ips],
        **({"routes": routes} if routes else {}),
        "dns": {**dns, "nameservers": [NAME_SERVER, *servers]},
    }


def expected_addresses(request: Request, attachment: Attachment) -> set[IPInterface]:
    """Return the interface addresses that a CNI ``CHECK`` request must verify.

    Later plugins may have added some.
    """
    indexes = [
        index
        for index, interface in enumerate(request.previous.get("interfaces", ()))
        if interface.get("name") == attachment.interface and interface.get("sandbox")
    ]
    listed = [
        ip["address"] for ip in request.previous.get("ips", ()) if ip.get("interface") in indexes
    ]
    return {ipaddress.ip_interface(str(text)) for text in (*attachment.addresses, *listed)}


def expected_routes(request: Request, attachment: Attachment) -> set[IPNetwork]:
    """Return the route destinations that a CNI ``CHECK`` request must verify.

    These are the subnets, and our default routes unless a later plugin has removed them.
    """
    listed = [route.get("dst") for route in request.previous.get("routes", ())]
    defaults = (target for target in _default_routes(attachment) if target in listed)
    return {
        ipaddress.ip_network(target, strict=False) for target in (*attachment.addresses, *defaults)
    }


def _default_routes(attachment: Attachment) -> list[str]:
    return [_DEFAULT_ROUTE[ip.version] for ip in attachment.ips if attachment.default_route]


def failure(fields: Mapping[str, str], error: SwarmError, version: object = None) -> dict[str, Any]:
    """Build the error response to a request. ``version`` is the request's ``cniVersion``."""
    if "CNI_COMMAND" not in fields:
        return {"error": str(error)}
    if isinstance(error, VersionError):
        code = _INVALID_VERSION
    elif isinstance(error, VariablesError):
        code = _INVALID_VARIABLES
    elif isinstance(error, WireError):
        code = _UNDECODABLE
    elif isinstance(error, ConnectivityError):
        code = _LIMITED_CONNECTIVITY
    elif error.retryable:
        code = _NOT_AVAILABLE if fields["CNI_COMMAND"] == "STATUS" else _TRY_AGAIN
    else:
        code = _INVALID_CONFIG if isinstance(error, InvalidArgumentError) else _FAILED
    version = version if version in VERSIONS else VERSIONS[0]
    return {"cniVersion": version, "code": code, "msg": str(error)}
