"""Gossip with real sockets, on asyncio's event loop and on uvloop."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from support.gossip.service import FAST_DETECTION, LOOPS, cluster, keys, run, start
from support.harness.ports import free_port
from support.waiting import until

from agent.gossip import ChangeKind, Gossip, GossipConfig, GossipKey, MemberState, TableChange
from agent.gossip.swim.members import VSN
from agent.gossip.swim.wire import Alive
from swarm.errors import HostError, InvalidArgumentError


async def services_share_entries_until_they_leave() -> None:
    async with cluster("127.0.0.1", "127.0.0.2", "127.0.0.3") as services:
        first, second, third = services
        for service in services:
            service.put(service.gossip.node_name, b"hello")
        await until(lambda: all(len(service.entries()) == 3 for service in services))
        assert [change.kind for change in first.changes] == [ChangeKind.CREATE] * 3

        for service in services:  # skip one generation of keys
            service.gossip.set_keys(keys(7))
        assert first.gossip.stats().keys == third.gossip.stats().keys
        second.put("large", bytes(150_000))
        await until(lambda: all(len(s.entries().get("large", b"")) == 150_000 for s in services))

        await second.gossip.leave(20)
        assert second.gossip.node_name not in first.entries() | third.entries()
        assert first.state_of(second) is MemberState.LEFT
        assert "undecryptable" not in first.gossip.stats().refused


async def our_nodes_see_that_the_last_seed_has_left() -> None:
    async with cluster("127.0.0.1", "127.0.0.2") as (first, second):
        second.put("k", b"v")
        await until(lambda: first.entries() == {"k": b"v"})
        await second.gossip.leave(20, last_seed=True)
        await until(lambda: not first.entries())
        assert first.state_of(second) is MemberState.LEFT


async def entries_of_a_dead_service_are_hidden() -> None:
    async with cluster("127.0.0.1", "127.0.0.2", timing=FAST_DETECTION) as (first, second):
        second.put("k", b"v")
        await until(lambda: first.entries() == {"k": b"v"})
        second.task.cancel()
        await until(lambda: first.state_of(second) is MemberState.DEAD)
        await until(lambda: not first.entries())


async def restarted_service_replaces_the_former_one() -> None:
    async with cluster("127.0.0.1", "127.0.0.2", timing=FAST_DETECTION) as (first, second):
        second.put("kept", b"old")
        second.put("dropped", b"old")
        await until(lambda: len(first.entries()) == 2)
        second.task.cancel()
        await asyncio.wait([second.task])
        async with asyncio.TaskGroup() as group:
            again = start(group, *second.address, [first.address])
            again.put("kept", b"new")
            await until(lambda: first.entries() == {"kept": b"new"})
            again.task.cancel()


async def address_in_use_is_reported() -> None:
    async with cluster("127.0.0.1") as (service,):
        config = service.gossip._node.config
        other = Gossip(config, keys=keys(5), rng=random.Random(1), on_change=lambda _: None)
        with pytest.raises(HostError, match=f"127.0.0.1:{service.address[1]} is in use"):
            await other.run()


async def exception_of_the_reader_ends_the_service() -> None:
    def fail(_: TableChange) -> None:
        raise ZeroDivisionError

    port = free_port()
    config = GossipConfig(
        advertise_host="127.0.0.1", advertise_port=port, bind_host="127.0.0.1", bind_port=port
    )
    gossip = Gossip(config, keys=keys(5), rng=random.Random(1), on_change=fail)
    gossip.join_network("net")
    gossip.put("endpoint_table", "net", "k", b"v")
    with pytest.raises(ExceptionGroup) as caught:
        await gossip.run()
    assert caught.group_contains(ZeroDivisionError)


async def member_of_the_other_address_family_does_no_harm() -> None:
    async with cluster("127.0.0.1", "127.0.0.2", timing=FAST_DETECTION) as (first, second):
        swim = first.gossip._node.swim
        addr = bytes(15) + b"\x01"
        swim._alive(Alive(incarnation=1, node="six", addr=addr, port=9, meta=b"", vsn=VSN))
        six = swim.members.get("six")
        assert six is not None
        await until(lambda: six.state is not MemberState.ALIVE)
        second.put("k", b"v")
        await until(lambda: first.entries() == {"k": b"v"})


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize(
    "scenario",
    [
        services_share_entries_until_they_leave,
        our_nodes_see_that_the_last_seed_has_left,
        entries_of_a_dead_service_are_hidden,
        restarted_service_replaces_the_former_one,
        address_in_use_is_reported,
        exception_of_the_reader_ends_the_service,
        member_of_the_other_address_family_does_no_harm,
    ],
    ids=lambda scenario: scenario.__name__,
)
def test_service(scenario: Callable[[], Coroutine[Any, Any, None]], loop: Any) -> None:
    run(scenario, loop)


@pytest.mark.parametrize("count", [0, 1, 2, 4])
def test_service_needs_three_keys(count: int) -> None:
    some = [GossipKey(lamport=i, key=bytes((i,)) * 16) for i in range(count)]
    config = GossipConfig(advertise_host="127.0.0.1")
    with pytest.raises(InvalidArgumentError):
        Gossip(config, keys=some, rng=random.Random(1), on_change=print)


@pytest.mark.parametrize("host", ["", "manager.example", "10.0.0.256"])
def test_service_needs_an_ip_address(host: str) -> None:
    config = GossipConfig(advertise_host=host)
    with pytest.raises(InvalidArgumentError):
        Gossip(config, keys=keys(1), rng=random.Random(1), on_change=print)
