"""Shared handlers for ``/secrets`` and ``/configs``."""

from __future__ import annotations

from typing import Any, Final

from swarm.api.docker.swarmkit import control_pb2, specs_pb2, types_pb2
from swarm.docker.convert import to_json
from swarmctl.engineapi.request import Call, labels_of, read_spec
from swarmctl.engineapi.transport.responses import Response, answer

_SPECS: Final[dict[str, Any]] = {"secret": specs_pb2.SecretSpec, "config": specs_pb2.ConfigSpec}


async def list_(call: Call) -> Response:
    filters = call.filters(("names", "name", "id", "label"))
    objects = await call.daemon.list(
        _kind(call),
        names=filters.get("names", ()),
        name_prefixes=filters.get("name", ()),
        id_prefixes=filters.get("id", ()),
        labels=labels_of(filters.get("label", ())),
    )
    return answer(list(map(to_json, objects)))


async def inspect(call: Call) -> Response:
    return answer(to_json(await call.daemon.find(_kind(call), call.name)))


async def create(call: Call) -> Response:
    kind = _kind(call)
    spec, _ = read_spec(_SPECS[kind], await call.body())
    created = await call.daemon.manager(
        f"Create{kind.title()}", _request("Create", kind, spec=spec)
    )
    return answer({"ID": getattr(created, kind).id}, status=201)


async def update(call: Call) -> Response:
    kind = _kind(call)
    item = await call.daemon.find(kind, call.name)
    spec, _ = read_spec(_SPECS[kind], await call.body())
    version = types_pb2.Version(index=call.object_version())
    request = _request(
        "Update", kind, **{f"{kind}_id": item.id, f"{kind}_version": version, "spec": spec}
    )
    # The docker command makes this call only in "stack deploy". Its body looks the same for an
    # empty file as for a program that leaves the content out.
    request.deploying = call.from_docker_command
    await call.daemon.manager(f"Update{kind.title()}", request)
    return answer()


async def remove(call: Call) -> Response:
    kind = _kind(call)
    item = await call.daemon.find(kind, call.name)
    request = _request("Remove", kind, **{f"{kind}_id": item.id})
    await call.daemon.manager(f"Remove{kind.title()}", request)
    return answer(status=204)


def _kind(call: Call) -> str:
    return "secret" if call.path.startswith("/secrets") else "config"


def _request(method: str, kind: str, **fields: Any) -> Any:
    return getattr(control_pb2, f"{method}{kind.title()}Request")(**fields)
