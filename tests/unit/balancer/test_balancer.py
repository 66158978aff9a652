"""What the kernel rejects is left out, and everything else is written."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from ipaddress import ip_address
from typing import Any

import pytest
from support.waiting import until

from agent.balancer import Backend, Balancer, balancer
from agent.balancer.backends import PortTarget, PublishedPort
from agent.linux import conntrack
from agent.nft.writer import TableWriter
from agent.places import HOST
from swarm.linux.nftables import NftablesError
from swarm.util.ip import IPAddress


class FakeDataplane:
    """A kernel that rejects every transaction with the address 10.0.1.66."""

    def __init__(self) -> None:
        self.accepted: list[str] = []
        self.keeper = TableWriter(
            lambda _, step: step(self), use_netlink=False, companion=lambda _: None
        )
        self.vips: set[IPAddress] = set()
        self.taken_over: list[str] = []

    def watch(self, callback: Callable[[str], None]) -> None:
        pass

    async def take_over(self, network_id: str) -> None:
        self.taken_over.append(network_id)

    async def run_in(self, _: str, step: Callable[[Any], Any]) -> Any:
        return step(self)

    async def tables(self, method: Callable[..., None], *arguments: Any) -> None:
        method(self.keeper, *arguments)

    def list_table(self, family: str, name: str) -> None:
        pass

    def has_table(self, family: str, name: str) -> bool:
        return False

    def script(self, table: str) -> str:
        return ""

    def run(self, commands: str) -> None:
        if "10.0.1.66" in commands:
            raise NftablesError("nftables rejected the change: 10.0.1.66")
        self.accepted.append(commands)

    async def change_vips(
        self, _: str, add: Collection[IPAddress], remove: Collection[IPAddress]
    ) -> None:
        self.vips = self.vips.difference(remove).union(add)


async def test_one_rejected_service_does_not_block_the_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(conntrack, "find", lambda _: ())
    monkeypatch.setattr(balancer, "RETRY_DELAY", 0.0)
    dataplane = FakeDataplane()
    tested = Balancer(dataplane)  # type: ignore[arg-type]
    good = {ip_address(f"10.0.1.{number}") for number in range(100, 109)}

    def put(vip: IPAddress) -> None:
        tested.put_backend("net", f"{vip}", Backend(frontend=vip, target=ip_address("10.0.1.2")))

    put(ip_address("10.0.1.66"))
    running = asyncio.create_task(tested.run())
    tested.add_network("net")
    await asyncio.sleep(0)
    for vip in good:
        put(vip)
    async with asyncio.timeout(10):
        while dataplane.vips != good:  # noqa: ASYNC110  # the balancer has no signal for it
            await asyncio.sleep(0)
    written = "\n".join(dataplane.accepted)
    assert all(f"{vip} : jump" in written for vip in good)
    running.cancel()
    with suppress(asyncio.CancelledError):
        await running


async def test_a_restarted_agent_never_writes_only_some_of_the_published_ports() -> None:
    dataplane = FakeDataplane()
    tested = Balancer(dataplane)  # type: ignore[arg-type]
    running = asyncio.create_task(tested.run())
    with tested.restoring_ports():
        for number in (8080, 8081):
            tested.start_ports()
            tested.add_network(f"net{number}")  # shows that the balancer has had its turn
            await until(lambda: not tested._networks[f"net{number}"].dirty)  # noqa: B023
            target = PortTarget(ip_address("10.0.1.2"), 80)
            backend = Backend(frontend=PublishedPort(4, "tcp", number, None), target=target)
            tested.put_backend(HOST, f"{number}", backend)
    await until(lambda: dataplane.accepted)
    assert all("8080" in each and "8081" in each for each in dataplane.accepted)
    running.cancel()
    await asyncio.wait([running])


async def test_a_deferred_table_is_written_as_soon_as_a_backend_changes(monkeypatch):
    monkeypatch.setattr(conntrack, "find", lambda *_: ())
    dataplane = FakeDataplane()
    tested = Balancer(dataplane)
    vip = ip_address("10.0.1.100")
    tested.put_backend("net", "old", Backend(frontend=vip, target=ip_address("10.0.1.2")))
    tested.add_network("net")
    tested.defer("net")
    tested.add_network("other")  # shows that the balancer has had its turn
    running = asyncio.create_task(tested.run())
    await until(lambda: not tested._networks["other"].dirty)
    assert not dataplane.vips

    tested.put_backend("net", "new", Backend(frontend=vip, target=ip_address("10.0.1.3")))
    await until(lambda: dataplane.vips)
    assert dataplane.taken_over == ["net"]
    assert "10.0.1.2" in dataplane.accepted[-1]
    assert "10.0.1.3" in dataplane.accepted[-1]
    running.cancel()
    await asyncio.wait([running])
