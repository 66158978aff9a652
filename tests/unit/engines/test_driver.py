"""dockerd's calls, in the order in which it makes them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs
from support.samples.networks import SampleNode, network, published
from support.waiting import until

from agent.engines import driver as module
from agent.engines.descriptions import Container
from agent.engines.detect import TASK_OPTION
from agent.engines.driver import Driver
from agent.engines.gateways import GatewayAddresses, GatewayBridge, read_bridge
from agent.engines.host import EnginePhase, EngineState, HostEngine
from agent.networks import NetnsOwner, Networks, NetworksGate
from agent.networks.unconfirmed import CATCH_UP
from agent.status import StandaloneStatus
from agent.tasks.endpoints import task_endpoints
from swarm.docker.client import EngineError
from swarm.errors import (
    HostError,
    InvalidArgumentError,
    NotFoundError,
    PermissionDeniedError,
    PreconditionError,
    UnavailableError,
)
from swarm.model import NetworkAttachment, Task

ENDPOINT, CONTAINER, DOCKER_NETWORK = "e" * 64, "c" * 64, "d" * 64
NETWORK = network().id
POOL = f"{NETWORK}/10.0.1.0/24"
MAC = "02:42:00:00:00:07"
SANDBOX = "/proc/self/ns/net"


@dataclass
class Dockerd:
    """Simulates dockerd's calls for a container.

    ``started`` has the endpoints that have their interface.
    """

    driver: Driver
    networks: Networks
    started: list[str]

    async def call(self, name: str, **request: Any) -> Any:
        return await self.driver.calls[name](request)

    async def request_address(self, address: str = "", **options: str) -> str:
        options = options or {"com.docker.network.endpoint.macaddress": MAC}
        answer = await self.call(
            "IpamDriver.RequestAddress", PoolID=POOL, Address=address, Options=options
        )
        return str(answer["Address"])

    async def create_endpoint(self, address: str, **options: str) -> Any:
        return await self.call(
            "NetworkDriver.CreateEndpoint",
            NetworkID=DOCKER_NETWORK,
            EndpointID=ENDPOINT,
            Options=options,
            Interface={"Address": address, "AddressIPv6": "", "MacAddress": MAC},
        )

    async def join(self) -> Any:
        return await self.call(
            "NetworkDriver.Join",
            NetworkID=DOCKER_NETWORK,
            EndpointID=ENDPOINT,
            SandboxKey=SANDBOX,
        )

    async def run(self) -> None:
        """Connect a container, and move its interface into it."""
        await self.create_endpoint(await self.request_address())
        await self.join()
        await until(lambda: self.started == [ENDPOINT])

    async def remove(self, address: str) -> None:
        for name in ("NetworkDriver.Leave", "NetworkDriver.DeleteEndpoint"):
            await self.call(name, NetworkID=DOCKER_NETWORK, EndpointID=ENDPOINT)
        await self.call("IpamDriver.ReleaseAddress", PoolID=POOL, Address=address)


@pytest.fixture
def world(tmp_path: Path) -> SampleNode:
    return SampleNode(tmp_path)


@asynccontextmanager
async def engine(
    world: SampleNode, await_link=lambda *_: asyncio.sleep(0, "eth0")
) -> AsyncIterator[Dockerd]:
    started: list[str] = []

    async def joining(*_: str) -> Container:
        return Container(id=CONTAINER, name="web")

    async def settled(_: str, endpoint_id: str) -> None:
        started.append(endpoint_id)

    async def data_root() -> str:
        return "/nowhere"

    gate = NetworksGate(StandaloneStatus())
    async with world.start() as networks, asyncio.TaskGroup() as group:
        with gate.open(networks):
            yield Dockerd(
                Driver(
                    gate,
                    joining=joining,
                    settled=settled,
                    removing=None,
                    data_root=data_root,
                    name_servers=None,
                    group=group,
                    await_link=await_link,
                    bridge=GatewayBridge(read_bridge, GatewayAddresses),
                    checks_mac=lambda: True,
                ),
                networks,
                started,
            )


async def test_a_migrated_container_gets_its_mac_back_once_dockerd_is_done(world):
    awaited = []

    async def await_link(_, mac):
        awaited.append(mac)
        return "eth0"

    async with engine(world, await_link) as dockerd:
        address = await dockerd.request_address()
        await dockerd.create_endpoint(address, **{"overswarm.derived-mac": "true"})
        await dockerd.join()
        await until(lambda: awaited == [MAC])
        assert [attachment.waiting for attachment in dockerd.networks.attachments()] == [True]
        await dockerd.call("NetworkDriver.EndpointOperInfo", EndpointID=ENDPOINT)
        await until(lambda: bool(dockerd.started))
        (settled,) = world.dataplane.endpoints.values()
        assert (settled.netns, settled.mac) == (SANDBOX, "02:42:0a:00:01:02")


async def test_a_container_is_announced_once_it_has_its_interface(world: SampleNode) -> None:
    interface = asyncio.get_running_loop().create_future()
    async with engine(world, lambda *_: interface) as dockerd:
        address = await dockerd.request_address()
        assert address == "10.0.1.2/24"
        assert await dockerd.create_endpoint(address) == {"Interface": {}}
        answer = await dockerd.join()
        assert answer["InterfaceName"] == {"SrcName": "ov" + "e" * 12, "DstPrefix": "eth"}
        (waiting,) = world.dataplane.endpoints.values()
        assert (waiting.netns, waiting.mac) == ("", MAC)
        assert published(world) is None
        interface.set_result("eth3")
        await until(lambda: bool(dockerd.started))
        (settled,) = world.dataplane.endpoints.values()
        assert (settled.netns, settled.ifname) == (SANDBOX, "eth3")
        record = published(world)
        assert record is not None
        assert record.name == "web"
        assert world.dns.upstreams[CONTAINER] == ("127.0.0.11",)
        await dockerd.remove("10.0.1.2")
        assert not world.dataplane.endpoints
        await until(lambda: ("release", "task2") in world.log)


async def test_an_interface_outlasts_its_names_until_dockerd_has_taken_it_back(world):
    async with engine(world) as dockerd:
        await dockerd.run()
        await dockerd.call("NetworkDriver.Leave", EndpointID=ENDPOINT)
        assert published(world) is None
        assert world.dataplane.endpoints[ENDPOINT].netns == "", "it would be repaired"
        await dockerd.call("NetworkDriver.DeleteEndpoint", EndpointID=ENDPOINT)
        assert not world.dataplane.endpoints


async def test_a_container_joins_before_the_restart_of_dockerd_is_noticed(
    world: SampleNode,
) -> None:
    async with engine(world) as dockerd:
        dockerd.driver.root = Path("/proc/0/root")  # of a process that has ended
        await dockerd.create_endpoint(await dockerd.request_address())
        await dockerd.join()
        dockerd.driver.root = Path("/proc/self/root")
        await until(lambda: bool(dockerd.started))
        (settled,) = world.dataplane.endpoints.values()
        assert settled.netns == f"/proc/self/root{SANDBOX}"


async def test_both_ip_versions_belong_to_one_lease(world: SampleNode) -> None:
    """Dockerd asks for each. An answer that it has already must not change."""
    async with engine(world) as dockerd:
        assert await dockerd.request_address() == await dockerd.request_address()
        assert await dockerd.request_address("10.0.1.50") == "10.0.1.50/24"
        assert [entry[0] for entry in world.log] == ["allocate", "release", "allocate"]


async def test_addresses_of_a_container_that_did_not_start_are_released(world: SampleNode) -> None:
    async with engine(world) as dockerd:
        address = await dockerd.request_address()
        world.service.events.assignments_complete()  # it has no endpoint yet, and stays
        await dockerd.create_endpoint(address)
        assert ("release", "task2") not in world.log
        await dockerd.call("IpamDriver.ReleaseAddress", PoolID=POOL, Address="10.0.1.2")
        await until(lambda: ("release", "task2") in world.log)
        with pytest.raises(NotFoundError):
            await dockerd.join()


async def test_an_address_is_released_if_the_engine_crashes_before_it_joins(world, monkeypatch):
    monkeypatch.setattr(module, "RESERVATION_SECONDS", 0)
    async with engine(world) as dockerd:
        await dockerd.request_address()
        await until(lambda: ("release", "task2") in world.log)
        assert dockerd.driver.turned_away.is_set()


async def test_an_event_of_the_manager_does_not_release_what_is_being_connected(
    world: SampleNode,
) -> None:
    async with engine(world) as dockerd:
        await dockerd.create_endpoint(await dockerd.request_address())
        joining = asyncio.create_task(dockerd.join())
        while not joining.done():
            world.service.events.task_assigned(world.session.known["task2"])
            await asyncio.sleep(0)
        await until(lambda: bool(dockerd.started))
        assert ("release", "task2") not in world.log


async def test_the_gateway_needs_no_allocation(world: SampleNode) -> None:
    async with engine(world) as dockerd:
        kind = {"RequestAddressType": "com.docker.network.gateway"}
        assert await dockerd.request_address("10.0.1.1", **kind) == "10.0.1.1/24"
        assert not world.log


async def test_an_endpoint_survives_a_restart_of_the_agent(world: SampleNode) -> None:
    async with engine(world) as dockerd:
        await dockerd.run()
    again = world.restarted()
    async with engine(again) as dockerd:
        (attachment,) = dockerd.networks.attachments()
        assert (attachment.owner, attachment.waiting) == (NetnsOwner.DOCKER, False)
        await dockerd.networks.editor.change(ENDPOINT, container_name="db", aliases=("sql",))
        record = published(again)
        assert record is not None
        assert (record.name, record.task_aliases) == ("db", ("sql", CONTAINER[:12]))
        await dockerd.remove("10.0.1.2")
        assert not dockerd.networks.attachments()


async def test_without_networks_releases_succeed_and_requests_share_one_wait(
    world: SampleNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with engine(world) as dockerd:
        await dockerd.run()
    gate = NetworksGate(StandaloneStatus(why_no_networks="the swarm is locked"))
    driver = Driver(
        gate,
        joining=None,
        settled=None,
        removing=None,
        data_root=None,
        name_servers=None,
        await_link=None,
        bridge=GatewayBridge(read_bridge, GatewayAddresses),
        group=None,
        checks_mac=lambda: True,
    )
    offline = Dockerd(driver, None, [])
    await offline.remove("10.0.1.2")
    pool = {"Pool": "10.0.1.0/24", "Options": {"network": NETWORK}}
    assert (await offline.call("IpamDriver.RequestPool", **pool))["PoolID"] == POOL
    assert await offline.request_address(RequestAddressType="com.docker.network.gateway")
    assert not driver.turned_away.is_set()
    for seconds in (0.01, 3600):
        monkeypatch.setattr("agent.networks.gate.WAIT_SECONDS", seconds)
        with pytest.raises(UnavailableError, match="not available: the swarm is locked"):
            await asyncio.wait_for(offline.request_address(), 60)
    assert driver.turned_away.is_set()
    async with world.restarted().start() as networks:
        assert networks.attachments()
        await driver.detach_left(networks)
        assert not networks.attachments()


async def test_only_a_tasks_container_gets_the_tasks_address(world: SampleNode) -> None:
    assigned = NetworkAttachment(network=network(), addresses=("10.0.1.77/24",))
    task = Task(id="t1", networks=(assigned,))
    async with engine(world) as dockerd:
        wanted = task_endpoints(task, CONTAINER, hostname="db1")
        with dockerd.networks.expected.expecting(CONTAINER, wanted):
            address = await dockerd.request_address("10.0.1.77")
            with pytest.raises(PermissionDeniedError, match="belongs to task t1"):
                await dockerd.create_endpoint(address)
            await dockerd.create_endpoint(address, **{TASK_OPTION: "t1"})
            await dockerd.join()
        (attachment,) = dockerd.networks.attachments(CONTAINER)
        assert (attachment.addresses, attachment.aliases) == (("10.0.1.77/24",), ("db1",))
        await dockerd.remove("10.0.1.77")
        assert not {"allocate", "release"} & {entry[0] for entry in world.log}


async def test_a_task_that_is_given_up_while_it_joins_does_not_start(world):
    assigned = NetworkAttachment(network=network(), addresses=("10.0.1.77/24",))
    wanted = task_endpoints(Task(id="t1", networks=(assigned,)), CONTAINER, hostname="")
    async with engine(world) as dockerd:
        async with dockerd.networks.local.use(network()):  # as if the data plane held it up
            with dockerd.networks.expected.expecting(CONTAINER, wanted):
                address = await dockerd.request_address("10.0.1.77")
                await dockerd.create_endpoint(address, **{TASK_OPTION: "t1"})
                joining = asyncio.create_task(dockerd.join())
                await until(lambda: CONTAINER in dockerd.networks.store._locks)
        with pytest.raises(PreconditionError, match="task t1 has ended"):
            await joining
        assert not world.dataplane.endpoints
        assert not world.gossip.entries


async def test_networks_are_created_on_a_manager_only(world: SampleNode) -> None:
    async with engine(world) as dockerd:
        with pytest.raises(InvalidArgumentError, match="swarm network create"):
            await dockerd.call("IpamDriver.RequestPool", Pool="10.0.9.0/24", Options={})
        answer = await dockerd.call(
            "IpamDriver.RequestPool", Pool="10.0.1.0/24", Options={"network": NETWORK}
        )
        assert answer["PoolID"] == POOL


@pytest.mark.parametrize(
    ("root", "moved"),
    [("/", "/run/docker/netns/1"), ("/proc/8/root", "/proc/8/root/run/docker/netns/1")],
)
def test_a_namespace_is_found_after_a_restart_of_dockerd(root: str, moved: str) -> None:
    made = Driver.__new__(Driver)
    made.root = Path(root)
    before = moved.replace("/proc/8", "/proc/7")
    assert made.relocate(before) == moved


@pytest.mark.parametrize("has_ended", [False, True])
async def test_after_an_outage_the_engine_decides_about_a_container_without_a_process(
    world, virtual_clock, has_ended
):
    host = world.engine = HostEngine(None)
    world.empty_namespaces = {SANDBOX}
    async with engine(world) as dockerd:
        await dockerd.run()
        await asyncio.sleep(5)
        assert published(world), "the first connection to the engine is no outage"
        host.state.set(EngineState(phase=EnginePhase.DOWN))
        await until(lambda: published(world) is None)
        assert world.gossip.entries, "its address stays reachable"
        if has_ended:
            await dockerd.call("NetworkDriver.Leave", EndpointID=ENDPOINT)
        host.state.set(EngineState(phase=EnginePhase.UP))
        await asyncio.sleep(CATCH_UP - 2)
        assert published(world) is None
        await asyncio.sleep(4)
        assert (published(world) is None) is has_ended


def fail_at_first(monkeypatch, owner, name, error, times):
    """Let an asynchronous method raise an error for some calls; return the remaining errors."""
    method, errors = getattr(owner, name), [error] * times

    async def call(*args, **kwargs):
        if errors:
            raise errors.pop()
        return await method(*args, **kwargs)

    monkeypatch.setattr(owner, name, call)
    monkeypatch.setattr(module, "MAX_SETUP_PAUSE", 0)
    return errors


@pytest.mark.parametrize(
    ("part", "name", "error"),
    [
        ("dataplane", "settle", HostError("no memory")),
        ("dns", "serve", HostError("too many open files")),
        ("driver", "_settled", UnavailableError("the engine is not responding")),
        ("driver", "_settled", EngineError(500, "internal error")),
    ],
)
async def test_a_setup_is_completed_after_any_number_of_failures(
    world, monkeypatch, part, name, error
):
    async with engine(world) as dockerd:
        await dockerd.create_endpoint(await dockerd.request_address())
        await dockerd.join()
        owner = getattr(dockerd if part == "driver" else world, part)
        errors = fail_at_first(monkeypatch, owner, name, error, 100)
        with capture_logs() as logs:
            await until(lambda: bool(dockerd.started))
        assert not errors
        assert published(world).name == "web"
        assert world.dataplane.endpoints[ENDPOINT].netns == SANDBOX
        delays = [entry["reason"] for entry in logs if entry["event"] == "endpoint.delayed"]
        assert delays == [str(error)]


async def test_a_failing_setup_ends_with_its_endpoint(world, monkeypatch):
    async with engine(world) as dockerd:  # It waits for the driver's tasks at the end.
        errors = fail_at_first(monkeypatch, dockerd.driver, "_settled", UnavailableError(), 10**5)
        await dockerd.create_endpoint(await dockerd.request_address())
        await dockerd.join()
        await until(lambda: len(errors) < 10**5)
        await dockerd.networks.detacher.detach(ENDPOINT)
    assert errors


async def test_a_placeholder_is_never_announced_and_gives_way_to_the_real_id(world):
    async with engine(world) as dockerd:
        dockerd.driver._joining = lambda *_: asyncio.sleep(0)  # dockerd is starting
        await dockerd.run()
        networks = dockerd.networks
        (unknown,) = networks.attachments()
        assert (published(world), unknown.names, unknown.shown_id) == (None, frozenset(), "")
        await asyncio.gather(
            networks.editor.identify(ENDPOINT, CONTAINER),
            networks.editor.change(ENDPOINT, container_name="web", labels={}),
        )
        assert (published(world).name, published(world).task_aliases) == ("web", (CONTAINER[:12],))
        assert list(world.dns.served) == [CONTAINER]
        assert networks.attachments(CONTAINER) == networks.attachments()
        assert networks.attachments(unknown.container_id) == []
