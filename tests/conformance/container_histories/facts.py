"""Turns a snapshot into facts, in which names replace the IDs and addresses that vary by chance."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

from conformance.container_histories.commands import PREFIX_LENGTH
from conformance.container_histories.model import FIRST_FIXED_HOST, FIXED_MAC

NO_REPLY = "(no reply)"
UNKNOWN = "(unknown)"
"""Stands for an address or ID that belongs to none of the history's containers or networks."""
AUTOMATIC = "(automatic)"
_CHOSEN_SUBNET = r"10\.1\d\d\."


class Key(NamedTuple):
    aspect: str
    subject: str
    """A container or a host."""
    detail: str = ""
    """A network, a name that was looked up, or an endpoint as ``CONTAINER/NETWORK``."""


Facts = dict[Key, Any]
"""Empty values are left out."""


def facts_of(snapshot: dict) -> Facts:
    snapshot = without_ids(snapshot)
    facts: Facts = {}
    for name, container in snapshot["containers"].items():
        facts.update(_described(name, container))
        if "inside" in container:
            owners = _owners(snapshot["containers"], container["host"])
            facts.update(_probed(name, container, owners))
    for name, page in snapshot["published"].items():
        facts[Key("published", name)] = page
    for host, networks in snapshot["networks"].items():
        facts.update(_networks(host, networks, _owners(snapshot["containers"], host)))
    return {key: value for key, value in facts.items() if value}


def without_ids(snapshot: dict) -> dict:
    """Return a snapshot in which placeholders such as ``<id:NAME>`` replace the known IDs."""
    ids = {
        network["Name"]: network["Id"]
        for networks in snapshot["networks"].values()
        for network in networks["listed"]
    }
    ids |= snapshot["ids"]
    words = {value[:PREFIX_LENGTH]: f"<prefix:{name}>" for name, value in ids.items()}
    words |= {value: f"<id:{words.get(name, name)}>" for name, value in ids.items()}
    for name, container in snapshot["containers"].items():
        words |= {container["id"]: f"<id:{name}>", container["id"][:12]: f"<short:{name}>"}

    def replace(match: re.Match[str]) -> str:
        return words.get(match[0], UNKNOWN if len(match[0]) in {25, 64} else match[0])

    # The pattern skips numbers, which a prefix may equal.
    pattern = r'(?<!": )\b[0-9a-z]{6,64}\b'
    return json.loads(re.sub(pattern, replace, json.dumps(snapshot).replace("\\t", " ")))


def _owners(containers: dict, host: str) -> dict[str, str]:
    """Return the endpoint that each address means on a host."""
    return {
        endpoint["IPAddress"]: f"{name}/{network}"
        for name, container in containers.items()
        for network, endpoint in container["endpoints"].items()
        if container["host"] == host or endpoint["IPAddress"].startswith("10.")
    }


def _address(address: str) -> str:
    is_automatic = address and int(address.rpartition(".")[2]) < FIRST_FIXED_HOST
    return AUTOMATIC if is_automatic else address


def _mac(mac: str) -> str:
    return mac if mac.startswith(FIXED_MAC) else ""


def _described(name: str, container: dict) -> Iterator[tuple[Key, Any]]:
    for aspect in ("host", "state", "mode", "hostname", "ports"):
        yield Key(aspect, name), container[aspect]
    yield Key("networks", name), sorted(container["endpoints"])
    for network, endpoint in container["endpoints"].items():
        fields = endpoint | {
            "EndpointID": bool(endpoint["EndpointID"]),
            "IPAMConfig": _address((endpoint["IPAMConfig"] or {}).get("IPv4Address", "")),
            "IPAddress": _address(endpoint["IPAddress"]),
            "Gateway": _address(endpoint["Gateway"]),
            "MacAddress": _mac(endpoint["MacAddress"]),
        }
        for aspect, value in fields.items():
            yield Key(aspect, name, network), sorted(value) if isinstance(value, list) else value


def _probed(name: str, container: dict, owners: dict[str, str]) -> Iterator[tuple[Key, Any]]:
    inside = container["inside"]
    for question, answer in inside["answers"].items():
        aspect, detail = question.split()
        key = Key(aspect, name, detail)
        if aspect == "reach":
            yield key, answer
        elif answer is None:
            yield key, [NO_REPLY]
        elif aspect == "name":
            yield key, sorted(owners.get(address, UNKNOWN) for address in answer)
        else:
            yield key, sorted(answer)
    interfaces = []
    for device, link in inside["interfaces"].items():
        # The numbers of interfaces also vary between Docker's own starts.
        words = [owners.get(link["address"], "gateway"), re.sub(r"^eth\d+", "eth", device)]
        words += [f"mtu={link['mtu']}", f"sysctl={link['sysctl']}", _mac(link["mac"])]
        interfaces.append(" ".join(words).strip())
    yield Key("interfaces", name), sorted(interfaces)
    yield Key("route", name), inside["source"] and owners.get(inside["source"], "gateway")
    lines = [line.split() for line in inside["hosts"].splitlines()]
    own = [line[0] for line in lines if container["hostname"] in line]
    yield Key("hosts", name), sorted(_with_owner(address, owners) for address in own)


def _with_owner(text: str, owners: dict[str, str]) -> str:
    return re.sub(r"\d+(\.\d+){3}", lambda match: owners.get(match[0], UNKNOWN), text)


def _networks(host: str, networks: dict, owners: dict[str, str]) -> Iterator[tuple[Key, Any]]:
    listed: dict[str, list] = {}
    for network in networks["listed"]:
        listed.setdefault(network["Name"], []).append(_summary(network))
    for name, summaries in listed.items():
        yield Key("listed", host, name), summaries
    for name, network in networks["inspected"].items():
        yield Key("inspected", host, name), _summary(network)
        members = [
            f"{key} {member['Name']} {_with_owner(member['IPv4Address'], owners)}"
            for key, member in (network["Containers"] or {}).items()
            if not key.startswith("lb-")
        ]
        yield Key("members", host, name), sorted(members)
        yield Key("balancer", host, name), len(members) < len(network["Containers"] or ())


def _summary(network: dict) -> dict:
    summary = {key: network[key] for key in ("Id", "Driver", "Scope", "Internal", "Attachable")}
    pools = [
        f"{key}={value if re.match(_CHOSEN_SUBNET, value) else AUTOMATIC}"
        for pool in network["IPAM"]["Config"] or ()
        for key, value in sorted(pool.items())
        if value
    ]
    return summary | {"Labels": network["Labels"] or {}, "IPAM": pools}
