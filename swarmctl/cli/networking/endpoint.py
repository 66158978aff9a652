"""Commands that list, attach and detach network endpoints, and ``swarm network update``."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import click

from swarm.api.docker.swarmkit import types_pb2
from swarm.api.overswarm.v1 import local_pb2, networks_pb2
from swarm.client import Client
from swarm.errors import PreconditionError
from swarm.settings.routes import node_routes, overlap_warning
from swarmctl.cli.networking.lookup import all_networks, find_network
from swarmctl.cli.networking.network import ipam_configs
from swarmctl.cli.parsing.completion import complete_networks
from swarmctl.cli.parsing.options import (
    KEY_VALUE,
    flag,
    list_options,
    option,
    pass_client,
    repeatable,
)
from swarmctl.cli.printing.output import ListOptions, columns, print_warning
from swarmctl.text import natural

ATTACH_TIMEOUT: Final = 60
_network_argument = click.argument("name", metavar="NETWORK", shell_complete=complete_networks)
_COLUMNS: Final = columns("Network", "Name", "Address", "Mac", "Host", "ID", ID="ENDPOINT ID")


@click.command()
@click.argument("name", metavar="[NETWORK]", default="", shell_complete=complete_networks)
@list_options(no_trunc=True, quiet="")
@flag("-a, --all, show_all", "Include unnamed endpoints")
@pass_client
def endpoints(client: Client, name: str, options: ListOptions, show_all: bool) -> None:
    """List the local and remote endpoints known to this node."""
    known = client.local.ListEndpoints(local_pb2.ListEndpointsRequest())
    if name:
        known = endpoints_on(known, find_network(client, name).id)
    networks = {network.id: network.spec.annotations.name for network in all_networks(client)}
    own_address = client.info().data_path_addr
    rows = [
        {
            "Network": endpoint.network_name,
            "Name": endpoint.container_name,
            "Address": ", ".join(endpoint.addresses),
            "Mac": endpoint.mac,
            "Host": own_address,
            "Local": True,
            "ID": options.id(endpoint.endpoint_id),
        }
        for endpoint in known.local
    ]
    rows += [
        {
            "Network": networks.get(endpoint.network_id, options.id(endpoint.network_id)),
            "Name": endpoint.name,
            "Address": endpoint.address,
            "Mac": endpoint.mac,
            "Host": endpoint.vtep,
            "Local": False,
            "ID": options.id(endpoint.endpoint_id),
        }
        for endpoint in known.remote
    ]
    rows = [row for row in rows if row["Name"] or show_all]
    rows.sort(key=lambda row: (natural(str(row["Network"])), natural(str(row["Address"]))))
    options.print(rows, _COLUMNS)


def endpoints_on(
    endpoints: local_pb2.ListEndpointsResponse, network_id: str
) -> local_pb2.ListEndpointsResponse:
    """Return the endpoints on one network."""
    local = [endpoint for endpoint in endpoints.local if endpoint.network_id == network_id]
    remote = [endpoint for endpoint in endpoints.remote if endpoint.network_id == network_id]
    return local_pb2.ListEndpointsResponse(local=local, remote=remote)


@click.command()
@option("--netns", "Network namespace, such as /run/netns/blue", metavar="PATH")
@option("--pid", "Process in the network namespace", default=0, show_default=False, metavar="PID")
@option("--network", "Network to attach to", required=True, shell_complete=complete_networks)
@option("--name", "Name that other containers can resolve")
@repeatable("--alias", "Additional name")
@option("--ip", "IPv4 address (e.g., 172.30.100.104)")
@option("--ip6", "IPv6 address (e.g., 2001:db8::33)")
@option("--interface", "Interface name (default: the first free ethN)")
@pass_client
def attach(
    client: Client,
    netns: str,
    pid: int,
    network: str,
    name: str,
    alias: tuple[str, ...],
    ip: str,
    ip6: str,
    interface: str,
) -> None:
    """Attach an existing network namespace to a network, and print the endpoint ID.

    Something else must keep the namespace alive: a process in it, or a mount. To detach it, pass
    the endpoint ID to 'swarm process detach'.
    """
    if bool(netns) == bool(pid):
        raise click.UsageError("specify either --netns or --pid")
    request = local_pb2.AttachNamespaceRequest(
        network=local_pb2.EndpointSettings(network=network, aliases=alias, ipv4=ip, ipv6=ip6),
        name=name,
        interface=interface,
    )
    if netns:
        request.netns_path = str(Path(netns).absolute())
    else:
        request.pid = pid
    endpoint = client.local.AttachNamespace(request, timeout=ATTACH_TIMEOUT).endpoint
    click.echo(endpoint.endpoint_id)
    for address in endpoint.addresses:
        click.echo(f"{endpoint.interface}: {address} on {endpoint.network_name}", err=True)


@click.command()
@click.argument("endpoint", metavar="ENDPOINT|NAME")
@option("--network", "Detach only from this network")
@pass_client
def detach(client: Client, endpoint: str, network: str) -> None:
    """Detach a network namespace from its networks."""
    request = local_pb2.DetachNamespaceRequest(endpoint=endpoint, network=network)
    client.local.DetachNamespace(request, timeout=ATTACH_TIMEOUT)


@click.command("connect")
@_network_argument
@click.argument("container")
@repeatable("--alias", "Add network-scoped alias for the container")
@option("--ip", "IPv4 address (e.g., 172.30.100.104)")
@option("--ip6", "IPv6 address (e.g., 2001:db8::33)")
@pass_client
def connect_network(
    client: Client, name: str, container: str, alias: tuple[str, ...], ip: str, ip6: str
) -> None:
    """Connect a container without an image to a network.

    For Docker's containers, use 'docker network connect'.
    """
    request = local_pb2.ConnectNetworkRequest(
        container=container,
        network=local_pb2.EndpointSettings(network=name, aliases=alias, ipv4=ip, ipv6=ip6),
    )
    client.local.ConnectNetwork(request)


@click.command("disconnect")
@_network_argument
@click.argument("container")
@flag("-f, --force", "Force the container to disconnect from a network")
@pass_client
def disconnect_network(client: Client, name: str, container: str, force: bool) -> None:
    """Disconnect a container without an image from a network.

    For Docker's containers, use 'docker network disconnect'.
    """
    request = local_pb2.DisconnectNetworkRequest(container=container, network=name, force=force)
    client.local.DisconnectNetwork(request)


@click.command("update")
@_network_argument
@repeatable("--subnet", "Add a subnet in CIDR format; 0.0.0.0/20 means any free /20", "CIDR")
@repeatable("--ip-range", "Allocate container addresses from a sub-range", "CIDR")
@repeatable("--gateway", "IPv4 or IPv6 gateway of a subnet", "ADDRESS")
@repeatable("--aux-address", "Address to exclude from allocation", type=KEY_VALUE)
@option(
    "--policy",
    "Whether connections without a rule pass (open), are recorded (audit) or are refused (enforce)",
    type=click.Choice(["open", "audit", "enforce"]),
)
@repeatable(
    "--allow",
    "Set the rules of a standalone container or a CIDR range, such as 'db=5432 from api'",
    "TARGET=RULES",
)
@repeatable("--allow-rm", "Remove the rules of a standalone container or a CIDR range", "TARGET")
@pass_client
def update_network(client: Client, name: str, **flags: Any) -> None:
    """Add subnets to a network or change its policy, even while it is in use."""
    configs = ipam_configs(
        flags["subnet"], flags["ip_range"], flags["gateway"], flags["aux_address"]
    )
    subnets = [
        types_pb2.IPAMConfig(
            subnet=config["Subnet"],
            range=config.get("IPRange", ""),
            gateway=config.get("Gateway", ""),
            reserved=config.get("AuxiliaryAddresses", {}),
        )
        for config in configs
    ]
    targets = _targets(flags["allow"], flags["allow_rm"])
    if not subnets and not targets and not flags["policy"]:
        raise click.UsageError("nothing to change: use --subnet, --policy, --allow or --allow-rm")
    if not client.info().manager:
        raise PreconditionError("this node is not a manager: change networks on a manager node")
    network_id = find_network(client, name).id
    if targets or flags["policy"]:
        request = networks_pb2.SetPolicyRequest(
            network_id=network_id, mode=flags["policy"] or "", targets=targets
        )
        _set_policy(client, request)
    if subnets:
        client.subnets.AddSubnets(
            networks_pb2.AddSubnetsRequest(network_id=network_id, subnets=subnets)
        )
        network = next((known for known in client.networks() if known.id == network_id), None)
        if network and (warning := overlap_warning(network, node_routes(client.nodes()))):
            print_warning(warning)
    click.echo(name)


def _targets(added: Sequence[str], removed: Sequence[str]) -> dict[str, str]:
    """Map each target to its new rules, joining repeated targets. Removed targets map to ""."""
    targets = dict.fromkeys(removed, "")
    for text in added:
        target, _, rules = text.partition("=")
        if not target or not rules.strip():
            raise click.BadParameter(
                f"{text!r} must have the form 'db=5432 from api'", param_hint="--allow"
            )
        targets[target] = "; ".join(filter(None, (targets.get(target), rules)))
    return targets


def _set_policy(client: Client, request: networks_pb2.SetPolicyRequest) -> None:
    from swarmctl.policy.cluster import read_specs
    from swarmctl.warnings.policy import Fault

    network = client.subnets.SetPolicy(request).network
    specs = read_specs(client, network)
    name = network.spec.annotations.name
    findings = list(specs.rules_of_network(name))
    if request.mode:
        for service in sorted(specs.services):
            if name in specs.networks_of(service):
                findings += specs.rules_of_service(service)
    for finding in findings:
        if finding.fault is not Fault.AUDIT:
            print_warning(str(finding))
