"""The ``swarm gossip`` and ``swarm rotate-keys`` commands."""

from __future__ import annotations

from typing import Any, Final

import click
from google.protobuf.message import Message

from swarm.api.overswarm.v1 import keys_pb2, local_pb2
from swarm.client import Client
from swarmctl.cli.parsing.options import format_option, pass_client
from swarmctl.cli.printing.output import columns, print_list, print_objects, print_properties

_MEMBERS: Final = columns("Name", "Address", "State", "Networks", "Compared", "Lacking")
_NETWORKS: Final = columns("Id", "Peers", "InSync", "OwnQueue", "RelayQueue", Id="NETWORK")
_TABLES: Final = columns("Network", "Table", "Entries", "Own", "Tombstones", "Hidden")
_QUEUES: Final = columns("Name", "Count", Name="QUEUE", Count="WAITING")
_COUNTERS: Final = columns("Name", "Count", Name="COUNTER")
_QUEUE_PREFIX: Final = "queue."


@click.command()
@format_option
@pass_client
def gossip(client: Client, form: str) -> None:
    """Display the state of the gossip protocol on this node.

    COMPARED is the time since this node's entries were compared with those of a member. LACKING is
    the number of entries that the member did not have; they were sent again.
    """
    status = client.local.GossipStatus(local_pb2.GossipStatusRequest())
    members = [_member(member) for member in status.members]
    networks = [_fields(state) for state in status.network_states]
    tables = [_fields(table) for table in status.tables]
    if form not in {"", "table"}:
        result = {
            "Self": status.self_name,
            "Members": members,
            "Networks": list(status.networks),
            "NetworkStates": networks,
            "Tables": tables,
            "Keys": list(status.key_fingerprints),
            "Seeds": list(status.seeds),
            "HealthScore": status.health_score,
            # Scripts read this counter unconditionally: the first release counted it on every node.
            "Counters": dict(sorted({"refused.not_attached": 0, **status.counters}.items())),
        }
        print_objects([result], form=form)
        return
    keys = zip(status.key_fingerprints, ("previous", "sending", "next"), strict=False)
    print_properties(
        [
            ("This node", status.self_name or "not running"),
            ("Health score", f"{status.health_score} (0 is best)"),
            ("Keys", ", ".join(f"{key} ({role})" for key, role in keys) or "none"),
            ("Seeds", ", ".join(status.seeds) or "none"),
        ]
    )
    queues: list[dict[str, Any]] = []
    counters: list[dict[str, Any]] = []
    for name, count in sorted(status.counters.items()):
        rows = queues if name.startswith(_QUEUE_PREFIX) else counters
        rows.append({"Name": name.removeprefix(_QUEUE_PREFIX), "Count": count})
    for table, headings in (
        ([_member_row(member, status.self_name) for member in members], _MEMBERS),
        (networks, _NETWORKS),
        (tables, _TABLES),
        (queues, _QUEUES),
        (counters, _COUNTERS),
    ):
        if table:
            click.echo()
            print_list(table, headings, form="table")


def _fields(message: Message) -> dict[str, Any]:
    """Convert a protobuf message to a dictionary with Docker-style CamelCase keys."""
    names = [field.name for field in message.DESCRIPTOR.fields]
    return {name.title().replace("_", ""): getattr(message, name) for name in names}


def _member(member: local_pb2.GossipMember) -> dict[str, Any]:
    compared = member.comparison if member.HasField("comparison") else None
    return {
        "Name": member.name,
        "Address": member.address,
        "State": member.state,
        "Incarnation": member.incarnation,
        "Networks": member.networks,
        "ComparedSeconds": None if compared is None else round(compared.age, 1),
        "ComparedEntries": member.comparison.entries,
        "LackingEntries": member.comparison.lacking,
    }


def _member_row(member: dict[str, Any], self_name: str) -> dict[str, Any]:
    age = member["ComparedSeconds"]
    name = member["Name"]
    lacking = "-"
    if name == self_name:
        name = f"{self_name} (this node)"
        compared = "-"
    elif age is None:
        compared = "never"
    else:
        compared = f"{age:.0f}s ago"
        lacking = f"{member['LackingEntries']} of {member['ComparedEntries']}"
    return {**member, "Name": name, "Compared": compared, "Lacking": lacking}


@click.command("rotate-keys")
@pass_client
def rotate_keys(client: Client) -> None:
    """Rotate the encryption keys for gossip and encrypted networks.

    The managers also rotate them every 12 hours. Traffic is not interrupted.
    """
    answer = client.keys.RotateKeys(keys_pb2.RotateKeysRequest())
    click.echo(f"Successfully rotated the network keys to number {answer.lamport_time}.")
