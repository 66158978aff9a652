"""Refuses networks of plugins with global scope, which would exist on only one node."""

from __future__ import annotations

import json
from typing import Final

from swarm.docker.convert import Json, fields
from swarmctl.engineapi.errors import MULTI_HOST_ON_WORKER, RefusedError
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.transport.responses import Response

_BUILT_IN_DRIVERS: Final = ("bridge", "ipvlan", "macvlan")
_UNSUPPORTED: Final = (
    "plugin {} of type NetworkDriver is not supported in swarm mode, because managers run no"
    " plugins: use --driver overlay, or create the network on each engine's own socket."
)


async def create_on_engine(call: Call, body: Json) -> Response:
    """Create one of the engine's own networks, unless it is meant to span the swarm.

    The engine's API reveals a plugin's scope only in its networks, so a refused network exists for
    a moment.
    """
    response = await call.ask_engine(body)
    driver = fields(body).get("driver") or "bridge"
    if response.status != 201 or driver in _BUILT_IN_DRIVERS:
        return response
    path = f"/networks/{json.loads(response.body)['Id']}"
    network = await call.engine.get(path) or {}
    if network.get("Scope") != "global":
        return response
    try:
        node = await call.daemon.info()
    except RefusedError:  # the engine's own networks work without the daemon
        return response
    if not node.node_id:
        return response
    status, _, _ = await call.engine.forward("DELETE", path, None)
    text = _UNSUPPORTED.format(driver) if node.manager else MULTI_HOST_ON_WORKER
    if status >= 300:
        text += f" The engine has kept the network: run 'docker network rm {network['Name']}'."
    raise RefusedError(400 if node.manager else 403, text)
