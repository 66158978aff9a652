"""Which networks and servers a container's names come from."""

from dataclasses import replace
from itertools import permutations

import pytest
from support.samples.networks import CONTAINER, network, request

from agent.networks import NetnsOwner, ServiceConfig
from agent.networks.saved_names import saved_names


@pytest.mark.parametrize("order", list(permutations((1, 2, 3))))
@pytest.mark.parametrize("kind", [{"owner": NetnsOwner.DOCKER}, {"service": ServiceConfig()}, {}])
async def test_tasks_and_dockers_containers_have_dockers_order(world, order, kind):
    internal = replace(network(1), spec=replace(network(1).spec, internal=True))
    world.session.networks |= {"backend1": internal, "backend3": network(3)}
    async with world.start() as networks:
        for number in order:
            await networks.connector.attach(
                request(f"backend{number}", netns="/proc/self/ns/net", **kind)
            )
        wanted = (2, 3, 1) if kind else order
        assert world.dns.served[CONTAINER] == tuple(network(number).id for number in wanted)


async def test_servers_on_a_containers_networks_are_asked_from_inside(world):
    world.session.networks["backend2"] = network(2, **{"overswarm.routes": "10.9.0.0/16 via vpn"})
    servers = ("10.0.2.53", "10.9.0.53", "192.0.2.53")
    async with world.start() as networks:
        await networks.connector.attach(request(upstreams=servers))
        assert world.dns.upstreams[CONTAINER] == servers
        await networks.connector.attach(request("backend2"))
        inside = ("overlay:10.0.2.53", "overlay:10.9.0.53")
        assert world.dns.upstreams[CONTAINER] == (*inside, "192.0.2.53")


async def test_the_daemon_and_the_keeper_know_the_service_of_a_task(world):
    async with world.start() as networks:
        await networks.connector.attach(request(service=ServiceConfig(service_id="s")))
        assert world.dns.services == saved_names(world.path).services == {CONTAINER: "s"}
