"""The ``swarm network`` commands."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import click

from swarm.errors import NotFoundError, PreconditionError
from swarmctl.cli.api import SWARM_INFO, Api, path
from swarmctl.cli.parsing.completion import complete_networks
from swarmctl.cli.parsing.groups import Group, for_each
from swarmctl.cli.parsing.options import (
    KEY_VALUE,
    flag,
    format_option,
    list_options,
    option,
    parse_filters,
    parse_time,
    pass_api,
    repeatable,
)
from swarmctl.cli.printing.output import ListOptions, has_label, print_warning, timestamp
from swarmctl.cli.views import list_networks, show_networks, swarm_networks

_DSR_NOTE: Final = (
    "Note: in this swarm, services always see the client's address and reply directly."
    " The dsr option only affects Docker engines on the network."
)

_networks_argument = click.argument(
    "names", metavar="NETWORK...", nargs=-1, required=True, shell_complete=complete_networks
)


@click.group(
    cls=Group,
    lazy={
        "connect": "swarmctl.cli.networking.endpoint:connect_network",
        "disconnect": "swarmctl.cli.networking.endpoint:disconnect_network",
        "update": "swarmctl.cli.networking.endpoint:update_network",
    },
)
def network() -> None:
    """Manage networks."""


@network.command()
@click.argument("name", metavar="NETWORK")
@option("-d, --driver", "Network driver", default="overlay")
@repeatable("-o, --opt", "Set driver specific options", type=KEY_VALUE)
@repeatable("--label", "Set metadata on a network", type=KEY_VALUE)
@flag("--internal", "Restrict external access to the network")
@flag("--attachable", "Enable manual container attachment")
@flag("--ingress", "Create swarm routing-mesh network")
@flag("--ipv6", "Enable IPv6 address assignment")
@option(
    "--policy",
    "How to treat connections that no rule allows: open, audit or enforce",
    type=click.Choice(["open", "audit", "enforce"]),
)
@option("--ipam-driver", "IP address management driver", default="default")
@repeatable("--ipam-opt", "Set IPAM driver specific options", type=KEY_VALUE)
@repeatable("--subnet", "Subnet in CIDR format that represents a network segment", "CIDR")
@repeatable("--ip-range", "Allocate container addresses from a sub-range", "CIDR")
@repeatable("--gateway", "IPv4 or IPv6 gateway of a subnet", "ADDRESS")
@repeatable("--aux-address", "Address to exclude from allocation", type=KEY_VALUE)
@option(
    "--multicast",
    "Who receives multicast and broadcast: the sender's node (default), all nodes, or nobody",
    type=click.Choice(["local", "swarm", "off"]),
    default=None,
)
@option("--multicast-rate", "Multicast and broadcast packets per second per container", metavar="N")
@repeatable("--floating", "Address that containers can move between them", "'ADDRESS [on NAME]'")
@repeatable("--route", "Route a CIDR range through a container or service", "'PREFIX via NAME'")
@pass_api
def create(api: Api, name: str, **flags: Any) -> None:
    """Create a network.

    A network is routed by default. With --opt overswarm.l2=true it is bridged: one Ethernet segment
    across all nodes, for DHCP, VRRP, routing daemons and VPN gateways.

    \b
    Examples:
      swarm network create --attachable blue
      swarm network create --opt encrypted --subnet 10.9.0.0/24 private
      swarm network create --attachable --opt overswarm.l2=true lan
    """  # noqa: D301
    options = _driver_options(flags)
    policy = {"overswarm.policy": flags["policy"]} if flags["policy"] else {}
    spec = {
        "Name": name,
        "Labels": dict(flags["label"]) | policy,
        "Driver": flags["driver"],
        "Options": options,
        "Scope": "swarm",
        "EnableIPv6": flags["ipv6"],
        "Internal": flags["internal"],
        "Attachable": flags["attachable"],
        "Ingress": flags["ingress"],
        "IPAM": {
            "Driver": flags["ipam_driver"],
            "Options": dict(flags["ipam_opt"]),
            "Config": ipam_configs(
                flags["subnet"], flags["ip_range"], flags["gateway"], flags["aux_address"]
            ),
        },
    }
    answer = api.call("POST", "/networks/create", spec)
    if answer.get("Warning"):
        print_warning(answer["Warning"])
    if "dsr" in options:
        click.echo(_DSR_NOTE, err=True)
    click.echo(answer["Id"])


def _driver_options(flags: dict[str, Any]) -> dict[str, str]:
    """Merge ``--opt`` with the driver options that have dedicated flags."""
    options = dict(flags["opt"])
    for key, name, value in (
        ("overswarm.multicast", "--multicast", flags["multicast"]),
        ("overswarm.multicast.rate", "--multicast-rate", flags["multicast_rate"]),
        ("overswarm.floating", "--floating", ",".join(flags["floating"])),
        ("overswarm.routes", "--route", ",".join(flags["route"])),
    ):
        if value and options.setdefault(key, value) != value:
            raise click.UsageError(f"{name} and --opt {key} conflict: use only one of them")
    return options


def ipam_configs(
    subnets: Sequence[str],
    ranges: Sequence[str],
    gateways: Sequence[str],
    aux_addresses: Sequence[tuple[str, str]],
) -> list[dict[str, Any]]:
    """Assign ranges, gateways and auxiliary addresses to the subnets that contain them."""
    import ipaddress

    any_network = partial(ipaddress.ip_network, strict=False)  # Docker ignores host bits, too
    configs: dict[Any, dict[str, Any]] = {}
    for text in subnets:
        subnet = _parse_address(any_network, text, "--subnet")
        for other in configs:
            if other.version == subnet.version and other.overlaps(subnet):
                raise click.BadParameter(f"{subnet} overlaps {other}", param_hint="--subnet")
        configs[subnet] = {"Subnet": str(subnet)}

    def config_of(address: Any, option: str) -> dict[str, Any]:
        for subnet, config in configs.items():
            if subnet.version == address.version and address in subnet:
                return config
        raise click.BadParameter(f"{address} is not in any --subnet", param_hint=option)

    for text in ranges:
        ip_range = _parse_address(any_network, text, "--ip-range")
        config = config_of(ip_range.network_address, "--ip-range")
        if "IPRange" in config:
            raise click.BadParameter(
                f"two ranges in subnet {config['Subnet']}", param_hint="--ip-range"
            )
        config["IPRange"] = str(ip_range)
    for text in gateways:
        config = config_of(_parse_address(ipaddress.ip_address, text, "--gateway"), "--gateway")
        if "Gateway" in config:
            raise click.BadParameter(
                f"two gateways in subnet {config['Subnet']}", param_hint="--gateway"
            )
        config["Gateway"] = text
    for name, text in aux_addresses:
        address = _parse_address(ipaddress.ip_address, text, "--aux-address")
        config_of(address, "--aux-address").setdefault("AuxiliaryAddresses", {})[name] = text
    return list(configs.values())


def _parse_address(kind: Any, text: str, option: str) -> Any:
    try:
        return kind(text.strip())
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint=option) from error


@network.command()
@list_options(
    "dangling",
    "driver",
    "id",
    "label",
    "name",
    "scope",
    "type",
    no_trunc=True,
    quiet="Only display network IDs",
)
@pass_api
def ls(api: Api, options: ListOptions) -> None:
    """List networks."""
    list_networks(api, options)


@network.command()
@_networks_argument
@format_option
@flag("-v, --verbose", "Include services and the endpoints on other hosts")
@pass_api
def inspect(api: Api, names: tuple[str, ...], form: str, verbose: bool) -> None:
    """Display detailed information on one or more networks."""
    show_networks(api, names, form=form, verbose=verbose)


@network.command()
@_networks_argument
@flag("-f, --force", "Do not error if the network does not exist")
@pass_api
def rm(api: Api, names: tuple[str, ...], force: bool) -> int:
    """Remove one or more networks."""

    def remove(name: str) -> str:
        _require_manager(api)
        try:
            _remove(api, name)
        except NotFoundError:
            if force:
                return ""
            raise
        return name

    return for_each(names, remove)


def _remove(api: Api, name: str) -> None:
    api.call("DELETE", path("networks", name, scope="swarm"))


def _require_manager(api: Api) -> None:
    if not api.get(SWARM_INFO)["Swarm"]["ControlAvailable"]:
        raise PreconditionError("this node is not a manager: change networks on a manager node")


@network.command()
@repeatable("--filter, filters", "Provide filter values (e.g. 'until=<timestamp>')", "NAME=VALUE")
@flag("-f, --force", "Do not prompt for confirmation")
@pass_api
def prune(api: Api, filters: tuple[str, ...], force: bool) -> None:
    """Remove all unused networks."""
    chosen = parse_filters(filters, known=("until", "label", "label!"))
    until = _parse_time(chosen.get("until", []))
    if not force:
        click.echo(
            "WARNING! This will remove all custom networks not used by at least one container."
        )
        if not click.confirm("Are you sure you want to continue?", default=False):
            return
    _require_manager(api)
    removed = []
    for candidate in swarm_networks(api, {}):
        is_too_new = until is not None and timestamp(candidate["Created"]) >= until
        if candidate["Ingress"] or is_too_new:
            continue
        matches_label = has_label(candidate["Labels"])
        is_included = all(map(matches_label, chosen.get("label", ())))
        is_excluded = any(map(matches_label, chosen.get("label!", ())))
        if is_included and not is_excluded and _remove_unused(api, candidate["Id"]):
            removed.append(candidate["Name"])
    if removed:
        click.echo("\n".join(("Deleted Networks:", *removed, "")))


def _remove_unused(api: Api, network_id: str) -> bool:
    """Remove a network and return True, unless it is in use."""
    try:
        _remove(api, network_id)
    except (PreconditionError, NotFoundError):
        return False
    return True


def _parse_time(texts: list[str]) -> int | None:
    """Parse the ``until`` filter, a timestamp or an age, into nanoseconds since the epoch."""
    if not texts:
        return None
    if len(texts) > 1:
        raise click.BadParameter("only one 'until' filter is allowed", param_hint="--filter")
    return parse_time(texts[0])
