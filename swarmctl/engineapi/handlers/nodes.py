"""Handlers for ``/nodes``."""

from __future__ import annotations

from typing import Any

from swarm.api.docker.swarmkit import control_pb2, specs_pb2, types_pb2
from swarm.docker.convert import to_json, to_text
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.request import Call, labels_of, read_spec
from swarmctl.engineapi.specs.sticky import drain_warnings
from swarmctl.engineapi.transport.responses import Response, answer, answer_list, answer_text


async def list_(call: Call) -> Response:
    filters = call.filters(("name", "id", "label", "role", "membership", "node.label"))
    nodes = await call.daemon.nodes.list(
        name_prefixes=filters.get("name", ()),
        id_prefixes=filters.get("id", ()),
        labels=labels_of(filters.get("label", ())),
        node_labels=labels_of(filters.get("node.label", ())),
        roles=_numbers(types_pb2.NodeRole, "role", filters),
        memberships=_numbers(types_pb2.NodeMembership, "membership", filters),
    )
    return answer_list(map(to_text, nodes))


async def inspect(call: Call) -> Response:
    node = await call.daemon.nodes.find(call.name)
    if not call.flag("networks") and not call.flag("warnings"):
        return answer_text(to_text(node))
    result = to_json(node)
    if call.flag("networks"):  # our extension, for 'swarm node inspect --pretty'
        result["NetworkAddresses"] = {
            attachment.network.spec.annotations.name: list(attachment.addresses)
            for attachment in node.attachments
            if attachment.addresses
        }
    if call.flag("warnings"):  # our extension, for 'swarm node update --availability drain'
        result["DrainWarnings"] = await drain_warnings(call, node.id)
    return answer(result)


async def update(call: Call) -> Response:
    node = await call.daemon.nodes.find(call.name)
    spec, _ = read_spec(specs_pb2.NodeSpec, await call.body())
    spec.membership = node.spec.membership
    await call.daemon.control.UpdateNode(
        control_pb2.UpdateNodeRequest(
            node_id=node.id,
            node_version=types_pb2.Version(index=call.object_version()),
            spec=spec,
        ),
    )
    return answer()


async def remove(call: Call) -> Response:
    node = await call.daemon.nodes.find(call.name)
    request = control_pb2.RemoveNodeRequest(node_id=node.id, force=call.flag("force"))
    await call.daemon.control.RemoveNode(request)
    return answer()


def _numbers(kind: Any, name: str, filters: dict[str, list[str]]) -> list[Any]:
    """Convert the values of the filter ``name`` to members of the protobuf enum ``kind``."""
    numbers = {key.rpartition("_")[2].lower(): number for key, number in kind.items()}
    try:
        return [numbers[text.lower()] for text in filters.get(name, ()) if text]
    except KeyError as error:
        raise RefusedError(400, f"Invalid {name} filter: '{error.args[0]}'") from error
