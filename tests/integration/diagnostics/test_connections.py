"""Connections that are tried for other nodes, whose questions can be anything."""

from __future__ import annotations

import asyncio

import pytest
from support.harness.requirements import require_privileges

from agent.diagnostics.connections import Place, connect
from swarm.reports.facts import Target


async def test_a_port_is_open_until_it_is_closed() -> None:
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    target = Target(protocol="tcp", host="localhost", port=server.sockets[0].getsockname()[1])
    found = await connect(Place(), target)
    assert (found.error, found.addresses[-1]) == ("", "127.0.0.1")
    server.close()
    await server.wait_closed()
    assert (await connect(Place(), target)).error == "Connection refused"


async def test_echo_requests() -> None:
    require_privileges()
    for host in ("127.0.0.1", "::1"):
        found = await connect(Place(interface="lo"), Target(protocol="icmp", host=host))
        assert found.error == ""


@pytest.mark.parametrize(
    ("target", "error"),
    [
        (Target(protocol="tcp", host="127.0.0.1", port=70_000), "70000 is not a port"),
        (Target(protocol="sctp", host="127.0.0.1"), "unknown protocol 'sctp'"),
        (Target(protocol="tcp", host="a" * 300), "not a valid hostname"),
    ],
)
async def test_impossible_targets(target: Target, error: str) -> None:
    assert error in (await connect(Place(), target)).error


async def test_a_container_that_has_ended() -> None:
    require_privileges()
    found = await connect(Place(netns="/proc/0/ns/net"), Target(protocol="dns", host="web"))
    assert "does not exist" in found.error
