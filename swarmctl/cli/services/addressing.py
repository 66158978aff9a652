"""Service options for fixed addresses, DNS records and published ports.

The settings are stored in the labels described in :mod:`swarm.settings.addressing`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import click

from swarm.settings import addressing, allowlists
from swarm.settings.addressing import ADDRESS, DISCOVERY, FALLBACK, PUBLISH, SRV, VIP
from swarmctl.cli.parsing.options import option, repeatable
from swarmctl.cli.parsing.ports import Port, matches_target, service_ports
from swarmctl.cli.port_labels import number_and_protocol, published_on
from swarmctl.cli.services.values import Json


def addressing_options(*, for_update: bool) -> Iterator[Any]:
    """Yield the decorators for ``--vip``, ``--slot-address``, ``--srv`` and ``--discovery``."""
    change = "; replaces all, and '' removes them" if for_update else ""
    yield repeatable(
        "--vip", f"Fix the virtual address on one network{change} (label {VIP})", "ADDRESS"
    )
    for name, noun, metavar, removed_by, label in (
        (
            "--slot-address",
            "a fixed address for the task in a slot",
            "SLOT=ADDRESS",
            "SLOT",
            f"{ADDRESS}.SLOT",
        ),
        (
            "--srv",
            "a named port for SRV records",
            "NAME=PORT[/PROTOCOL]",
            "NAME[/PROTOCOL]",
            f"{SRV}.NAME",
        ),
    ):
        if for_update:
            yield repeatable(f"{name}-add", f"Add or update {noun} (label {label})", metavar)
            yield repeatable(f"{name}-rm", f"Remove {noun}", removed_by)
        else:
            yield repeatable(name, f"Add {noun} (label {label})", metavar)
    yield option(
        "--discovery",
        f"When tasks appear in DNS; healthy by default (label {DISCOVERY})",
        type=click.Choice(["healthy", "early"]),
    )


def apply_addressing(spec: Json, flags: Mapping[str, Any], suffix: str) -> None:
    """Store the addressing options in a spec's labels. ``suffix`` is ``-add`` for an update."""
    changes = {f"{ADDRESS}.{slot}": "" for slot in flags.get("--slot-address-rm", ())}
    for name in flags.get("--srv-rm", ()):
        changes |= dict.fromkeys(_srv_keys(name), "")
    slots: dict[str, list[str]] = {}
    for text in flags[f"--slot-address{suffix}"]:
        slot, address = _pair(text, "SLOT=ADDRESS", f"--slot-address{suffix}")
        slots.setdefault(f"{ADDRESS}.{slot}", []).append(address)
    changes |= {key: ",".join(addresses) for key, addresses in slots.items()}
    for text in flags[f"--srv{suffix}"]:
        name, port = _pair(text, "NAME=PORT[/PROTOCOL]", f"--srv{suffix}")
        number, _, protocol = port.partition("/")
        keys = _srv_keys(f"{name}/{protocol or 'tcp'}")
        changes |= dict.fromkeys(keys, "")  # remove every spelling of the label first
        changes[keys[0]] = number
    if flags["--vip"]:
        changes[VIP] = ",".join(flags["--vip"])
    if flags["--discovery"]:
        changes[DISCOVERY] = "early" if flags["--discovery"] == "early" else ""
    if flags["--discovery"] == "healthy":
        changes[FALLBACK] = ""
    for key, value in changes.items():
        if value:  # the managers would only warn about an invalid label
            addressing.check_setting(key, value)
    _change_labels(spec, changes)


def edit_ports(spec: Json, added: Sequence[str], removed: Sequence[str]) -> None:
    """Remove and add published ports, with the labels that restrict them.

    A port that is added again without an address keeps its restriction.
    """
    ports: list[Port] = spec.get("EndpointSpec", {}).get("Ports") or []
    had_ports = bool(ports)
    for text in removed:
        given = service_ports([text])[0].get("Addresses", ()) if ports else ()
        ports = [port for port in ports if _stays(spec, port, text, given)]
    if removed:
        _drop_unused_labels(spec, ports)
    new = _merged(service_ports(added))
    replaced = set(map(_port_key, new))
    ports = [port for port in ports if _port_key(port) not in replaced] + new
    for port in new:
        if addresses := port.get("Addresses"):
            same_number = [other for other in ports if _label(other) == _label(port)]
            if any(other.get("Addresses") != addresses for other in same_number):
                number, _ = number_and_protocol(port)
                raise click.BadParameter(
                    f"port {number} is given more than once, with different addresses"
                )
            _change_labels(spec, {_label(port): ",".join(addresses)})
    for port in new:
        port.pop("Addresses", None)
    if removed:
        _drop_unused_lists(spec, ports, new)
    if ports or had_ports:
        spec.setdefault("EndpointSpec", {})["Ports"] = ports


def _stays(spec: Json, port: Port, text: str, given: Sequence[str]) -> bool:
    """Apply a ``--publish-rm`` value to a port, and return whether it remains published.

    If the value includes addresses (``given``), only those addresses are removed.
    """
    if not matches_target(port, text):
        return True
    if not given:
        return False
    current = published_on(spec.get("Labels") or {}, port)
    unknown = [address for address in given if address not in current]
    if unknown:
        where = ", ".join(current) or "all addresses"
        raise click.BadParameter(f"{text!r}: the port is published on {where}, not on {unknown[0]}")
    rest = [address for address in current if address not in given]
    if rest:
        _change_labels(spec, {_label(port): ",".join(rest)})
    return bool(rest)


def _drop_unused_labels(spec: Json, ports: Sequence[Port]) -> None:
    used = set()
    for port in ports:
        label = _label(port)
        without_protocol, _, _ = label.partition("/")
        used |= {PUBLISH, label, without_protocol}
    unused = set(filter(addressing.is_publish_key, spec.get("Labels") or ())) - used
    _change_labels(spec, dict.fromkeys(unused, ""))


def _drop_unused_lists(spec: Json, ports: Sequence[Port], new: Sequence[Port]) -> None:
    """Remove the allowlists of removed ports, unless a port is being added without one.

    That port may be the old one with a new number. Keeping the unused allowlist makes the managers
    reject the update, instead of opening the port to everyone.
    """
    labels = spec.get("Labels") or {}
    if all(allowlists.key_of(labels, *number_and_protocol(port)) for port in new):
        used: set[str] = set()
        for port in ports:
            used.update(allowlists.keys_for(*number_and_protocol(port), labels))
        lists = {key for key, value in labels.items() if allowlists.is_setting(key, value)}
        _change_labels(spec, dict.fromkeys(lists - used - {allowlists.CLIENTS}, ""))


def _merged(ports: Sequence[Port]) -> list[Port]:
    """Combine the entries that publish one port on several addresses."""
    merged: list[Port] = []
    restricted: dict[tuple[Any, ...], Port] = {}
    for port in ports:
        first = port
        if "Addresses" in port:
            first = restricted.setdefault((*_port_key(port), port["TargetPort"]), port)
            first["Addresses"] = list(dict.fromkeys([*first["Addresses"], *port["Addresses"]]))
        if first is port:
            merged.append(port)
    return merged


def _port_key(port: Port) -> tuple[Any, ...]:
    return port["PublishMode"], port.get("PublishedPort", 0), *number_and_protocol(port)


def _label(port: Port) -> str:
    number, protocol = number_and_protocol(port)
    return f"{PUBLISH}.{number}/{protocol}"


def _srv_keys(name: str) -> tuple[str, ...]:
    """Return the possible label keys of an SRV port name. The ``/tcp`` suffix is optional."""
    short = name.removesuffix("/tcp")
    if "/" in short:
        return (f"{SRV}.{name}",)
    return f"{SRV}.{short}", f"{SRV}.{short}/tcp"


def _pair(text: str, form: str, name: str) -> tuple[str, str]:
    key, _, value = text.partition("=")
    if not key or not value or value.startswith("/"):
        raise click.BadParameter(f"{text!r} is not {form}", param_hint=name)
    return key, value


def _change_labels(spec: Json, changes: Mapping[str, str]) -> None:
    """Apply label changes to a spec. An empty value removes the label."""
    if changes:
        kept = {
            key: value for key, value in (spec.get("Labels") or {}).items() if key not in changes
        }
        spec["Labels"] = kept | {key: value for key, value in changes.items() if value}
