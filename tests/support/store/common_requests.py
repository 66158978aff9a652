"""The common requests about one object or one stack, for those who measure their cost."""

from __future__ import annotations

import base64
import json
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import aiohttp
import grpc.aio

from swarm.api.docker.swarmkit import control_pb2, control_pb2_grpc
from swarm.api.overswarm.v1 import slots_pb2, slots_pb2_grpc
from swarm.contract import SCHEDULE_LABEL, STICKY_LABEL, UPDATABLE_LABEL
from swarm.settings.policy import ALLOW, MODE, STACK_LABEL

STACK = "app0"
"""The stack that the requests are about."""

_VARIANTS: dict[str, dict[str, Any]] = {
    "": {},
    " with a published port": {"EndpointSpec": {"Ports": [{"TargetPort": 80}]}},
    " with rules": {"Labels": {ALLOW: f"80 from {STACK}_web, stack:{STACK}"}},
    " with a rule for a label": {"Labels": {ALLOW: "80 from label:part=web"}},
    " with a rule for an unknown client": {"Labels": {ALLOW: "80 from later"}},
    " with sticky slots": {"Labels": {STICKY_LABEL: "true"}},
    " with a schedule": {"Labels": {SCHEDULE_LABEL: "0 0 1 1 *"}, "Mode": {"ReplicatedJob": {}}},
}


@dataclass
class Requests:
    """Sends requests to one manager.

    Attributes:
        http: a client of its Docker API.
        channel: to its gRPC API.
        measure: gets the name of a request, awaits the request, and returns the response.
    """

    http: aiohttp.ClientSession
    channel: grpc.aio.Channel
    measure: Callable[[str, Awaitable[Any]], Awaitable[Any]]

    async def deploy(self, stack: str, *, replicas: int) -> None:
        """Create a network, a config, and two services with a secret each.

        No node can run their tasks.
        """
        labels = {STACK_LABEL: stack}
        network = {"Name": stack, "Driver": "overlay", "Labels": {**labels, MODE: "open"}}
        await self._send("POST", "/networks/create", network)
        await self._send("POST", "/configs/create", _file(stack, labels))
        for part in ("web", "db"):
            name = f"{stack}_{part}"
            secret = await self._send("POST", "/secrets/create", _file(name, labels))
            spec = _service(name, stack, "Secret", secret["ID"])
            spec["Labels"] = {**labels, "part": part, STICKY_LABEL: "false", ALLOW: "80 from web"}
            spec["Mode"] = {"Replicated": {"Replicas": replicas}}
            await self._send("POST", "/services/create", spec)

    async def send_all(self) -> None:
        """Send each request, leaving no new objects behind. Requires :data:`STACK`."""
        await self._networks()
        await self._services()
        for kind in ("Secret", "Config"):
            await self._files(kind)
        await self._reads()

    async def _networks(self) -> None:
        for variant, labels in {"": {}, " with a policy": {MODE: "enforce"}}.items():
            spec = {"Name": "new", "Driver": "overlay", "Labels": labels}
            await self._ask(f"network create{variant}", "POST", "/networks/create", spec)
            await self._ask(f"network rm{variant}", "DELETE", "/networks/new")

    async def _services(self) -> None:
        for variant, fields in _VARIANTS.items():
            spec = _service("new", STACK) | fields
            await self._ask(f"service create{variant}", "POST", "/services/create", spec)
            await self._update(f"service update{variant}", "/services/new", spec)
            await self._ask("service rm", "DELETE", "/services/new")
        spec = _service("", STACK)
        made = await self._ask("service create without a name", "POST", "/services/create", spec)
        await self._send("DELETE", f"/services/{made['ID']}")

    async def _files(self, kind: str) -> None:
        noun, labels = kind.lower(), {UPDATABLE_LABEL: "true"}
        path = f"/{noun}s/new"
        made = await self._ask(f"{noun} create", "POST", f"/{noun}s/create", _file("new", labels))
        await self._ask(f"{noun} inspect", "GET", path)
        await self._send("POST", "/services/create", _service("user", STACK, kind, made["ID"]))
        await self._update(f"{noun} update, in use", path, _file("new", labels, b"second"))
        await self._send("DELETE", "/services/user")
        await self._update(f"{noun} update, unused", path, _file("new", labels, b"third"))
        await self._ask(f"{noun} rm", "DELETE", path)

    async def _reads(self) -> None:
        name = f"{STACK}_web"
        service_id = (await self._ask("service inspect", "GET", f"/services/{name}"))["ID"]
        await self._ask("service inspect, by short id", "GET", f"/services/{service_id[:12]}")
        await self._list("service ls, by name", "services", name=name)
        await self._list("service ls, by id", "services", id=service_id[:12])
        task, *_ = await self._list("service ps", "tasks", service=name)
        await self._ask("task inspect, by short id", "GET", f"/tasks/{task['ID'][:12]}")
        for kind in ("services", "tasks", "secrets", "configs"):
            await self._list(f"the {kind} of a stack", kind, label=f"{STACK_LABEL}={STACK}")
        path = f'/networks?filters={{"scope":["swarm"],"label":["{STACK_LABEL}={STACK}"]}}'
        assert len(await self._ask("the networks of a stack", "GET", path)) == 1
        control = control_pb2_grpc.ControlStub(self.channel)
        slots = slots_pb2_grpc.SlotsStub(self.channel)
        for method, stub, request in (
            ("GetNetwork", control, control_pb2.GetNetworkRequest(network_id=STACK)),
            ("GetService", control, control_pb2.GetServiceRequest(service_id=service_id)),
            ("GetTask", control, control_pb2.GetTaskRequest(task_id=task["ID"])),
            (
                "ListServiceStatuses",
                control,
                control_pb2.ListServiceStatusesRequest(services=[service_id]),
            ),
            ("Rebalance", slots, slots_pb2.RebalanceRequest(service=service_id[:12], dry_run=True)),
        ):
            await self.measure(f"gRPC {method}", _call(getattr(stub, method), request))

    async def _list(self, what: str, kind: str, **filters: str) -> Any:
        query = json.dumps({key: [value] for key, value in filters.items()})
        found = await self._ask(what, "GET", f"/{kind}?filters={query}")
        assert found, what
        return found

    async def _update(self, name: str, path: str, spec: Any) -> None:
        version = (await self._send("GET", path))["Version"]["Index"]
        await self._ask(name, "POST", f"{path}/update?version={version}", spec)

    async def _ask(self, name: str, method: str, path: str, body: Any = None) -> Any:
        return await self.measure(name, self._send(method, path, body))

    async def _send(self, method: str, path: str, body: Any = None) -> Any:
        headers = {"User-Agent": "Docker-Client/28"}  # which gets a stack's warnings
        async with self.http.request(method, path, json=body, headers=headers) as response:
            assert response.ok, (method, path, await response.text())
            return await response.json(content_type=None)


async def _call(method: Any, request: Any) -> Any:
    return await method(request, timeout=30)


def _file(name: str, labels: dict[str, str], data: bytes = b"first") -> dict[str, Any]:
    return {"Name": name, "Labels": labels, "Data": base64.b64encode(data).decode()}


def _service(name: str, network: str, kind: str = "", file_id: str = "") -> dict[str, Any]:
    """Return a spec with a volume, and with a ``Secret`` or ``Config`` if ``kind`` says so."""
    mount = {"Type": "volume", "Source": f"{name}data", "Target": "/data"}
    container: dict[str, Any] = {"Image": "app", "Mounts": [mount]}
    if kind:
        file = {"Name": "key", "UID": "0", "GID": "0", "Mode": 0o444}
        container[f"{kind}s"] = [{f"{kind}ID": file_id, f"{kind}Name": "key", "File": file}]
    task = {
        "ContainerSpec": container,
        "Networks": [{"Target": network}],
        "Placement": {"Constraints": ["node.hostname==nowhere"]},
    }
    return {"Name": name, "TaskTemplate": task}
