"""Fuzzes local input from container engines, ``docker`` and ``swarm``, and manager queries."""

from __future__ import annotations

import asyncio
import contextlib
import json
import tempfile
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

from support.samples.networks import CONTAINER, SampleNode, network

from agent.api import convert
from agent.diagnostics import answers
from agent.engines import driver
from agent.engines.cni import requests, server
from agent.engines.descriptions import Container
from agent.engines.gateways import GatewayAddresses, GatewayBridge
from agent.engines.host import HostEngine
from agent.networks import Networks, NetworksGate
from agent.ports import hostports
from agent.runtime.spec import decode_spec, encode_spec, validate
from agent.status import StandaloneStatus
from fuzz.source import JSON_TEXTS, Source
from swarm.api import codec
from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.overswarm.v1 import diagnostics_pb2, local_pb2
from swarm.docker.task_templates import expand_sample
from swarm.docker.template import TemplateError
from swarm.docker.template_functions import FUNCTIONS
from swarm.errors import InvariantError, SwarmError
from swarm.model import Annotations
from swarm.reports.facts import ConnectionFacts, Question
from swarm.util.untrusted import json_untrusted

ENDPOINT: Final = "e" * 64
POOL: Final = f"{network().id}/10.0.1.0/24"
MAC: Final = "02:42:00:00:00:07"
TEXTS: Final = (ENDPOINT, POOL, MAC, CONTAINER, "10.0.1.2/24", "backend1", "/proc/self/ns/net")

TURNS: Final = 300
"""Steps of the event loop that a call may take."""

_DOCKER: Final = (
    *("PoolID", "Pool", "Options", "Address", "network", "RequestAddressType", "Interface"),
    *("AddressIPv6", "MacAddress", "EndpointID", "NetworkID", "SandboxKey"),
    "com.docker.network.endpoint.macaddress",
)
_JOINED: Final = {"NetworkID": "d" * 64, "EndpointID": ENDPOINT}
_POOL: Final = {"PoolID": POOL, "Address": ""}
_MAC: Final = {"com.docker.network.endpoint.macaddress": MAC}
_DOCKER_CALLS: Final[tuple[tuple[str, Mapping[str, Any]], ...]] = (
    ("IpamDriver.RequestAddress", {**_POOL, "Options": _MAC}),
    (
        "NetworkDriver.CreateEndpoint",
        {
            **_JOINED,
            "Interface": {"Address": "10.0.1.2/24", "AddressIPv6": "", "MacAddress": MAC},
        },
    ),
    ("NetworkDriver.Join", {**_JOINED, "SandboxKey": "/proc/self/ns/net"}),
    ("NetworkDriver.Leave", _JOINED),
    ("NetworkDriver.DeleteEndpoint", _JOINED),
    ("IpamDriver.ReleaseAddress", {**_POOL, "Address": "10.0.1.2"}),
    ("IpamDriver.RequestPool", {"Pool": "10.0.1.0/24", "Options": {"network": network().id}}),
)
"""The life of a container, and the creation of a network."""

_CNI: Final = (
    *("cniVersion", "name", "runtimeConfig", "aliases", "ips", "mac", "portMappings", "hostIP"),
    *("hostPort", "containerPort", "protocol", requests.ANNOTATIONS, requests.ALIASES_ANNOTATION),
    *("container_id", "network_options", "network", "interface_name", "static_ips", "static_mac"),
    *("container_name", "port_mappings", "host_ip", "host_port", "container_port", "range"),
)
_CNI_REQUESTS: Final[tuple[tuple[tuple[str, ...], Mapping[str, Any]], ...]] = (
    (
        ("ADD", CONTAINER, "/proc/self/ns/net", "eth0", "IP=10.0.1.9;K8S_POD_NAME=web"),
        {
            "cniVersion": "1.0.0",
            "name": "backend1",
            "runtimeConfig": {
                "aliases": {"backend1": ["www"]},
                "ips": ["10.0.1.9"],
                "mac": MAC,
                "portMappings": [{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}],
            },
        },
    ),
    (
        ("setup", "/proc/self/ns/net"),
        {
            "container_id": CONTAINER,
            "container_name": "web",
            "network": {"name": "backend1"},
            "network_options": {"interface_name": "eth0", "static_ips": ["10.0.1.9"]},
            "port_mappings": [
                {
                    "host_ip": "",
                    "host_port": 8080,
                    "container_port": 80,
                    "range": 1,
                    "protocol": "tcp",
                }
            ],
        },
    ),
)
"""As CNI and netavark send them: environment variables or arguments, and the configuration."""

_CNI_TEXTS: Final = (
    *("ADD", "DEL", "CHECK", "GC", "STATUS", "1.0.0", "eth0", "IP=10.0.1.9;K8S_POD_NAME=x"),
    *("setup", "teardown", "create"),
)

_TEMPLATE: Final = (
    *("{{", "}}", "{{range ", "{{if ", "{{with ", "{{else}}", "{{else if ", "{{end}}",
      "$a := ", "$a "),
    *("$.Task ", ".Task.Slot ", ".Service.Labels ", "nil ", "true ", "-1 ", "9" * 18,
      '"a" ', '"%5.2f%x%q" '),
    *(f"{name} " for name in FUNCTIONS),
)  # fmt: skip
"""What bytes outside ASCII stand for."""


def _with_networks(use: Callable[[Networks], Coroutine[Any, Any, None]]) -> None:
    """Use the networks of a node whose kernel and managers are fakes."""

    async def run() -> None:
        with tempfile.TemporaryDirectory(prefix="fuzz") as path:
            async with SampleNode(Path(path)).start() as networks:
                await use(networks)

    asyncio.run(run())


async def _attempt(call: Awaitable[Any]) -> Any:
    """Return the result of a call, or None if it is refused, or waits for something."""
    task = asyncio.ensure_future(call)
    for _ in range(TURNS):
        if task.done():
            break
        await asyncio.sleep(0)
    task.cancel()
    try:
        return await task
    except InvariantError:
        raise
    except (SwarmError, asyncio.CancelledError):
        return None


def docker_plugin(data: bytes) -> None:
    """Calls of dockerd to its network driver, one after another."""

    async def use(networks: Networks) -> None:
        async def joining(*_: str) -> Container:
            return Container(id=CONTAINER, name="web")

        async def settled(_: str, __: str) -> None:
            """Dockerd knows."""

        tasks: list[asyncio.Task[None]] = []

        def create_task(call: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
            tasks.append(asyncio.create_task(call))
            return tasks[-1]

        group: Any = SimpleNamespace(create_task=create_task)
        gate = NetworksGate(StandaloneStatus())
        gate.current = networks
        made = driver.Driver(
            gate,
            joining=joining,
            settled=settled,
            checks_mac=lambda: True,
            removing=lambda _: asyncio.sleep(0),
            data_root=lambda: asyncio.sleep(0, "/nowhere"),
            name_servers=lambda: asyncio.sleep(0, ()),
            group=group,
            await_link=lambda *_: asyncio.sleep(0, "eth0"),
            bridge=GatewayBridge(lambda: asyncio.sleep(0, (0, None)), GatewayAddresses),
        )
        source = Source(data, (*TEXTS, *JSON_TEXTS))
        while choice := source.byte():
            name, valid = _DOCKER_CALLS[(choice - 1) % len(_DOCKER_CALLS)]
            try:
                request = json_untrusted(json.dumps(source.change(valid, _DOCKER)))
            except ValueError:
                continue
            if isinstance(request, dict):
                json.dumps(await _attempt(made.calls[name](request)))
        for task in tasks:
            await _attempt(task)

    _with_networks(use)


def cni(data: bytes) -> None:
    """A request of our CNI and netavark plugin."""
    source = Source(data, (*_CNI_TEXTS, *TEXTS, *JSON_TEXTS))
    is_podman = source.byte() & 1
    names = ("CNI_COMMAND", "CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME", "CNI_ARGS")
    valid, content = _CNI_REQUESTS[is_podman]
    texts = [source.text() if source.byte() & 128 else each for each in valid]
    fields = zip(("1", "2") if is_podman else names, texts, strict=True)
    head = "\0".join(f"{name}={text}" for name, text in fields)
    body = source.text() if source.byte() == 255 else json.dumps(source.change(content, _CNI))
    request = f"{head}\0\0{body}".encode(errors="surrogatepass")

    async def use(networks: Networks) -> None:
        gate = NetworksGate(StandaloneStatus())
        with gate.open(networks):
            answer = await _attempt(
                server.CniServer(Path("/nowhere"), gate, no_manager=str).answer(request)
            )
        assert answer is None or b"internal error" not in answer, answer

    with (
        patch.object(server, "has_default_route", lambda _: False),
        patch.object(hostports, "_enable_loopback", lambda *_: None),
    ):
        _with_networks(use)


def question(data: bytes) -> None:
    """A question to a node about its part of the network."""
    asked = Source(data, TEXTS).fill(diagnostics_pb2.Question())

    async def connect(_: object, __: object) -> ConnectionFacts:
        return ConnectionFacts()

    async def use(networks: Networks) -> None:
        member: Any = SimpleNamespace(
            networks=lambda: networks,
            running=None,
            status=SimpleNamespace(manager=None),
            info=None,
            engine=HostEngine(Path("/nowhere")),
        )
        runtime: Any = SimpleNamespace(list=list)
        # These queries would examine the real host, change its rules or send packets from it.
        if not any(map(asked.HasField, ("node", "host_checks", "watch", "send"))):
            found = await _attempt(
                answers.Answers(member, runtime).answer(codec.decode(Question, asked))
            )
            assert found is None or codec.encode(found).SerializeToString() is not None

    with patch.object(answers, "connect", connect):
        _with_networks(use)


def container(data: bytes) -> None:
    """A container that a user of ``swarm.sock`` creates."""
    request = Source(data, TEXTS).fill(local_pb2.CreateContainerRequest())
    with contextlib.suppress(SwarmError):
        spec = convert.workload_spec(request, "name")
        validate(spec)
        assert decode_spec(encode_spec(spec)) == replace(spec, hostname=spec.effective_hostname)
        for each in request.networks:
            convert.attach_request(each, spec.id, spec.name)


def membership(data: bytes) -> None:
    """The options with which a user of ``swarm.sock`` creates, joins or restores a swarm."""
    source = Source(data, TEXTS)
    with contextlib.suppress(SwarmError):
        match source.byte() % 3:
            case 0:
                convert.init_options(source.fill(local_pb2.InitRequest()))
            case 1:
                convert.join_options(source.fill(local_pb2.JoinRequest()))
            case _:
                convert.restore_options(source.fill(local_pb2.RestoreRequest()))


def template(data: bytes) -> None:
    """A template in a service, which the agent fills in."""
    text = "".join(chr(each) if each < 128 else _TEMPLATE[each % len(_TEMPLATE)] for each in data)
    with contextlib.suppress(TemplateError):
        expand_sample(specs_pb2.ContainerSpec(hostname=text), Annotations())


EXAMPLES: Final = {
    "template": (b'{{range $a, $b := .Task}}{{printf "%5s" $a | upper}}{{else}}x{{end}}',),
    "docker_plugin": (b"\1\0\2\0\3\0\4\0\5\0\6\0\7",),
    "cni": (b"\0" * 8, b"\1" + b"\0" * 8),
}

TARGETS: Final = (docker_plugin, cni, question, container, membership, template)
