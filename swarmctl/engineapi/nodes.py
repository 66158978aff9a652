"""``/nodes``."""

from __future__ import annotations

from typing import Any

from aiohttp import web

from swarm.api import codec
from swarm.api.docker.swarmkit import control_pb2, specs_pb2, types_pb2
from swarm.docker.convert import to_json, to_text
from swarm.local_data import is_sticky, risk_of
from swarm.model import Node, Service
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.request import Call, answer, answer_list, labels_of, read_spec


async def list_(call: Call) -> web.Response:
    filters = call.filters(("name", "id", "label", "role", "membership", "node.label"))
    nodes = await call.daemon.list(
        "node",
        name_prefixes=filters.get("name", ()),
        id_prefixes=filters.get("id", ()),
        labels=labels_of(filters.get("label", ())),
        node_labels=labels_of(filters.get("node.label", ())),
        roles=_numbers(types_pb2.NodeRole, "role", filters),
        memberships=_numbers(types_pb2.NodeMembership, "membership", filters),
    )
    return answer_list(map(to_text, nodes))


async def inspect(call: Call) -> web.Response:
    node = await call.daemon.find("node", call.name)
    result = to_json(node)
    if call.flag("networks"):  # ours: for 'swarm node inspect --pretty'
        result["NetworkAddresses"] = {
            each.network.spec.annotations.name: list(each.addresses) for each in node.attachments
        }
    return answer(result)


async def update(call: Call) -> web.Response:
    node = await call.daemon.find("node", call.name)
    spec, _ = read_spec(specs_pb2.NodeSpec, await call.body())
    spec.membership = node.spec.membership
    wants_warnings = call.flag("warnings")  # ours: for 'swarm node update --availability drain'
    warnings = await _drain_warnings(call, node.id) if wants_warnings else []
    await call.daemon.manager(
        "UpdateNode",
        control_pb2.UpdateNodeRequest(
            node_id=node.id,
            node_version=types_pb2.Version(index=call.object_version()),
            spec=spec,
        ),
    )
    return answer({"Warnings": warnings}) if wants_warnings else answer()


async def _drain_warnings(call: Call, node_id: str) -> list[str]:
    """Return what a drain means for the services that keep data on a node."""
    tasks = await call.daemon.list(
        "task", node_ids=[node_id], desired_states=[types_pb2.TASK_STATE_RUNNING]
    )
    service_ids = {task.service_id for task in tasks}
    services = await call.daemon.list_by("service", "id_prefixes", service_ids - {""})
    nodes = [codec.decode(Node, node) for node in await call.daemon.list("node")]
    warnings = []
    for service in services:
        spec = codec.decode(Service, service).spec
        if is_sticky(spec):
            warnings.append(
                f"service {spec.annotations.name} is sticky: its tasks on this node stop, and wait"
                " until the node is active again"
            )
        elif risk := risk_of(spec, nodes):
            warnings.append(f"{risk}; 'swarm service update --sticky' prevents that")
    return sorted(warnings)


async def remove(call: Call) -> web.Response:
    node = await call.daemon.find("node", call.name)
    request = control_pb2.RemoveNodeRequest(node_id=node.id, force=call.flag("force"))
    await call.daemon.manager("RemoveNode", request)
    return answer()


def _numbers(kind: Any, name: str, filters: dict[str, list[str]]) -> list[int]:
    """Return the values of a filter for an enumeration."""
    numbers = {key.rpartition("_")[2].lower(): number for key, number in kind.items()}
    try:
        return [numbers[text.lower()] for text in filters.get(name, ()) if text]
    except KeyError as error:
        raise RefusedError(400, f"Invalid {name} filter: '{error.args[0]}'") from error
